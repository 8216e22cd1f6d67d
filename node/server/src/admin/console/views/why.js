// The reasons for which one workflow or schedule waits, as in `everlog why`.

import { sources } from "../api.js";
import { count, label, plural, printable } from "../format.js";
import { changed, link, route, webUi } from "../route.js";
import {
  advice, badge, card, causeBadge, causeTone, empty, html, loaded, moment, name, note, properties, sentence,
  webUiButton, workflow,
} from "../widgets.js";
import { limitLink, requester } from "./limits.js";

/** An id without a namespace is looked up in at most this many. */
const SEARCHED_MAX = 20;

function wait(namespace, it, shown) {
  const { queue, limit, child } = it;
  const namesWorkflow = /CHILD|MESSAGE|SCHEDULE/.test(it.cause);
  return html`
    <article class="entry" key=${JSON.stringify([it.cause, it.id])}>
      <h3>${causeBadge(it.cause)}${name(it.name)}</h3>
      ${!shown.summary.includes(it.summary) && html`<p>${sentence(it.summary)}</p>`}
      ${it.error && html`<pre>${printable(it.error)}</pre>`}
      ${properties({
        Id: it.id && (namesWorkflow ? workflow(namespace, it.id, child?.runId) : name(it.id)),
        Since: it.since && moment(it.since),
        Due: it.until && moment(it.until),
        Attempt: it.attempt,
        Identity: it.identity && name(it.identity),
        Position: it.position && count(it.position) + (it.positionIsPartial ? "+" : ""),
        "Task queue": queue && name(queue.name),
        Version: queue?.version && name(queue.version),
        Backlog: queue?.backlog && count(queue.backlog),
        "Last poll": queue?.lastPollTime && moment(queue.lastPollTime),
        Limit: limit && limitLink({ namespace, ...limit }),
        "Held by": limit?.holders?.map((holder, at) => [at > 0 && ", ", requester(namespace, holder)]),
      })}
      ${it.advice !== shown.advice && advice(it.advice)}
      ${child?.waits && html`<div class="child">${waits(namespace, child, shown)}</div>`}
    </article>`;
}

/** Draws the waits of a run, without the sentences that are already `shown` above them. */
const waits = (namespace, run, shown) => html`
  ${run.waits.map(it => wait(namespace, it, shown))}
  ${run.omittedWaits && note("quiet", `And ${plural(run.omittedWaits, "more wait")}.`)}`;

function explanation(namespace, run) {
  const { workflowId, scheduleId, runId, status } = run;
  const page = scheduleId
    ? webUi(namespace, "schedules", scheduleId)
    : webUi(namespace, "workflows", workflowId, ...(runId ? [runId, "history"] : []));
  return html`
    <div class="stack">
      <section class="card entry" aria-label=${scheduleId ? "Schedule" : "Workflow"}>
        <h2>
          ${name(scheduleId ?? workflowId)}${status && badge("quiet", label(status, "WORKFLOW_EXECUTION_STATUS_"))}
          <span class="aside">
            ${workflowId && html`
              <a class="button" href=${link("timeline", { ns: namespace, id: workflowId, run: runId })}>Timeline</a>`}
            ${webUiButton(page, "Open in Web UI")}
          </span>
        </h2>
        <p class="verdict ${causeTone(run.cause)}">${sentence(run.summary)}</p>
        ${advice(run.advice)}
        ${properties({
          Namespace: name(namespace),
          Type: run.workflowType && name(run.workflowType),
          Run: runId && html`${runId} ${route().run && !run.cause && html`<a href=${changed({ run: "" })}>latest</a>`}`,
          Shard: `${run.shard ?? 0}`,
          Node: run.node,
        })}
      </section>
      ${run.waits && card("Waits", "Most likely to need attention first", waits(namespace, run, run))}
    </div>`;
}

function search(namespaces, workflowId, runId) {
  if (namespaces.length > SEARCHED_MAX) return empty("Choose the workflow's namespace above.");
  const found = namespaces
    .map(namespace => [namespace, sources.why({ namespace, workflowId, runId })])
    .filter(([, resource]) => resource.error?.status !== 404);
  if (!found.length) {
    const place = namespaces.length === 1 ? name(namespaces[0]) : "any namespace";
    return empty(html`There is no ${runId && "such run of the "}workflow <b>${name(workflowId)}</b> in ${place}.`);
  }
  const each = ([namespace, resource]) =>
    html`<div key=${namespace}>${loaded(resource, it => explanation(namespace, it.explanation))}</div>`;
  return html`<div class="stack">${found.map(each)}</div>`;
}

export function Why() {
  const { namespace, ns = namespace, id, run, schedule: scheduleId } = route();
  if (scheduleId) return loaded(sources.why({ namespace: ns, scheduleId }), it => explanation(ns, it.explanation));
  if (!id) return empty("Enter a workflow id above.");
  return ns ? search([ns], id, run) : loaded(sources.namespaces(), all => search(all, id, run));
}
