// Renders the states of resources, in the same way in every view.

import { h } from "../dom.js";
import { icon } from "../icons.js";
import { moment } from "./parts.js";

/** Renders a resource with `draw(data)`, or the reason why it has no data. */
export const show = (resource, draw) => (resource.data === null ? missing(resource)
  : draw(resource.data));

/** Renders a resource that is loading, denied or failed. */
export function missing({ state, error }) {
  if (!error) return h("p", { class: "loading", role: "status" }, "Loading…");
  const advice = state === "denied" ? error.advice : `${error.advice} The page keeps trying.`;
  return h("section", { class: `error-box ${state}`, role: "alert" }, icon("alarm"),
    h("div", {}, h("h2", {}, error.message), h("p", {}, advice)));
}

/** Renders the banner of a view that may be out of date. */
export const staleBanner = ({ reason, since }) =>
  h("p", { class: "stale-banner", role: "status" }, icon("cut"),
    h("span", {}, reason, since > 0 && [" Not updated since ", moment(since), "."]));

/** Describes an empty list, which may only look empty to a user with few permissions. */
export const none = (page, things) =>
  (page.overview?.is_restricted ? `No ${things} that you may read` : `No ${things} yet`);
