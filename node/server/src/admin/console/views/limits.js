// The holders and waiters of concurrency limits, as in `everlog limits`.

import { sources } from "../api.js";
import { count } from "../format.js";
import { link, route } from "../route.js";
import {
  Steady, badge, bar, card, empty, html, loaded, moment, more, name, number, table, text, toned, workflow,
} from "../widgets.js";

export const limitLink = limit =>
  html`<a href=${link("limits", { ns: limit.namespace, name: limit.name })}>${name(limit.name)}</a>`;

export const requester = (namespace, it) => it.isStandaloneActivity
  ? html`${name(it.workflowId)} ${toned("quiet", "standalone activity")}`
  : workflow(namespace, it.workflowId, it.runId);

function entry(limit) {
  const { namespace, slots, holderCount, waiterCount } = limit;
  const atLeast = value => count(value) + (limit.countsArePartial ? "+" : "");
  const requests = (title, rows, total) =>
    table(rows, it => [it.runId, it.scheduledEventId], `No ${title.toLowerCase()}.`, [
      text(rows?.length < total ? `${title}, first ${rows.length}` : title, it => requester(namespace, it)),
      number("Priority", it => it.priority),
      number("Requested", it => it.requestTime && moment(it.requestTime)),
    ]);
  return html`
    <article class="entry" key=${JSON.stringify([namespace, limit.name])}>
      <h3>
        ${limitLink(limit)}${toned("quiet", name(namespace))}
        ${waiterCount && badge("warn", `${atLeast(waiterCount)} waiting`)}
        <span class="aside">${bar(holderCount / slots, `${count(holderCount)} of ${count(slots)} slots`)}</span>
      </h3>
      <div class="halves">
        ${requests("Holders", limit.holders, holderCount)}${requests("Waiters", limit.waiters, waiterCount)}
      </div>
    </article>`;
}

export function Limits() {
  const { ns, name: only } = route();
  const resource = sources.limits(only && { namespace: ns, name: only });
  return card("Concurrency limits", only ? more(link("limits"), "All limits") : "Most waiters first",
    loaded(resource, ({ limits }) => limits
      ? html`<${Steady} tag="div">${limits.map(entry)}<//>`
      : empty("Nothing holds a slot or waits for one.")));
}
