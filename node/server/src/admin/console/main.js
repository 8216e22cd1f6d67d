// The frame of the console: navigation, the namespace filter, and the loop that draws the current view.

import { render } from "./vendor/preact.mjs";
import { logOut, poll, session, sources, token, track } from "./api.js";
import { printable } from "./format.js";
import { health } from "./health.js";
import { changed, link, route, webUi } from "./route.js";
import { Cluster } from "./views/cluster.js";
import { Limits } from "./views/limits.js";
import { Login } from "./views/login.js";
import { Overview } from "./views/overview.js";
import { Problems, worstTone } from "./views/problems.js";
import { Timeline } from "./views/timeline.js";
import { Top } from "./views/top.js";
import { Usage } from "./views/usage.js";
import { Why } from "./views/why.js";
import { Workflows } from "./views/workflows.js";
import { badge, empty, html, loaded, onSubmit, webUiButton } from "./widgets.js";

const POLL_MS = 500;
const VIEWS = Object.entries({ Overview, Workflows, Problems, Top, Usage, Limits, Cluster, Why, Timeline })
  .map(([title, View]) => ({ id: title.toLowerCase(), title, View }));

function state() {
  const { data, error } = session().mayReadCluster ? sources.cluster() : sources.session();
  if (error) return { tone: "bad", verdict: "Disconnected" };
  return data?.nodes ? health(data) : { tone: "quiet", verdict: "Connected" };
}

function header(views, problems, { tone, verdict }) {
  const { view, namespace = "" } = route();
  const namespaces = [...new Set([...(sources.namespaces().data ?? []), namespace])].filter(Boolean);
  const filter = event => location.assign(changed({ namespace: event.target.value }));
  const tab = ({ id, title }) => html`
    <a href=${link(id)} aria-current=${id === view && "page"}>
      ${title}${id === "problems" && problems.length > 0 && badge(worstTone(problems), problems.length)}
    </a>`;
  return html`
    <header class="top">
      <a class="brand" href=${link("overview")}><img src="/everlog/icon.svg" alt="" />Everlog</a>
      <nav>${views.filter(it => ![Why, Timeline].includes(it.View)).map(tab)}</nav>
      <form role="search" onSubmit=${onSubmit(({ id }) => location.assign(link("why", { id })))}>
        <input id="search" name="id" required aria-label="Workflow id" placeholder="Why does it wait? Workflow id"
          autocomplete="off" aria-keyshortcuts="/" />
        <kbd>/</kbd>
      </form>
      <select aria-label="Namespace" value=${namespace} onChange=${filter}>
        <option value="">All namespaces</option>
        ${namespaces.map(it => html`<option key=${it} value=${it}>${printable(it)}</option>`)}
      </select>
      ${webUiButton(namespace ? webUi(namespace, "workflows") : "/", "Web UI")}
      ${token() && html`<button onClick=${logOut} title="Logged in as ${session().name}">Log out</button>`}
      <span role="status" class="state ${tone}">${verdict}</span>
    </header>`;
}

/** Returns the title of the document, and its content. */
function page() {
  if (!sources.session().data) return ["Everlog", html`<main>${loaded(sources.session())}</main>`];
  if (!session().mayRead || route().view === "login") return ["Log in · Everlog", html`<${Login} />`];
  const views = VIEWS.filter(it => it.View !== Cluster || session().mayReadCluster);
  const { title = "Not found", View } = views.find(it => it.id === route().view) ?? {};
  const [problems, current] = [sources.problems().data?.problems ?? [], state()];
  const content = html`
    ${header(views, problems, current)}
    <main key=${changed({ minutes: "" })}>
      <h1 class="unseen">${title}</h1>
      ${View ? View() : empty("This page does not exist, or needs the role temporal-system:read.")}
    </main>`;
  return [`${title} · Everlog`, content];
}

function draw() {
  track(() => {
    const [title, content] = page();
    document.title = title;
    render(content, document.getElementById("console"));
  });
}

addEventListener("redraw", draw);
addEventListener("hashchange", ({ oldURL, newURL }) => {
  draw();
  if (oldURL.split("?")[0] !== newURL.split("?")[0]) scrollTo(0, 0);
});
addEventListener("keydown", event => {
  if (event.key !== "/" || event.ctrlKey || event.metaKey || event.target.matches("input")) return;
  event.preventDefault();
  document.getElementById("search")?.focus();
  document.getElementById("search")?.select();
});
setInterval(poll, POLL_MS);
draw();
