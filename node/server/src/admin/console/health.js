// The state of shards, backups and the whole cluster, derived from the status of its nodes.

import { capitalized, duration } from "./format.js";

/** A replica is caught up if it lags by at most this many entries, as in the node's own checks. */
export const LAG_MAX = 1000;
export const CLOCK_OFFSET_MS_MAX = 500;

export const nodeName = ({ info }) => (info.name === info.peer_address ? `node ${info.id}` : info.name);
export const whyNotReady = status => status.not_ready.replace(/\[-]\S+ failed: /g, "").trim();

/** Returns each shard as the node with the latest term sees it. `leader` is unset without a quorum. */
export function shards({ nodes, placement }) {
  return placement.voters.map((wanted, id) => {
    const views = new Map(nodes.map(it => [it.info.id, it.status?.shards[id]]).filter(([, view]) => view));
    const [latest = {}] = [...views.values()].sort((a, b) => b.term - a.term || b.serving - a.serving);
    const { voters = [], learners = [], term, commit_index: committed } = latest;
    const live = voters.filter(node => views.has(node));
    const leader = latest.serving && 2 * live.length > voters.length ? latest.leader : undefined;
    const lagOf = node => committed - views.get(node).applied_index;
    const roleOf = node => {
      if (!voters.includes(node)) return wanted.includes(node) || learners.includes(node) ? "joining" : "none";
      if (!views.has(node)) return "down";
      return node === leader ? "leader" : lagOf(node) > LAG_MAX ? "lagging" : "follower";
    };
    return { id, leader, voters, live, wanted, term, committed, roleOf, lag: Math.max(0, ...live.map(lagOf)) };
  });
}

/** Returns the state of the scheduled backups, if there are any. `age` is unset before the first. */
export function backups({ nodes, now }) {
  const all = nodes.map(node => node.overview?.backup).filter(backup => backup?.target);
  if (!all.length) return undefined;
  const [{ target, every_seconds: interval }, newest] = [all[0], Math.max(...all.map(it => it.newest ?? 0))];
  const age = newest ? Math.max(0, now - newest) : undefined;
  return { target, interval, age, isLate: age > 2 * interval, error: all.find(it => it.error)?.error };
}

/** Returns the verdict on the cluster, and a sentence for each reason. */
export function health(cluster) {
  const reasons = cluster.nodes.flatMap(node => {
    const offset = Math.abs(node.overview?.clock_ahead_ms);
    if (!node.status) return `${nodeName(node)} is not responding`;
    if (!node.status.ready) return `${nodeName(node)} is not ready: ${whyNotReady(node.status)}`;
    return offset > CLOCK_OFFSET_MS_MAX ? `The clock of ${nodeName(node)} is off by ${duration(offset / 1000)}` : [];
  });
  // Most checks fail on all nodes at once, so one report of each is enough.
  const checks = new Map(cluster.nodes.flatMap(node => node.checks.map(([check, why]) => [check, { node, why }])));
  for (const { node, why } of checks.values()) reasons.push(`${capitalized(why)} (reported by ${nodeName(node)})`);
  const backup = backups(cluster);
  if (backup?.error) reasons.push(`The last backup failed: ${backup.error}`);
  else if (backup?.isLate) reasons.push(`The newest backup is ${duration(backup.age)} old`);

  const isDown = checks.has("admission") || (checks.has("leaders") && shards(cluster).some(it => !it.leader));
  const [tone, verdict] = isDown ? ["bad", "Unhealthy"] : reasons.length ? ["warn", "Degraded"] : ["good", "Healthy"];
  const ready = cluster.nodes.filter(node => node.status?.ready).length;
  return { tone, verdict, reasons, summary: `${ready} of ${cluster.nodes.length} nodes ready` };
}
