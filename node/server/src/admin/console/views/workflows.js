// The runs of a namespace, as in `everlog workflow list`.

import { sources } from "../api.js";
import { count, duration } from "../format.js";
import { changed, link, route } from "../route.js";
import {
  card, causeBadge, html, loaded, moment, more, name, number, onSubmit, statusBadge, table, text, timeline,
} from "../widgets.js";

const STATUSES = ["Running", "Completed", "Failed", "Canceled", "Terminated", "TimedOut", "ContinuedAsNew"];
/** These keep the address of a request below the 8 KB that proxies accept. */
const FILTERS_MAX = 16;
const FILTER_LENGTH_MAX = 200;

const quoted = value => `'${value.replaceAll("\\", "\\\\").replaceAll("'", "''")}'`;

/** Combines the fields of the form into a visibility query. */
const filter = ({ prefix, type, status, query }) => [
  prefix && `WorkflowId STARTS_WITH ${quoted(prefix)}`,
  type && `WorkflowType = ${quoted(type)}`,
  status && `ExecutionStatus = ${quoted(status)}`,
  query && `(${query})`,
].filter(Boolean).join(" AND ");

const form = ({ prefix, type, status, query }) => html`
  <form class="filters" onSubmit=${onSubmit(fields => location.assign(link("workflows", fields)))}>
    <input name="prefix" aria-label="Id begins with" placeholder="Id begins with" defaultValue=${prefix} />
    <input name="type" aria-label="Type" placeholder="Type" defaultValue=${type} />
    <select name="status" aria-label="Status" onChange=${event => event.target.form.requestSubmit()}>
      <option value="">Any status</option>
      ${STATUSES.map(it => html`<option selected=${it === status}>${it}</option>`)}
    </select>
    <input name="query" aria-label="Query" placeholder="Query, such as HistoryLength > 100" defaultValue=${query} />
    <button>Filter</button>
  </form>`;

/** The cause of each stuck run of a page, by run id. It takes one list for each cause of a problem. */
function stuckRuns(namespace, executions = []) {
  const open = executions.filter(it => !it.closeTime).map(it => quoted(it.execution.runId));
  const { problems = [] } = sources.problems().data ?? {};
  const hasFilter = it => it.namespace === namespace && it.cause !== "CAUSE_WORKFLOW_FAILED" && it.filter;
  const byCause = Map.groupBy(open.length ? problems.filter(hasFilter) : [], it => it.cause);

  const causes = new Map();
  for (const [cause, groups] of byCause) {
    const filters = groups.map(it => `(${it.filter})`).filter(it => it.length <= FILTER_LENGTH_MAX);
    if (!filters.length) continue;
    const query = `RunId IN (${open.join(",")}) AND (${filters.slice(0, FILTERS_MAX).join(" OR ")})`;
    for (const { execution: { runId } } of sources.workflows(namespace, query).data?.executions ?? []) {
      if (!causes.has(runId)) causes.set(runId, cause);
    }
  }
  return causes;
}

function status(namespace, { status, execution: { workflowId, runId } }, cause) {
  const why = link("why", { ns: namespace, id: workflowId, run: runId });
  return html`${statusBadge(status)} ${cause && html`<a href=${why}>${causeBadge(cause)}</a>`}`;
}

const list = (namespace, { executions, nextPageToken }, stuck = stuckRuns(namespace, executions)) => html`
  ${table(executions, it => it.execution, "No workflow found.", [
    text("Status", it => status(namespace, it, stuck.get(it.execution.runId))),
    text("Workflow", it => timeline(namespace, it.execution.workflowId, it.execution.runId)),
    text("Type", it => name(it.type?.name)),
    number("Started", it => moment(it.startTime)),
    number("Duration", it => it.closeTime && duration((new Date(it.closeTime) - new Date(it.startTime)) / 1000)),
    number("Events", it => it.historyLength && count(it.historyLength)),
  ])}
  ${nextPageToken && html`<p class="pages">${more(changed({ page: nextPageToken }), "Next page")}</p>`}`;

export function Workflows() {
  const fields = route();
  return loaded(sources.namespaces(), all => {
    const namespace = fields.namespace ?? (all.includes("default") ? "default" : all[0] ?? "default");
    return card("Workflows", html`Namespace ${name(namespace)}${all.length > 1 && "; choose another above"}`, html`
      ${form(fields)}
      ${loaded(sources.workflows(namespace, filter(fields), fields.page), page => list(namespace, page))}`);
  });
}
