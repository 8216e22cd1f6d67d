// The view to leave open: health, charts, and the head of each list.

import { session, sources } from "../api.js";
import { Chart } from "../chart.js";
import { bytes, compact, count, duration, plural, rate, sum } from "../format.js";
import { health } from "../health.js";
import { changed, link, route } from "../route.js";
import { card, empty, html, loaded, more, tile } from "../widgets.js";
import { reasons, shardMap } from "./cluster.js";
import { problemTable, worstTone } from "./problems.js";
import { busiestWorkflows, top } from "./top.js";
import { usageTiles } from "./usage.js";

const PROBLEMS_MAX = 6;
const WORKFLOWS_MAX = 4;
const RANGES_MINUTES = [5, 15, 60];

const line = (label, field, color, isOptional) => ({ label, field, color, isOptional });
const CHARTS = [
  { title: "Throughput", hint: "workflows per second", format: compact, lines: [
    line("Started", "workflowsStartedPerSecond", "blue"),
    line("Completed", "workflowsCompletedPerSecond", "green"),
  ] },
  { title: "Requests", hint: "per second", format: compact, lines: [
    line("Calls", "requestsPerSecond", "blue"),
    line("Tasks", "tasksStartedPerSecond", "violet"),
    line("Throttled", "requestsThrottledPerSecond", "amber"),
  ] },
  { title: "Latency", hint: "without long polls", format: duration, floor: 0.005, lines: [
    line("p50", "latencyP50Seconds", "green", true),
    line("p95", "latencyP95Seconds", "blue", true),
    line("p99", "latencyP99Seconds", "violet", true),
  ] },
  { title: "Backlog", hint: "tasks that wait for a worker", format: compact, floor: 4, lines: [
    line("Tasks", "backlog", "amber"),
  ] },
  { title: "Failures", hint: "per second", format: compact, lines: [
    line("Tasks", "tasksFailedPerSecond", "amber"),
    line("Workflows", "workflowsFailedPerSecond", "red"),
    line("Server errors", "requestErrorsPerSecond", "violet"),
  ] },
  { title: "Disk", hint: "the node with least free space", format: bytes, lines: [
    line("Free", "diskFreeBytes", "green"),
  ] },
];

function charts() {
  const minutes = RANGES_MINUTES.find(it => it === Number(route().minutes)) ?? 60;
  const range = it => html`<a href=${changed({ minutes: it })} aria-current=${it === minutes}>${it} min</a>`;
  return html`
    <section aria-label="Charts">
      <header><h2>Whole cluster</h2><span class="choice">${RANGES_MINUTES.map(range)}</span></header>
      ${loaded(sources.timeSeries(minutes * 60), series => series.points
        ? html`<div class="charts">${CHARTS.map(chart => html`<${Chart} ...${chart} series=${series} />`)}</div>`
        : empty("The charts begin within 20 seconds of the node's start."))}
    </section>`;
}

/** Returns the data of a resource unless it is stale: a tile has no space to say so. */
const fresh = ({ data, error }) => (error ? undefined : data);

function clusterTile() {
  const cluster = fresh(sources.cluster());
  const { verdict, summary, tone } = cluster ? health(cluster) : {};
  return tile("Cluster", verdict, summary, { href: link("cluster"), tone });
}

function problemsTile() {
  const response = fresh(sources.problems());
  const { problems = [], unavailableShards } = response ?? {};
  if (!response || (unavailableShards && !problems.length)) return tile("Problems");
  const detail = problems.length ? `${count(sum(problems, it => it.count))} workflows or tasks` : "nothing is stuck";
  return tile("Problems", problems.length, detail, { href: link("problems"), tone: worstTone(problems) });
}

function loadTile() {
  const response = fresh(top());
  const total = field => response && rate(sum(response.namespaces ?? [], it => it.rates?.[field]));
  const detail = response && `${total("failedPerSecond")} failed`;
  return tile("Workflows started", total("startedPerSecond"), detail, { href: link("top") });
}

export function Overview() {
  const { mayReadCluster } = session();
  const omitted = sources.problems().data?.problems?.length - PROBLEMS_MAX;
  return html`
    <div class="tiles">
      ${mayReadCluster && clusterTile()}${problemsTile()}${loadTile()}
      ${usageTiles(fresh(sources.usage()), link("usage"))}
    </div>
    ${mayReadCluster && reasons()}
    ${mayReadCluster && charts()}
    <div class="columns">
      ${card("Problems", more(link("problems"), omitted > 0 ? plural(omitted, "more problem") : "Details"),
        loaded(sources.problems(), response => problemTable(response, PROBLEMS_MAX)))}
      <div class="stack">
        ${mayReadCluster && card("Shard map", more(link("cluster"), "Cluster"), loaded(sources.cluster(), shardMap))}
        ${card("Busiest workflows", more(link("top"), "Top"),
          loaded(top(), ({ workflows }) => busiestWorkflows(workflows?.slice(0, WORKFLOWS_MAX))))}
      </div>
    </div>`;
}
