// Hash-based routing. All view state is in the URL fragment, so links reproduce the view.

import { decode } from "./names.js";

/** Parses `#/services/payment?at=…` into its segments, the path after the first, and the query. */
export function here() {
  const [path, query = ""] = location.hash.replace(/^#\/?/, "").split("?");
  const tail = path.slice(path.indexOf("/") + 1 || path.length);
  return { parts: path.split("/").map(decode), tail, query: new URLSearchParams(query) };
}

/** Builds a link from path segments and a query. Empty query values are omitted. */
export function link(parts, query = {}) {
  const params = new URLSearchParams();
  for (const [name, value] of Object.entries(query)) {
    if (value !== undefined && value !== null && value !== "" && value !== false) {
      params.set(name, value);
    }
  }
  const tail = String(params);
  return `#/${parts.map(encodeURIComponent).join("/")}${tail && `?${tail}`}`;
}

/** Navigates to `to`. If `replace` is true, replaces the current history entry. */
export function go(to, replace = false) {
  if (to === location.hash) return;
  if (!replace) {
    location.hash = to;
    return;
  }
  history.replaceState(null, "", to);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

/** Updates query parameters of the current location. */
export function amend(changes) {
  go(amended(changes), true);
}

/** Returns a link to the current location with some query parameters changed. */
export function amended(changes) {
  const [path] = location.hash.split("?");
  const query = { ...Object.fromEntries(here().query), ...changes };
  return (path || "#/services") + link([], query).slice(2);
}
