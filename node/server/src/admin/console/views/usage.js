// Stored bytes and their growth, as in `everlog usage`, and the histories that are nearest to their limits.

import { sources } from "../api.js";
import { bytes, count, duration, percent, plural, sum } from "../format.js";
import {
  badge, bar, card, html, loaded, name, namespaceColumn, none, note, number, ranked, table, text, tile, toned, workflow,
} from "../widgets.js";

const TYPES_MAX = 100;

const signed = value => (value > 0 ? "+" : "") + bytes(value);
const fill = (share, label) => bar(share, label, share > 0.9 ? "bad" : share > 0.7 ? "warn" : "");
const days = value => (value > 365 ? "over a year" : value < 1 ? "under a day" : plural(Math.floor(value), "day"));
const daysTone = value => (value < 7 ? "bad" : value < 30 ? "warn" : "");

const size = (title, field) => number(title, it => bytes(it[field]));
const GROWTH = number("Growth a day", it => ("growthBytesPerDay" in it ? signed(it.growthBytesPerDay) : none()));
const WORKFLOWS = [number("Open", it => count(it.openWorkflows)), number("Closed", it => count(it.closedWorkflows))];

function diskTile(nodes, href) {
  const known = nodes.filter(it => !it.unavailable);
  const free = Math.min(...known.map(it => it.freeBytes ?? 0));
  const left = Math.min(...known.map(it => it.daysUntilFull ?? Infinity));
  const detail = left < Infinity ? `full in ${days(left)}` : "on the fullest node";
  return known.length > 0 && tile("Disk free", bytes(free), detail, { href, tone: daysTone(left) });
}

export function usageTiles(usage, href) {
  if (!usage || usage.unavailableShards) return [tile("Open workflows"), tile("Stored")];
  const total = field => sum(usage.namespaces ?? [], it => it[field]);
  const growth = usage.growthWindow ? `${signed(total("growthBytesPerDay"))} a day` : "in one replica";
  return [
    tile("Open workflows", count(total("openWorkflows")), `${count(total("closedWorkflows"))} closed`, { href }),
    tile("Stored", bytes(total("totalBytes")), growth, { href }),
    diskTile(usage.nodes ?? [], href),
  ];
}

const namespaceTable = ({ namespaces, otherAuditBytes }) => [
  table(namespaces, it => it.namespace, "Nothing is stored.", [
    text("Namespace", it => name(it.namespace)),
    ranked("Total", it => it.totalBytes, bytes),
    GROWTH,
    size("Workflows", "workflowBytes"),
    size("Event log", "eventLogBytes"),
    size("Audit log", "auditBytes"),
    size("Other", "otherBytes"),
    ...WORKFLOWS,
    number("Quota", it => (it.quotaBytes ? bytes(it.quotaBytes) : none())),
    number("Retention", it => duration(it.retention)),
  ]),
  otherAuditBytes && note("quiet", `Audit records outside these namespaces take ${bytes(otherAuditBytes)}.`),
];

function typeTable({ namespaces = [] }) {
  const types = namespaces
    .flatMap(({ namespace, workflowTypes = [] }) => workflowTypes.map(it => ({ namespace, bytes: 0, ...it })))
    .sort((a, b) => b.bytes - a.bytes);
  const isCut = types.length > TYPES_MAX || namespaces.some(it => it.workflowTypesTruncated);
  return [
    table(types.slice(0, TYPES_MAX), it => [it.namespace, it.workflowType], "No workflow is stored.", [
      text("Workflow type", it => name(it.workflowType)),
      namespaceColumn(),
      ranked("Size", it => it.bytes, bytes),
      GROWTH,
      ...WORKFLOWS,
    ]),
    isCut && note("quiet", "There are more types than this list shows."),
  ];
}

const diskTable = nodes => table(nodes, it => it.node, "", [
  text("Node", it => it.node),
  text("Name", it => name(it.name)),
  number("Data", it => (it.unavailable ? badge("bad", "not responding") : bytes(it.dataBytes))),
  number("Disk", ({ unavailable, freeBytes = 0, capacityBytes }) =>
    unavailable ? none() : fill(1 - freeBytes / capacityBytes, `${bytes(freeBytes)} of ${bytes(capacityBytes)} free`)),
  GROWTH,
  number("Full in", ({ daysUntilFull: left }) => (left === undefined ? none() : toned(daysTone(left), days(left)))),
]);

export function largestHistories() {
  const share = it => Math.max(it.events / it.eventsLimit || 0, it.bytes / it.bytesLimit || 0);
  const ofLimit = (title, field, format) => number(title, ({ [field]: value, [`${field}Limit`]: limit }) =>
    fill(value / limit, html`${format(value)} ${limit && toned("quiet", `(${percent(value / limit)})`)}`));
  const draw = ({ longest = [], largest = [] }) => {
    const runs = [...new Map([...longest, ...largest].map(it => [it.runId, it])).values()];
    return table(runs.sort((a, b) => share(b) - share(a)), it => it.runId, "All open runs have short histories.", [
      text("Workflow", it => workflow(it.namespace, it.workflowId, it.runId)),
      text("Workflow type", it => name(it.workflowType)),
      namespaceColumn(),
      ofLimit("Events", "events", count),
      ofLimit("Size", "bytes", bytes),
      number("Shard", it => it.shard ?? 0),
      number("Node", it => it.node),
    ]);
  };
  return card("Largest histories", "Open runs, nearest to a limit first", loaded(sources.largestHistories(), draw));
}

export const Usage = () => loaded(sources.usage(), usage => {
  const growth = usage.growthWindow ? `measured over ${duration(usage.growthWindow)}` : "not measured yet";
  return html`
    <div class="stack">
      <div class="tiles">${usageTiles(usage)}</div>
      ${card("Namespaces", `Sizes of one replica, before compression. Growth is ${growth}`, namespaceTable(usage))}
      ${card("Workflow types", "", typeTable(usage))}
      ${usage.nodes && card("Disks", "", diskTable(usage.nodes))}
    </div>`;
});
