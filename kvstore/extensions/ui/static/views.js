// The list of views, and the loading of their code.
//
// A view's module exports a function of the same name. It receives the page, gets all of its data
// from `page.load`, and returns an object with `title()` and `draw()`. It may also have `moved()`
// for a change of the URL, `pressed(event)` for the keyboard, `hasUnsavedText()`, and
// `needsLeader: false` if it is accurate without a quorum.

import { READ_TIMEOUT_MS, request, unanswered } from "./api.js";
import { services } from "./views/services.js";

/** The views by name. All but the first are loaded on demand, or soon after the first render. */
export const VIEWS = {
  services: { tab: "Services", module: async () => ({ services }) },
  service: { module: () => import("./views/service.js") },
  mesh: { tab: "Mesh", module: () => import("./views/mesh.js") },
  gateway: { tab: "Gateway", module: () => import("./views/gateway.js") },
  keys: { tab: "Keys", module: () => import("./views/keys.js") },
  config: { tab: "Config", module: () => import("./views/config.js") },
  usage: { tab: "Usage", module: () => import("./views/usage.js") },
  cluster: { tab: "Cluster", module: () => import("./views/cluster.js") },
};

/** Returns the name of the view for a location, and an identity that differs between services. */
export function viewAt({ parts, query }) {
  if (parts[0] === "services" && parts.length > 1) {
    return { name: "service", identity: `service ${query.get("namespace")} ${parts[1]}` };
  }
  const name = Object.hasOwn(VIEWS, parts[0]) && VIEWS[parts[0]].tab ? parts[0] : "services";
  return { name, identity: name };
}

/** Returns the function that opens a view. */
export async function codeOf(name, signal) {
  const timeout = new Promise((_, reject) => setTimeout(reject, READ_TIMEOUT_MS));
  try {
    return (await Promise.race([VIEWS[name].module(), timeout]))[name];
  } catch {
    // Browsers remember that an import has failed, so only a new page can try it again.
    await request("overview", { signal });
    if (history.state?.reloadedFor !== name) {
      history.replaceState({ reloadedFor: name }, "");
      location.reload();
    }
    throw unanswered("Cannot load the code of this view. Reload the page.");
  }
}

/** Loads the code of all views. A failure is reported when its view is opened. */
export const preload = () => Promise.allSettled(Object.values(VIEWS).map((each) => each.module()));
