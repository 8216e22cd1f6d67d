// Calls to the node, the user's credential, and polling.
//
// A view reads `sources` while it is drawn. Exactly the sources that the latest drawing has read are polled.

import { query, route } from "./route.js";

const TIMEOUT_MS = 15_000;
const RETRY_MS = 3_000;
/** An unused response is kept for this long, so that a return to its view shows something at once. */
const KEPT_MS = 60_000;
/** The Web UI's entry in `localStorage`, shared so that one login serves both. */
const USER = "AuthUser";
const SESSION = "/everlog/session";
const HISTORY_PAGE_EVENTS = 1000;
const LIST_PAGE_RUNS = 50;

/** The polled resources by URL, each with its last `data`, the time `at` which that came, and the last `error`. */
const resources = new Map();
let used = new Set();

export const redraw = () => dispatchEvent(new Event("redraw"));

export function token() {
  try {
    return JSON.parse(localStorage.getItem(USER)).accessToken;
  } catch {
    return undefined;
  }
}

/** Returns the JSON of a response. Throws an error with the HTTP `status`, if there is one. */
export async function call(url, { method = "GET", key = token() } = {}) {
  const headers = { "x-everlog-action": "1", ...(key && { authorization: `Bearer ${key}` }) };
  // An action, such as a backup, takes as long as it needs.
  const signal = method === "GET" ? AbortSignal.timeout(TIMEOUT_MS) : null;
  let response, text;
  try {
    response = await fetch(url, { method, headers, signal, cache: "no-store" });
    text = await response.text();
  } catch {
    throw new Error("The node is not responding.");
  }
  const json = response.headers.get("content-type")?.includes("json") ? JSON.parse(text) : undefined;
  if (response.ok) return json;
  const { status } = response;
  throw Object.assign(new Error(json?.message || text.slice(0, 1000) || `HTTP ${status}`), { status });
}

export async function logIn(key) {
  const session = /^[!-~]+$/.test(key) && (await call(SESSION, { key }));
  if (!session.name) throw new Error("This key is not valid. It may have expired or been revoked.");
  if (!session.mayRead) throw new Error("This key is valid, but has no role.");
  // The Web UI sends the ID token in a header, from which the node sees that the user has logged in.
  localStorage.setItem(USER, JSON.stringify({ accessToken: key, idToken: "key", name: session.name }));
  reset();
}

export async function logOut() {
  await fetch("/auth/logout", { redirect: "manual" }).catch(() => {});
  localStorage.removeItem(USER);
  reset();
}

/** Discards all that was read with the previous credential. */
function reset() {
  resources.clear();
  redraw();
}

addEventListener("storage", event => event.key === USER && reset());

/** Stores the result of a login at the identity provider, which arrives in the cookies `user0`, `user1` and so on. */
function takeUserCookies() {
  const pieces = [...document.cookie.matchAll(/(?:^|; )user(\d+)=([^;]*)/g)].sort((a, b) => a[1] - b[1]);
  if (!pieces.length) return false;
  for (const [, number] of pieces) document.cookie = `user${number}=; path=/; max-age=0`;
  const bytes = Uint8Array.from(atob(pieces.map(piece => piece[2]).join("")), byte => byte.charCodeAt(0));
  const user = JSON.parse(new TextDecoder().decode(bytes));
  const { AccessToken: accessToken, IDToken: idToken, Name: name, Email: email, Picture: picture } = user;
  localStorage.setItem(USER, JSON.stringify({ accessToken, idToken, name, email, picture }));
  return true;
}

async function loadSession() {
  const session = await call(SESSION);
  if (!session.hasProvider) return session;
  if (!session.name && token()) await fetch("/auth/refresh", { signal: AbortSignal.timeout(TIMEOUT_MS) });
  return takeUserCookies() ? call(SESSION) : session;
}

