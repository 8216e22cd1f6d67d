// Nodes, shards and backups, and the actions on them.

import { call, redraw, session, sources } from "../api.js";
import { bytes, count, duration, percent, plural } from "../format.js";
import { CLOCK_OFFSET_MS_MAX, LAG_MAX, backups, health, nodeName, shards, whyNotReady } from "../health.js";
import {
  Copyable, badge, bar, card, html, loaded, name, none, number, prose, table, text, tile, toned,
} from "../widgets.js";

const ROLES = ["leader", "follower", "lagging", "joining", "down"];

/** The outcome of the latest action. */
let notice;

function notify(tone, content) {
  notice = content && { tone, content };
  redraw();
}

const button = (label, onClick) => html`<button onClick=${onClick}>${label}</button>`;

async function act(action, done) {
  notify("quiet", "Working…");
  try {
    await call(`/everlog/${action}`, { method: "POST" });
    notify("good", done);
  } catch ({ message, status }) {
    const anyway = button("Remove with fewer replicas", () => act(`${action}?allow-fewer-replicas`, done));
    const rest = status ? message.includes("--allow-fewer-replicas") && anyway : "The action may have started.";
    notify("bad", html`${prose(message)} ${rest}`);
  }
}

function actions(node, { nodes }) {
  const [{ id }, title] = [node.info, nodeName(node)];
  const other = nodes.find(it => it !== node && it.status)?.info.peer_address ?? "ADDRESS";
  const replace = () => notify("quiet", html`
    Stop ${title}, and start its replacement with an empty directory. The rest is automatic.
    <${Copyable} text="everlog server --join ${other} --name ${node.info.name}" />`);
  return node.state !== "leaving" && [
    node.state === "drained"
      ? button("Resume", () => act(`resume/${id}`, `${title} is eligible for leadership again.`))
      : button("Drain", () => act(`drain/${id}`, `${title} can be stopped once it has transferred its leadership.`)),
    button("Replace", replace),
    button("Remove", () => confirm(`Remove ${title} permanently?`) && act(`remove/${id}`, `${title} is leaving.`)),
  ];
}

function readiness({ status }) {
  if (!status) return badge("bad", "not responding");
  if (status.ready) return badge("good", "ready");
  return html`<span title=${whyNotReady(status)}>${badge("warn", "not ready")}</span>`;
}

const gauge = (used, text) => bar(used, text, used > 0.9 ? "bad" : used > 0.8 ? "warn" : "");

function disk({ disk_free_bytes: free, disk_size_bytes: size }) {
  const used = 1 - free / (size || 1);
  return gauge(used, `${bytes(free)} free (${percent(1 - used)})`);
}

const cpu = ({ cpu_used: used, cpu_limit: limit }) =>
  used === null ? none() : gauge(used / limit, `${used.toFixed(1)} of ${plural(limit, "core")}`);
const memory = ({ memory_bytes: used, memory_limit_bytes: limit }) =>
  used === null ? none() : gauge(used / limit, `${bytes(used)} of ${bytes(limit)}`);

const clockOffset = ({ clock_ahead_ms: ahead }) => toned(Math.abs(ahead) > CLOCK_OFFSET_MS_MAX && "bad", `${ahead} ms`);
const ofStatus = cell => node => (node.status ? cell(node.status) : none());
const ofOverview = cell => node => (node.overview ? cell(node.overview) : none());

const nodeTable = cluster => table(cluster.nodes, it => it.info.id, "The cluster is not bootstrapped.", [
  text("Node", it => it.info.id),
  text("Name", it => html`${name(nodeName(it))}<small>${it.info.peer_address}</small>`),
  cluster.nodes.some(it => it.info.zone) && text("Zone", it => name(it.info.zone)),
  text("State", it => it.state),
  text("Health", readiness),
  number("Replicas", ofStatus(it => it.shards.filter(shard => shard.role !== "observer").length)),
  number("Leaders", ofStatus(it => it.shards.filter(shard => shard.serving).length)),
  number("CPU", ofOverview(cpu)),
  number("Memory", ofOverview(memory)),
  number("Disk", ofStatus(disk)),
  number("Clock", ofOverview(clockOffset)),
  number("Uptime", ofStatus(it => duration(it.uptime_seconds))),
  text("Version", ofStatus(it => it.version)),
  session().mayOperate && number("Actions", it => actions(it, cluster)),
]);

