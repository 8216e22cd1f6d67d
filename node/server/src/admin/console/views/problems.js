// The work that is stuck or has recently failed, grouped by cause, as in `everlog problems`.

import { sources } from "../api.js";
import { count, label, plural, printable } from "../format.js";
import { query, webUi } from "../route.js";
import {
  Copyable, Steady, advice, card, causeBadge, causeTone, empty, html, loaded, moment, name, none, number, schedule,
  sentence, table, text, toned, webUiButton, workflow,
} from "../widgets.js";
import { limitLink } from "./limits.js";

const QUEUE_CAUSES = /NO_POLLERS|WITHOUT_WORKERS|RATE_LIMIT|BACKLOG/;

const key = it => [it.namespace, it.cause, it.workflowType, it.activity, it.detail, it.filter];
const subject = it => [it.workflowType, it.activity].filter(Boolean).join(" › ") || it.wait?.queue?.name;
const oldest = ({ namespace, scheduleId, workflowId, runId }) =>
  scheduleId ? schedule(namespace, scheduleId) : workflowId && workflow(namespace, workflowId, runId);
const nothing = ({ unavailableShards, truncated }) =>
  unavailableShards || truncated ? "Unknown: not all workflows could be examined." : "Nothing is stuck.";

const isFault = it => causeTone(it.cause) === "bad";
const sorted = ({ problems = [] }) => problems.toSorted((a, b) => isFault(b) - isFault(a));
export const worstTone = problems => (problems.some(isFault) ? "bad" : problems.length ? "warn" : "good");

function detail(it) {
  const { type, version } = it.wait?.queue ?? {};
  if (!type || !QUEUE_CAUSES.test(it.cause)) return it.detail;
  return `${label(type, "TASK_QUEUE_TYPE_")} task queue${version ? `, version ${version}` : ""}`;
}

/** The first `length` problems in brief. */
export const problemTable = (response, length) => table(sorted(response).slice(0, length), key, nothing(response), [
  text("Cause", it => causeBadge(it.cause)),
  text("Work", it => html`
    ${name([it.namespace, subject(it)].filter(Boolean).join(" › "))}<small>${name(detail(it))}</small>`),
  number("Count", it => count(it.count)),
  text("Oldest", it => html`${oldest(it) || none()}<small>${it.wait?.since && moment(it.wait.since)}</small>`),
]);

function problem(it) {
  const { namespace, cause, filter, wait = {} } = it;
  const unit = QUEUE_CAUSES.test(cause) ? "task" : it.scheduleId ? "schedule" : "workflow";
  return html`
    <article class="entry halves" key=${JSON.stringify(key(it))}>
      <div class="stack">
        <h3>
          ${causeBadge(cause)}${name(subject(it))}
          ${toned("quiet", html`${plural(it.count, unit)} in ${name(namespace)}`)}
        </h3>
        ${cause === "CAUSE_CONCURRENCY_LIMIT"
          ? html`<p>${limitLink({ namespace, name: it.detail })}</p>`
          : it.detail && html`<p>${printable(detail(it))}</p>`}
        ${filter && html`
          <${Copyable} text=${filter}>
            ${webUiButton(webUi(namespace, "workflows") + query({ query: filter }), "List in Web UI")}
          <//>`}
      </div>
      <div class="stack">
        ${oldest(it) && html`<p class="oldest"><b>Oldest</b> ${oldest(it)}</p>`}
        ${wait.summary && html`<p>${sentence(wait.summary)}</p>`}
        ${advice(wait.advice)}
      </div>
    </article>`;
}

export const Problems = () =>
  card("Problems", "A filter selects the workflows of its group, in a list or a batch", loaded(sources.problems(), it =>
    it.problems ? html`<${Steady} tag="div">${sorted(it).map(problem)}<//>` : empty(nothing(it))));