async function loadNamespaces(url) {
  const names = [];
  let page = {};
  do {
    page = await call(url + query({ pageSize: 1000, nextPageToken: page.nextPageToken }));
    names.push(...(page.namespaces ?? []).map(it => it.namespaceInfo.name));
  } while (page.nextPageToken);
  return names.filter(name => name !== "temporal-system").sort();
}

/** Returns a function that loads the description of a run, and the events that it has not loaded before. */
function runLoader(path, runId) {
  let run = { events: [] };
  let lastPage;
  return async () => {
    const parameters = { "execution.runId": runId, noPayloadShorthand: "true" };
    const description = await call(path + query(parameters));
    const { execution, historyLength } = description.workflowExecutionInfo;
    // The workflow has a later run now, or the run has been replaced.
    if (execution.runId !== run.id || Number(historyLength) < run.events.length) [run, lastPage] = [{ events: [] }];

    let { events } = run;
    let page = lastPage;
    while (events.length < Number(historyLength)) {
      const more = { "execution.runId": execution.runId, maximumPageSize: HISTORY_PAGE_EVENTS, nextPageToken: page };
      const { history, nextPageToken } = await call(`${path}/history${query({ ...parameters, ...more })}`);
      events = events.concat((history?.events ?? []).filter(event => Number(event.eventId) > events.length));
      if (!nextPageToken) break;
      page = nextPageToken;
    }
    [run, lastPage] = [{ id: execution.runId, events }, page];
    return { description, events };
  };
}

function use(url, seconds, load = call) {
  if (!resources.has(url)) resources.set(url, { load: () => load(url), intervalMs: seconds * 1000, due: 0 });
  used.add(resources.get(url));
  return resources.get(url);
}

const inspect = (name, seconds, parameters) => use(`/api/v1/inspect/${name}${query(parameters)}`, seconds);
const workflowsOf = namespace => `/api/v1/namespaces/${encodeURIComponent(namespace)}/workflows`;
const filtered = (name, seconds) => more => inspect(name, seconds, { namespace: route().namespace, ...more });

/** The inspection calls return protobuf JSON: a field with its default value is absent, and an int64 is a string. */
export const sources = {
  session: () => use(SESSION, 10, loadSession),
  namespaces: () => use("/api/v1/namespaces", 60, loadNamespaces),
  cluster: () => use("/everlog/cluster", 2),
  timeSeries: seconds => inspect("time-series", 10, { seconds }),
  workflows: (namespace, filter, page) =>
    use(workflowsOf(namespace) + query({ query: filter, pageSize: LIST_PAGE_RUNS, nextPageToken: page }), 3),
  run: (namespace, id, runId) => {
    const path = `${workflowsOf(namespace)}/${encodeURIComponent(id)}`;
    return use(path + query({ runId }), 2, runLoader(path, runId));
  },
  why: filtered("why", 3),
  problems: filtered("problems", 5),
  limits: filtered("limits", 5),
  top: filtered("top", 5),
  usage: filtered("usage", 10),
  largestHistories: filtered("largest-histories", 10),
};

/** Returns the caller's name and rights, and the features of the node. */
export const session = () => sources.session().data ?? {};

/** Runs `draw`, and from then on polls the sources that it has read. */
export function track(draw) {
  used = new Set();
  draw();
  poll();
}

export function poll() {
  if (document.hidden) return;
  for (const [url, resource] of resources) {
    if (used.has(resource) && resource.due <= Date.now()) refresh(resource);
    else if (resource.due + KEPT_MS < Date.now()) resources.delete(url);
  }
}

async function refresh(resource) {
  resource.due = Infinity;
  let delayMs = resource.intervalMs;
  try {
    Object.assign(resource, { data: await resource.load(), at: Date.now(), error: undefined });
  } catch (error) {
    resource.error = error;
    if ([401, 403, 404].includes(error.status)) resource.data = undefined;
    if (error.status === 401 && resources.has(SESSION)) resources.get(SESSION).due = 0;
    // Each denial is an audit record.
    delayMs = error.status === 403 ? KEPT_MS : RETRY_MS;
  }
  resource.due = Date.now() + delayMs;
  redraw();
}
