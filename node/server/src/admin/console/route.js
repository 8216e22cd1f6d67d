// Addresses. The fragment holds the view and its parameters, as in `#/why?ns=default&id=order-7`, so that every state
// of the console can be linked to.

/** Formats the parameters that have a value as a query string. */
export function query(parameters) {
  const text = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return text && `?${text}`;
}

/** Returns the current view and its parameters. `namespace` filters all views. */
export function route() {
  const [, view, search] = location.hash.match(/^#?\/?([^?]*)(.*)$/);
  return { ...Object.fromEntries(new URLSearchParams(search)), view: view || "overview" };
}

/** Returns the address of a view, with the current namespace filter. */
export const link = (view, parameters) => `#/${view}${query({ namespace: route().namespace, ...parameters })}`;

/** Returns the current address with some parameters changed. */
export function changed(parameters) {
  const { view, ...current } = route();
  return link(view, { ...current, ...parameters });
}

/** Returns the address of a page of the Web UI, below a namespace. */
export const webUi = (...segments) => `/namespaces/${segments.map(encodeURIComponent).join("/")}`;
