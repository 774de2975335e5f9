// The status of a Gateway API resource: a badge for its row, and a table of its conditions.

import { h } from "../dom.js";
import { count } from "../words.js";

const NEGATIVE = ["Conflicted", "InsecureFrontendValidationMode"]; // "False" is their normal state

function nameOf({ kind, namespace, name, sectionName, port }) {
  const target = `${kind} ${namespace ? `${namespace}/` : ""}${name}`;
  return [target, sectionName, port && `port ${port}`].filter(Boolean).join(", ");
}

/** Returns the parts of a status that have conditions. The resource's own part has no name. */
const sections = (status) => [
  ...(status.conditions ? [{ name: "", conditions: status.conditions }] : []),
  ...(status.listeners ?? []).map((each) => ({ ...each, name: `Listener ${each.name}` })),
  ...(status.parents ?? []).map((each) => ({ ...each, name: nameOf(each.parentRef) })),
  ...(status.ancestors ?? []).map((each) => ({ ...each, name: nameOf(each.ancestorRef) })),
];

const isNormal = ({ type, status }) => status === (NEGATIVE.includes(type) ? "False" : "True");

const tone = (condition) =>
  isNormal(condition) ? "s-UP"
  : condition.reason === "Pending" || condition.reason === "ConfigurationChanged" ? "s-DEGRADED"
  : "s-DOWN";

/** The conditions that report a problem, the most specific first, as `mesh get` orders them. */
function problems(status) {
  const rank = ({ reason, section }) =>
    4 * (reason === "Pending") + 2 * !section + (reason === "Invalid");
  return sections(status)
    .flatMap(({ name, conditions }) => conditions.map((each) => ({ ...each, section: name })))
    .filter((each) => each.status !== "True" && !NEGATIVE.includes(each.type))
    .sort((a, b) => rank(a) - rank(b));
}

/** Whether a resource has a status that reports a problem. */
export const hasProblem = ({ status }) =>
  Boolean(status) && (problems(status).length > 0 || sections(status).length === 0);

export function statusBadge(status) {
  if (sections(status).length === 0) return h("span", { class: "badge s-DOWN" }, "no parents");
  const [first] = problems(status);
  const routes = status.listeners?.reduce((sum, each) => sum + each.attachedRoutes, 0);
  return h("span", { class: `badge ${first ? tone(first) : "s-UP"}` },
    first ? `${first.type}=${first.status} (${first.reason})`
      : status.listeners ? "Programmed" : "Accepted",
    status.listeners && `, ${count(routes, "route")}`);
}

export function statusTable(status) {
  const addresses = (status.addresses ?? []).map((each) => each.value).join(", ");
  const title = ({ name, attachedRoutes }) =>
    attachedRoutes === undefined ? name || (addresses && `Addresses: ${addresses}`)
      : `${name}, ${count(attachedRoutes, "route")}`;
  return h("div", { class: "conditions" }, sections(status).map((section) => [
    title(section) && h("h3", {}, title(section)),
    h("dl", {}, section.conditions.map((each) => [
      h("dt", {}, h("span", { class: `badge ${tone(each)}` }, `${each.type}=${each.status}`)),
      h("dd", {},
        [each.reason !== each.type && each.reason, each.message].filter(Boolean).join(": ")),
    ])),
  ]));
}
