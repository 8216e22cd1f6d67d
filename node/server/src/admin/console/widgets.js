// The parts of which views are built. Templates create DOM nodes, so an inserted value is never parsed as HTML.

import htm from "./vendor/htm.mjs";
import { Component, createRef, h } from "./vendor/preact.mjs";
import { session } from "./api.js";
import { clock, label, printable, relative } from "./format.js";
import { link, route } from "./route.js";

export const html = htm.bind(function (...element) {
  // Disables htm's cache of constant elements, which Preact would not draw again although their sources change.
  this[0] = 3;
  return h(...element);
});

/** A tone is "good", "warn", "bad" or "quiet". */
export const badge = (tone, text) => html`<span class="badge ${tone}">${text}</span>`;
export const toned = (tone, text) => html`<span class=${tone}>${text}</span>`;
export const empty = text => html`<p class="empty">${text}</p>`;
export const note = (tone, text) => html`<p class="note ${tone}">${text}</p>`;
export const more = (href, text) => html`<a href=${href}>${text} →</a>`;
export const none = () => toned("quiet", "–");
export const moment = time => html`<time title=${new Date(time).toLocaleString()}>${relative(time)}</time>`;

/** A name that a user chose, cut to one line. */
export const name = text => html`<bdi class="name" title=${printable(text)}>${printable(text)}</bdi>`;

const isSelected = element => !getSelection().isCollapsed && getSelection().containsNode(element, true);

/** Text that does not change while a part of it is selected. */
class Selectable extends Component {
  element = createRef();
  shouldComponentUpdate = () => !isSelected(this.element.current);

  render({ children }) {
    return html`<span ref=${this.element}>${children}</span>`;
  }
}

/** A sentence from the server. It may hold an age, and so differ after each refresh. */
export const sentence = text => html`<${Selectable}>${printable(text)}<//>`;

/** A name in double quotes, or a command in backticks. A backtick in a quoted name or argument delimits nothing. */
const QUOTED = /("(?:\\.|[^"\\])*"|`(?:'[^']*'|\\.|[^`'\\])*`)/;

/** Text with commands in backticks. */
export const prose = text => printable(text).split(QUOTED)
  .map((part, at) => (at % 2 && part.startsWith("`") ? html`<code>${part.slice(1, -1)}</code>` : part));

export const advice = text => text && html`<p class="advice"><b>Action</b> ${prose(text)}</p>`;

export const workflow = (ns, id, run) => html`<a href=${link("why", { ns, id, run })}>${name(id)}</a>`;

export const schedule = (ns, id) => html`<a href=${link("why", { ns, schedule: id })}>${name(id)}</a>`;

export const timeline = (ns, id, run, text = name(id)) => html`<a href=${link("timeline", { ns, id, run })}>${text}</a>`;

export const webUiButton = (href, text) => session().hasWebUi && html`<a class="button" href=${href}>${text} ↗</a>`;

const FAULTS = /QUARANTINED|REJECTED|FAILING|FAILED|GONE|NO_POLLERS|WITHOUT_WORKERS/;
const DELAYS = /PAUSED|LIMIT|BACKLOG|SILENT|PENDING|UNFINISHED|BLOCKED/;
export const causeTone = cause => (FAULTS.test(cause) ? "bad" : DELAYS.test(cause) ? "warn" : "quiet");
export const causeBadge = cause => badge(causeTone(cause), label(String(cause), "CAUSE_"));

/** The tone of a status or of the type of an event. */
export const outcomeTone = outcome =>
  /FAILED|TIMED_OUT|TERMINATED/.test(outcome) ? "bad" : /COMPLETED|FIRED/.test(outcome) ? "good" : "quiet";
export const statusBadge = status => badge(outcomeTone(status), label(String(status), "WORKFLOW_EXECUTION_STATUS_"));

/** A value beside a bar that is filled to `share`, from 0 to 1. */
export const bar = (share, text, tone = "") => html`
  <span class="bar">
    ${text}<span class="track"><span class=${tone} style=${{ width: `${Math.min(1, share || 0) * 100}%` }} /></span>
  </span>`;

