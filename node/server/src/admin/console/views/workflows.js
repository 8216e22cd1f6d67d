// The runs of a namespace, as in `everlog workflow list`.

import { sources } from "../api.js";
import { count, duration } from "../format.js";
import { changed, link, route } from "../route.js";
import {
  card, html, loaded, moment, more, name, number, onSubmit, statusBadge, table, text, timeline,
} from "../widgets.js";

const STATUSES = ["Running", "Completed", "Failed", "Canceled", "Terminated", "TimedOut", "ContinuedAsNew"];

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

const list = (namespace, { executions, nextPageToken }) => html`
  ${table(executions, it => it.execution, "No workflow found.", [
    text("Status", it => statusBadge(it.status)),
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