function backupTable(cluster) {
  const rows = [backups(cluster)].filter(Boolean);
  const backUp = () => act(`backup/${cluster.me}`, "The backup is complete.");
  return table(rows, it => it.target, prose("None are scheduled. Set `backup.target`."), [
    text("Target", it => name(it.target)),
    text("Every", it => duration(it.interval)),
    text("Newest", it => (it.age === undefined ? "none" : toned(it.isLate && "bad", `${duration(it.age)} ago`))),
    text("Last failure", it => (it.error ? toned("bad", name(it.error)) : none())),
    session().mayOperate && number("Actions", () => button("Back up now", backUp)),
  ]);
}

const shardTable = cluster => table(shards(cluster), it => it.id, "No shard is placed yet.", [
  text("Shard", it => it.id),
  text("Leader", it => it.leader ?? badge("bad", "none")),
  text("Replicas", it => [
    it.voters.map(node => toned(!it.live.includes(node) && "bad", `${node} `)),
    `${it.wanted}` !== `${it.voters}` && badge("warn", `moving to ${it.wanted.join(" ")}`),
  ]),
  number("Term", it => it.term),
  number("Committed", it => count(it.committed)),
  number("Lag", it => toned(it.lag > LAG_MAX && "warn", count(it.lag))),
]);

/** A row for each node and a column for each shard. */
export function shardMap(cluster) {
  const all = shards(cluster);
  const cell = (node, shard) => {
    const role = shard.roleOf(node.info.id);
    return html`<td class="role-${role}" title="Shard ${shard.id} on ${nodeName(node)}: ${role}" />`;
  };
  const row = node => html`<tr><th scope="row">${name(nodeName(node))}</th>${all.map(it => cell(node, it))}</tr>`;
  return html`
    <div class="scrolls map">
      <table>
        <thead><tr><th />${all.map(it => html`<th class=${!it.leader && "bad"}>${it.id}</th>`)}</tr></thead>
        <tbody>${cluster.nodes.map(row)}</tbody>
      </table>
    </div>
    <ul class="legend">${ROLES.map(role => html`<li class="role-${role}">${role}</li>`)}</ul>`;
}

/** The reasons for which the cluster is not healthy, if there are any. */
export function reasons() {
  const { data } = sources.cluster();
  const { tone, reasons: all = [] } = data ? health(data) : {};
  return all.length > 0 && html`<ul class="banner ${tone}">${all.map(it => html`<li>${prose(it)}</li>`)}</ul>`;
}

function tiles(cluster) {
  const [{ verdict, summary, tone }, all, wanted] = [health(cluster), shards(cluster), cluster.placement.replicas];
  const replicas = Math.min(wanted, ...all.map(it => it.live.length));
  const versions = new Set(cluster.nodes.flatMap(it => it.status?.version ?? []));
  const version = versions.size === 1 ? [...versions][0] : plural(versions.size, "version");
  return html`
    <div class="tiles">
      ${tile("Cluster", verdict, summary, { tone })}
      ${tile("Shards", `${all.filter(it => it.leader).length} of ${all.length}`, "have a leader")}
      ${tile("Replicas", `${replicas} of ${wanted}`, "live in every shard")}
      ${tile("Version", version, `feature level ${cluster.feature_level}`)}
    </div>`;
}

export const Cluster = () => html`
  ${loaded(sources.cluster(), cluster => html`
    <div class="stack">
      ${tiles(cluster)}
      ${reasons()}
      ${card("Nodes", `Cluster ${cluster.id}`, nodeTable(cluster))}
      ${card("Shard map", "", shardMap(cluster))}
      ${card("Backups", "", backupTable(cluster))}
      ${card("Shards", "", shardTable(cluster))}
    </div>`)}
  <div class="notice" role="status">
    ${notice && html`
      <div class="banner ${notice.tone}"><div>${notice.content}</div>${button("Close", () => notify())}</div>`}
  </div>`;
