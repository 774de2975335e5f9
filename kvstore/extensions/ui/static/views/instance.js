// The instance panel: routability, health check results and operator actions.

import { h } from "../dom.js";
import { icon } from "../icons.js";
import { badge } from "../status.js";
import { amend } from "../where.js";
import { clock, local, millis } from "../words.js";
import { change, reasonText, target } from "./changes.js";
import { moment } from "./parts.js";

const RULES = {
  registered: "Registered",
  lease: "Lease",
  heartbeat: "Heartbeat",
  override: "Override",
  reported: "Reported",
  check: "Checks",
  guard: "Self-preservation",
  selection: "Selection",
};

/** `then` holds the instance states at time `at` when the user is viewing the past. */
export function instancePanel(page, { id, instance, then, at, past, setStatus }) {
  const state = then?.get(id);
  const details = then ? state?.instance : instance;
  const events = past?.events.filter((each) => each.instance.id === id).reverse() ?? [];
  return h("aside", { key: id, class: "panel chosen", "aria-label": `Instance ${id}` },
    h("header", {},
      h("h2", {}, id),
      details && badge(details.status, details.override && " (override)"),
      h("button", { class: "quiet close", title: "Close", "aria-label": "Close",
        onclick: () => amend({ instance: "" }) }, icon("no"))),
    !details && h("p", { class: "verdict out" },
      then ? `Not registered at ${clock(at)}.` : "Not registered."),
    details && (then ? pastVerdict(state, at) : [
      h("p", { class: `verdict ${details.why.routable ? "in" : "out"}` }, verdictText(details.why),
        h("small", {}, lastChange(details))),
      page.overview?.may_write && actions(instance, setStatus),
      h("ul", { class: "rules" }, details.why.findings.map(finding)),
    ]),
    details && !details.isUnknown && [checks(details), facts(details)],
    events.length > 0 && [
      h("h3", {}, "Changes"),
      h("ol", { class: "changes" }, events.slice(0, 30).map(change)),
    ]);
}

/** Returns the server's verdict without the instance name, which is already in the header. */
const verdictText = ({ verdict }) =>
  local(verdict).replace(/^\S+ receives/, "Receives");

const lastChange = ({ reason, changed_at: time }) =>
  `Last change at ${clock(millis(time))}: ${reasonText(reason) || "registered"}`;

function pastVerdict(state, at) {
  const { routable, reason, isUnknown } = state.instance;
  const verdict = isUnknown ? "Unknown" : routable ? "Routable" : "Not routable";
  const why = state.reason?.text || reason?.text;
  return h("p", { class: `verdict ${routable ? "in" : "out"}` },
    `${verdict} at ${clock(at)}`, why && `: ${why}`,
    state.event && ` (since ${clock(state.ms)})`);
}

function finding({ rule, passes, text }) {
  return h("li", { class: passes ? "" : "fails" }, icon(passes ? "ok" : "no"),
    h("span", { class: "sr" }, passes ? "passes: " : "fails: "),
    h("b", {}, RULES[rule] ?? rule), h("span", {}, local(text)));
}

function actions(instance, setStatus) {
  const isOut = instance.override !== null;
  return h("div", { class: "actions" },
    isOut && h("button", { class: "main", onclick: () => setStatus(instance, "UP") }, "Restore"),
    instance.override !== "DRAINING" &&
      h("button", { onclick: () => setStatus(instance, "DRAINING") }, "Drain"),
    instance.override !== "OUT_OF_SERVICE" &&
      h("button", { onclick: () => setStatus(instance, "OUT_OF_SERVICE") }, "Out of service"));
}

function checks(details) {
  const results = Object.values(details.check?.results ?? {});
  if (results.length === 0) return null;
  return [
    h("h3", {}, "Checks"),
    results.map((each) =>
      h("section", { class: "check", key: each.name },
        h("header", {}, h("b", {}, each.name || "check"), badge(each.status),
          each.checked_at && moment(each.checked_at)),
        each.output && h("pre", { tabindex: "0", "aria-label": "Check output" }, each.output))),
  ];
}

function facts(details) {
  const fields = [
    ["Address", target(details)],
    ...Object.entries(details.ports).slice(1).map(([name, port]) => [`Port ${name}`, port]),
    ["Version", details.version],
    ["Zone", [details.region, details.zone].filter(Boolean).join(" / ")],
    ["Weight", details.weight === 1 ? "" : details.weight],
    ["Tags", details.tags.join(", ")],
    ["Registered", moment(details.registered_at)],
    ["Heartbeats", details.lease ? `at least every ${details.ttl_s} s` : "not required"],
    ...Object.entries(details.metadata),
  ];
  return h("dl", { class: "facts" }, fields.filter(([, value]) => value).map(([name, value]) =>
    h("div", { key: name }, h("dt", {}, name), h("dd", {}, value))));
}
