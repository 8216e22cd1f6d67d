// The busiest work and the largest histories, as in `everlog top`.

import { sources } from "../api.js";
import { bytes, compact, count, duration, rate } from "../format.js";
import {
  badge, card, html, loaded, name, namespaceColumn, none, number, ranked, table, text, toned, workflow,
} from "../widgets.js";
import { largestHistories } from "./usage.js";

const ROWS_MAX = 10;
const IDLE = "No requests in the last 20 seconds.";

/** Requests as many rows as possible, because the overview adds up the namespaces. */
export const top = () => sources.top({ limit: 100 });

const load = ({ rates: { readsPerSecond = 0, writesPerSecond = 0, eventsPerSecond = 0 } = {} }) =>
  readsPerSecond + writesPerSecond + eventsPerSecond;
const perSecond = (title, field, format = compact) => number(`${title}/s`, it => format(it.rates?.[field]));

const LOAD = ranked("Load", load, rate);
const RATES = [
  LOAD,
  perSecond("Reads", "readsPerSecond"),
  perSecond("Writes", "writesPerSecond"),
  perSecond("Events", "eventsPerSecond"),
  perSecond("History", "historyBytesPerSecond", bytes),
];
const RUNS = [
  perSecond("Started", "startedPerSecond"),
  perSecond("Failed", "failedPerSecond", value => toned(value && "bad", compact(value))),
];
const PLACE = [number("Shard", it => it.shard ?? 0), number("Node", it => it.node ?? none())];
const TYPE = text("Workflow type", it => name(it.workflowType));

export const busiestWorkflows = (rows, columns = [LOAD]) => table(rows, it => [it.namespace, it.workflowId], IDLE, [
  text("Workflow", it => workflow(it.namespace, it.workflowId)), ...columns, ...PLACE,
]);

const queues = rows => table(rows, it => [it.namespace, it.taskQueue, it.taskType], "No task queue is in use.", [
  text("Task queue", it => name(it.taskQueue)),
  text("Tasks", it => it.taskType),
  namespaceColumn(),
  ranked("Backlog", it => it.backlog, count),
  number("Oldest", it => (it.backlog ? duration(it.backlogAge) : none())),
  number("Added/s", it => compact(it.addedPerSecond)),
  number("Dispatched/s", it => compact(it.dispatchedPerSecond)),
  number("Mean wait", it => (it.scheduleToStart ? duration(it.scheduleToStart) : none())),
  number("Pollers", it => count(it.pollers)),
  text("Notes", it => [
    it.unpolledBacklog && badge("bad", "Not polled"),
    it.isRateLimited && badge("warn", "Rate limited"),
    it.concurrencyLimit && badge("quiet", `${count(it.concurrencyLimit)} at once`),
  ]),
  ...PLACE,
]);

const list = (title, hint, field, draw) =>
  card(title, hint, loaded(sources.top({ limit: ROWS_MAX }), response => draw(response[field])));

export const Top = () => html`
  ${list("Namespaces", "Load is reads, writes and events, over the last 10 to 20 seconds", "namespaces", rows =>
    table(rows, it => it.namespace, IDLE, [text("Namespace", it => name(it.namespace)), ...RATES, ...RUNS]))}
  ${list("Workflow types", "", "workflowTypes", rows =>
    table(rows, it => [it.namespace, it.workflowType], IDLE, [TYPE, namespaceColumn(), ...RATES, ...RUNS]))}
  ${list("Task queues", "Oldest backlog first", "taskQueues", queues)}
  ${list("Workflows", "", "workflows", rows => busiestWorkflows(rows, [TYPE, namespaceColumn(), ...RATES]))}
  ${largestHistories()}`;
