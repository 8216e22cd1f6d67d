// The history of a run as a timeline, as in `everlog workflow show`.

import { Component } from "../vendor/preact.mjs";
import { sources } from "../api.js";
import { bytes, clock, count, duration, label, plural, printable } from "../format.js";
import { changed, link, route, webUi } from "../route.js";
import { attributesOf, contents, isUnfinished, readPayload, stepsOf } from "../steps.js";
import {
  badge, card, empty, html, loaded, moment, name, outcomeTone, properties, statusBadge, timeline, toned, webUiButton,
} from "../widgets.js";

/** These keep a page quick, whatever the history contains. */
const PAGE_STEPS = 200;
const EVENT_CONTENTS_MAX = 20;
const TEXT_BYTES_MAX = 10_000;

function content({ path, payload, failure }) {
  const title = printable(path.filter(key => key !== "0").join(" ").slice(0, 200));
  if (failure) {
    const text = [failure.message, failure.stackTrace].filter(Boolean).join("\n").slice(0, TEXT_BYTES_MAX);
    return html`<div><small>${title}</small><pre class="bad">${printable(text)}</pre></div>`;
  }

  const { encoding, size, text } = readPayload(payload, TEXT_BYTES_MAX);
  const cut = text !== undefined && size > TEXT_BYTES_MAX ? `, the first ${bytes(TEXT_BYTES_MAX)} shown` : "";
  return html`
    <div>
      <small>${title} (${printable(encoding)}, ${bytes(size)}${cut})</small>
      ${text !== undefined && html`<pre>${printable(text)}</pre>`}
    </div>`;
}

function eventDetails(namespace, workflowId, event) {
  const it = attributesOf(event);
  const all = [...contents(it)];
  const child = it.workflowExecution;
  return html`
    <div class="stack">
      <p>
        ${toned("quiet", `${event.eventId} · ${clock(event.eventTime)}`)} ${label(String(event.eventType), "EVENT_TYPE_")}
        ${it.identity && html` ${toned("quiet", name(it.identity))}`}
        ${child && html` ${timeline(namespace, child.workflowId, child.runId)}`}
        ${it.newExecutionRunId && html` ${timeline(namespace, workflowId, it.newExecutionRunId, "Next run")}`}
      </p>
      ${all.slice(0, EVENT_CONTENTS_MAX).map(content)}
      ${all.length > EVENT_CONTENTS_MAX && toned("quiet", `And ${count(all.length - EVENT_CONTENTS_MAX)} more.`)}
    </div>`;
}

/** The part of a track from one time to another. The `axis` has the times of its ends. */
function span(axis, from, to, style) {
  const share = time => (100 * (time - axis.from)) / Math.max(1, axis.to - axis.from);
  return html`<span class=${style} style=${{ left: `${share(from)}%`, width: `${share(to) - share(from)}%` }} />`;
}

/** A row, whose events are drawn only while it is open. */
class Step extends Component {
  render({ step, end, axis, pending, namespace, workflowId }, { isOpen }) {
    const attempt = pending?.attempt ?? step.attempt;
    const tone = pending?.lastFailure ? "bad" : outcomeTone(step.outcome);
    const started = step.started ?? step.begin;
    return html`
      <details class="step" onToggle=${event => this.setState({ isOpen: event.target.open })}>
        <summary>
          <span>
            ${toned("quiet", step.kind ?? label(step.outcome, /EVENT_TYPE_(WORKFLOW_EXECUTION_)?/))}
            ${step.name && name(step.name)}
            ${step.kind && outcomeTone(step.outcome) === "bad" && badge("bad", label(step.outcome, /.*_(?=FAI|TI|TE)/))}
            ${attempt > 1 && badge("quiet", `attempt ${count(attempt)}`)}
            ${step.faults.map(fault => badge("warn", fault))}
          </span>
          <span class="spans ${tone}" title="Pale: before the last attempt began">
            ${span(axis, step.begin, started, "waiting")}${span(axis, started, end, "")}
          </span>
          <span class="number quiet">${end > step.begin && duration((end - step.begin) / 1000)}</span>
        </summary>
        ${isOpen && step.events.map(event => eventDetails(namespace, workflowId, event))}
        ${isOpen && pending?.lastFailure && content({ path: ["lastFailure"], failure: pending.lastFailure })}
      </details>`;
  }
}

function pages(first, total) {
  const last = Math.floor((total - 1) / PAGE_STEPS) * PAGE_STEPS;
  const targets = { First: 0, Previous: first - PAGE_STEPS, Next: first + PAGE_STEPS, Last: last };
  const exists = ([, from]) => from !== first && from >= 0 && from <= last;
  return Object.entries(targets).filter(exists).map(([text, from]) => html`<a href=${changed({ from })}>${text}</a>`);
}

function steps(namespace, { workflowExecutionInfo: info, pendingActivities = [] }, events) {
  const all = stepsOf(events);
  const first = Math.max(0, Math.min(parseInt(route().from) || 0, all.length - 1));
  const shown = all.slice(first, first + PAGE_STEPS);
  const now = info.closeTime ? Date.parse(info.closeTime) : Date.now();
  const endOf = step => (isUnfinished(step) ? Math.max(now, step.end) : step.end);
  const axis = { from: Math.min(...shown.map(step => step.begin)), to: Math.max(...shown.map(endOf)) };

  const row = step => {
    const pending = isUnfinished(step) ? pendingActivities.find(it => it.activityId === step.activityId) : undefined;
    const values = { step, end: endOf(step), axis, pending, namespace, workflowId: info.execution.workflowId };
    return html`<${Step} key=${`${info.execution.runId} ${step.id}`} ...${values} />`;
  };
  const range = `Steps ${count(first + 1)} to ${count(first + shown.length)} of ${count(all.length)}`;
  const length = duration((axis.to - axis.from) / 1000);
  const aside = html`<span class="pages">${range}, in ${length} ${pages(first, all.length)}</span>`;
  return card("Timeline", shown.length > 0 && aside, shown.map(row));
}

function run(namespace, { description, events }) {
  const info = description.workflowExecutionInfo;
  const { workflowId, runId } = info.execution;
  const parent = info.parentExecution;
  const previous = events.length > 0 && attributesOf(events[0]).continuedExecutionRunId;
  const why = link("why", { ns: namespace, id: workflowId, run: runId });
  return html`
    <div class="stack">
      <section class="card entry" aria-label="Workflow">
        <h2>
          ${name(workflowId)}${statusBadge(info.status)}
          <span class="aside">
            ${!info.closeTime && html`<a class="button" href=${why}>Why does it wait?</a>`}
            ${webUiButton(webUi(namespace, "workflows", workflowId, runId, "history"), "Open in Web UI")}
          </span>
        </h2>
        ${properties({
          Namespace: name(namespace),
          Type: name(info.type?.name),
          Run: runId,
          Started: moment(info.startTime),
          History: plural(events.length, "event"),
          Parent: parent && timeline(namespace, parent.workflowId, parent.runId),
          "Previous run": previous && timeline(namespace, workflowId, previous, previous),
        })}
      </section>
      ${steps(namespace, description, events)}
    </div>`;
}

export function Timeline() {
  const { namespace = "default", ns = namespace, id, run: runId } = route();
  if (!id) return empty("Choose a workflow from the list.");
  // A browser resolves these as parts of the path, even if they are escaped.
  if (/^\.\.?$/.test(id)) return empty("A browser cannot request this id; use `everlog workflow show`.");
  return loaded(sources.run(ns, id, runId), data => run(ns, data));
}
