// The work that is stuck, grouped by cause, as in `everlog problems`.

import { sources } from "../api.js";
import { count, plural, printable } from "../format.js";
import { link, query, webUi } from "../route.js";
import {
  Copyable, Steady, card, causeBadge, causeTone, empty, html, loaded, moment, name, none, number, properties, prose,
  table, text, webUiButton, workflow,
} from "../widgets.js";

const QUEUE_CAUSES = /NO_POLLERS|WITHOUT_WORKERS|RATE_LIMIT|BACKLOG/;

const key = it => [it.namespace, it.cause, it.workflowType, it.activity, it.detail, it.filter];
const subject = it => [it.workflowType, it.activity].filter(Boolean).join(" › ") || it.wait?.queue?.name;
const oldest = it => it.workflowId && workflow(it.namespace, it.workflowId, it.runId);
const nothing = ({ unavailableShards }) => `Nothing is stuck${unavailableShards ? " in the other shards" : ""}.`;

export const worstTone = problems =>
  problems.some(it => causeTone(it.cause) === "bad") ? "bad" : problems.length ? "warn" : "good";

/** The first `length` problems in brief. */
export const problemTable = (response, length) => table(response.problems?.slice(0, length), key, nothing(response), [
  text("Cause", it => causeBadge(it.cause)),
  text("Work", it => html`
    ${name([it.namespace, subject(it)].filter(Boolean).join(" › "))}<small>${name(it.detail)}</small>`),
  number("Count", it => count(it.count)),
  text("Oldest", it => html`${oldest(it) || none()}<small>${it.wait?.since && moment(it.wait.since)}</small>`),
]);

function problem(it) {
  const { namespace, cause, detail, filter, wait = {} } = it;
  const isOfQueue = QUEUE_CAUSES.test(cause);
  const limit = link("limits", { ns: namespace, name: detail });
  return html`
    <article class="entry" key=${JSON.stringify(key(it))}>
      <h3>
        ${causeBadge(cause)}${name(subject(it))}
        <span class="aside">${plural(it.count, isOfQueue ? "task" : "workflow")}</span>
      </h3>
      ${cause === "CAUSE_CONCURRENCY_LIMIT"
        ? html`<p><a href=${limit}>${name(detail)}</a></p>`
        : detail && !isOfQueue && html`<pre>${printable(detail)}</pre>`}
      ${properties({ Namespace: name(namespace), Oldest: oldest(it), Since: wait.since && moment(wait.since) })}
      ${wait.summary && html`<p>${prose(wait.summary)}</p>`}
      ${wait.advice && html`<p class="advice">${prose(wait.advice)}</p>`}
      ${filter && html`
        <${Copyable} text=${filter}>
          ${webUiButton(webUi(namespace, "workflows") + query({ query: filter }), "List in Web UI")}
        <//>`}
    </article>`;
}

export const Problems = () =>
  card("Problems", "A filter selects the workflows of its group, in a list or a batch", loaded(sources.problems(), it =>
    it.problems ? html`<${Steady} tag="div">${it.problems.map(problem)}<//>` : empty(nothing(it))));