/** Labelled values. Those that are absent are left out. */
export const properties = values => html`
  <dl>
    ${Object.entries(values).map(([term, value]) => value && html`<div><dt>${term}</dt><dd>${value}</dd></div>`)}
  </dl>`;

export const tile = (title, value, detail, { href, tone } = {}) => html`
  <${href ? "a" : "div"} class="tile" href=${href}>
    <span>${title}</span><strong class=${tone}>${value ?? "–"}</strong><small>${detail}</small>
  <//>`;

/** Draws the data of a resource, and says so if it is missing, stale or incomplete. */
export function loaded({ data, error, at }, draw) {
  if (!data) return error ? note("bad", printable(error.message)) : html`<p class="empty" aria-busy>Loading…</p>`;
  const missing = (kind, ids) => ids && note("warn", `Incomplete: no response from ${kind} ${ids.join(", ")}.`);
  return html`
    ${error && note("warn", `Stale since ${clock(at)}. ${printable(error.message)}`)}
    ${missing("shard", data.unavailableShards)}
    ${missing("node", data.unreachableNodes)}
    <div class=${error && "stale"}>${draw(data)}</div>
    ${data.truncated && note("quiet", "There is more than this list shows.")}`;
}

export const card = (title, aside, content) => html`
  <section class="card" aria-label=${title}>
    <header><h2>${title}</h2><span>${aside}</span></header>
    ${content}
  </section>`;

/** An element with keyed children. While one has the focus or a selection, it stays, and all keep their order. */
export class Steady extends Component {
  element = createRef();
  shown = [];

  render({ tag, children }) {
    const isHeld = element => isSelected(element) || element.querySelector(":focus-visible");
    const held = this.shown.filter((_, at) => isHeld(this.element.current.children[at]));
    if (held.length) {
      const place = child => this.shown.findIndex(it => it.key === child.key) + 1 || this.shown.length + 1;
      const gone = held.filter(it => !children.some(child => child.key === it.key));
      children = [...children, ...gone].sort((a, b) => place(a) - place(b));
    }
    this.shown = children;
    return h(tag, { ref: this.element }, children);
  }
}

/** Columns of a table. `cell` draws the value of a row. */
export const text = (title, cell) => ({ title, cell });
export const number = (title, cell) => ({ title, cell, style: "number" });
export const namespaceColumn = () => !route().namespace && text("Namespace", row => name(row.namespace));

/** A column with bars relative to its largest value. */
export const ranked = (title, value, format) =>
  number(title, (row, rows) => bar(value(row) / Math.max(...rows.map(it => value(it) ?? 0)), format(value(row))));

/** `key` returns the values that identify a row. A column that is `false` is left out. */
export function table(rows, key, whenEmpty, allColumns) {
  if (!rows?.length) return empty(whenEmpty);
  const columns = allColumns.filter(Boolean);
  const cells = row => columns.map(it => html`<td class=${it.style}>${it.cell(row, rows)}</td>`);
  return html`
    <div class="scrolls">
      <table>
        <thead><tr>${columns.map(it => html`<th class=${it.style}>${it.title}</th>`)}</tr></thead>
        <${Steady} tag="tbody">${rows.map(row => html`<tr key=${JSON.stringify(key(row))}>${cells(row)}</tr>`)}<//>
      </table>
    </div>`;
}

/** Code with a button that copies it. */
export class Copyable extends Component {
  code = createRef();

  copy = async () => {
    try {
      await navigator.clipboard.writeText(this.props.text);
      this.setState({ isCopied: true });
      setTimeout(() => this.setState({ isCopied: false }), 2000);
    } catch {
      // A page without TLS has no access to the clipboard.
      getSelection().selectAllChildren(this.code.current);
    }
  };

  render({ text, children }, { isCopied }) {
    return html`
      <div class="copyable">
        <code ref=${this.code}>${printable(text)}</code>
        <button type="button" onClick=${this.copy}>${isCopied ? "Copied" : "Copy"}</button>
        ${children}
      </div>`;
  }
}

/** Returns a handler that passes the fields of a form to `submit`. */
export const onSubmit = submit => event => {
  event.preventDefault();
  submit(Object.fromEntries(new FormData(event.target)));
};
