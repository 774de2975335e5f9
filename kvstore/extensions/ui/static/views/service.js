// The service view: its instances, their history, and why each is or is not routable.

import { pages, path, request } from "../api.js";
import { h } from "../dom.js";
import { icon } from "../icons.js";
import { Past, event, unknownInstance } from "../past.js";
import { Rows } from "../rows.js";
import { badge, inWords, statusWord, tone } from "../status.js";
import { amend, amended, here, link } from "../where.js";
import { byName, clock, count, millis } from "../words.js";
import { change, reasonText, target } from "./changes.js";
import { instancePanel } from "./instance.js";
import { moment, remark, since } from "./parts.js";
import { missing, show } from "./states.js";
import { Strip } from "./strip.js";

const HISTORY_DELAY_MS = 1000; // minimum interval between history requests
const MAX_EVENTS = 2000; // maximum events on the timeline
const idOf = (event) => `${event.revision} ${event.instance.id}`;
const iso = (ms) => new Date(ms).toISOString();

const OVERRIDES = {
  DRAINING: ["Drain", "The instance finishes in-flight requests and receives no new ones."],
  OUT_OF_SERVICE: ["Take out of service", "The instance receives no requests until restored."],
};

export function service(page, parts) {
  const name = parts[1];
  const namespace = here().query.get("namespace") ?? "default";
  const basePath = path("services", name);
  const rows = new Rows();
  const strip = new Strip(page);
  const present = page.load(loadPresent, { topics: { services: name, namespace } });
  let history = null; // it is loaded after the instances, and again whenever they have changed

  /** Returns the instances. A service without any has no summary. */
  async function loadPresent(signal) {
    const data = { summary: null, instances: new Map(), revision: 0 };
    try {
      for await (const each of pages(basePath, { query: { namespace }, signal })) {
        for (const instance of each.instances) data.instances.set(instance.id, instance);
        data.summary = each.summary;
        data.revision ||= each.revision;
      }
    } catch (error) {
      if (error.code !== "not_found") throw error;
      data.instances.clear();
    }
    history?.invalidate();
    history ??= page.load(loadHistory, { pauseMs: HISTORY_DELAY_MS });
    return data;
  }

  /** Returns the `past`, its range, and the instances at its `beginning`. */
  async function loadHistory(signal) {
    const get = (query) =>
      request(`${basePath}/history`, { query: { namespace, ...query }, signal });
    const rangeMs = strip.rangeMs();
    const loaded = history.data;
    // Scanning hours of history is expensive, so extend the loaded history if possible.
    const past = loaded?.rangeMs === rangeMs && loaded.past.events.length < MAX_EVENTS &&
      Date.now() - loaded.past.from < 1.1 * rangeMs ? loaded.past : null;
    const from = past ? (past.events.at(-1)?.ms ?? past.from) - 1 : Date.now() - rangeMs;
    const response = await get({ since: iso(from), limit: MAX_EVENTS });
    const events = response.events.map(event);
    if (past && !response.more) {
      const known = new Set(past.events.map(idOf));
      const all = [...past.events, ...events.filter((each) => !known.has(idOf(each)))];
      return { ...loaded, past: new Past(past.from, loaded.beginning, all) };
    }
    // The timeline covers only the time for which all events are known.
    const first = response.more ? events[0].ms : Math.max(from, millis(response.kept_since) || 0);
    const { instances, unknown } = await get({ at: iso(first) });
    const beginning = [...instances, ...unknown.map(unknownInstance)];
    return { rangeMs, beginning, past: new Past(first, beginning, events) };
  }

  async function override(instance, status, reason) {
    const route = `${basePath}/${path("instances", instance.id, "status")}`;
    const body = { status, reason: reason || undefined, expected: instance.override ?? "" };
    const response = await request(route, { method: "POST", query: { namespace }, body });
    const { status: actual, routable } = response.instance;
    page.notify(status !== "UP" ? `${instance.id} is ${statusWord(actual)}`
      : routable ? `${instance.id} is back in service`
      : `${instance.id} is restored, but is still ${statusWord(actual)} and receives no requests`);
    present.refresh();
  }

  function setStatus(instance, status) {
    if (status === "UP") {
      page.notify(`Restoring ${instance.id}…`);
      override(instance, status)
        .catch((error) => page.notify(`${error.message} ${error.advice}`, true));
      return;
    }
    const [verb, text] = OVERRIDES[status];
    page.confirm({
      title: `${verb} ${instance.id}?`,
      text,
      fields: h("label", {}, "Reason (visible to other users)",
        h("input", { name: "reason", maxlength: 200, placeholder: "e.g. kernel upgrade" })),
      yes: verb,
      progress: "Applying…",
      action: ({ reason }) => override(instance, status, reason),
    });
  }

  function content({ summary, instances }) {
    const past = history.data?.past ?? null;
    if (!summary && past?.events.length === 0) {
      const message = `${name} has no current or recent instances.`;
      return [h("h1", {}, name), h("p", { class: "empty" }, message)];
    }
    const at = strip.moment();
    // The present must not stand in for a time whose history has not been loaded.
    if (at !== null && past === null) return missing(history);
    if (at !== null && at < past.from) return beforeHistory(past);
    if (past) strip.extend(past);
    const then = at === null ? null : past.at(at);
    const rowData = listed(instances, then);
    const chosen = here().query.get("instance");
    const routable = rowData.filter((each) => each.routable).length;
    return h("div", { class: "service", style: { "--at": strip.position(past) } },
      h("header", { class: "title" },
        h("h1", {}, name, namespace !== "default" && h("small", {}, namespace)),
        h("p", { class: routable ? "" : "critical" }, verdict(rowData, routable, then, at))),
      summary?.guard && selfPreservation(summary),
      h("section", { class: "past", "aria-label": "Timeline" },
        show(history, () => strip.draw(past, inWords(counted(rowData))))),
      h("div", { class: "halves" },
        h("section", { "aria-label": "Instances" },
          rowData.length === 0 && h("p", { class: "empty" }, "No instances."),
          rows.draw(rowData, innerWidth < 760 ? 62 : 44,
            (each) => row(each, past, chosen), { class: "instances" })),
        chosen
          ? instancePanel(page, {
            id: chosen, then, at, past, setStatus, instance: instances.get(chosen),
          })
          : changes(past, at)));
  }

  return {
    title: () => name,
    moved() {
      if (history && strip.rangeMs() !== history.data?.rangeMs) history.refresh();
    },
    pressed(event) {
      if (history?.data && event.key.startsWith("Arrow")) strip.pressed(history.data.past, event);
      if (event.key !== "Escape") return;
      const { query } = here();
      if (query.get("instance")) amend({ instance: "" });
      else if (query.get("at")) amend({ at: "" });
      else location.hash = link(["services"]);
    },
    draw: () => [
      h("nav", { class: "crumbs", "aria-label": "Back" },
        h("a", { href: link(["services"]) }, icon("back"), "Services")),
      show(present, content),
    ],
  };
}

/** Returns the current instances, or those in `then`, with unroutable ones first. */
function listed(instances, then) {
  const items = then
    ? [...then.values()].map((each) => ({
      ...each.instance, reason: each.reason, changed: each.event && each.ms,
    }))
    : [...instances.values()].map((each) => ({ ...each, changed: millis(each.changed_at) }));
  return items.sort((a, b) => a.routable - b.routable || byName(a.id, b.id));
}

function counted(rowData) {
  const counts = {};
  for (const each of rowData) counts[each.status] = (counts[each.status] ?? 0) + 1;
  return counts;
}

function verdict(rowData, routable, then, at) {
  const total = rowData.length;
  const unknown = rowData.filter((each) => each.isUnknown).length;
  const isNow = then === null;
  const [singular, plural] = isNow ? ["is", "are"] : ["was", "were"];
  const verb = routable === 1 ? singular : plural;
  const message = total === 0 ? `no instances ${plural} registered`
    : unknown === total ? `the state of ${count(total, "instance")} is unknown`
    : routable < total ? `${routable || "none"} of ${count(total, "instance")} ${verb} routable`
    : `${total === 1 ? "the only instance" : `all ${total} instances`} ${verb} routable`;
  if (isNow) return message[0].toUpperCase() + message.slice(1);
  const doubt = 0 < unknown && unknown < total
    ? `, and ${unknown} ${unknown === 1 ? "is" : "are"} unknown` : "";
  return `At ${clock(at)}, ${message}${doubt}`;
}

const beforeHistory = (past) =>
  remark("The timeline starts at ", moment(past.from), ", so this time cannot be shown. ",
    h("button", { class: "link", onclick: () => amend({ at: "" }) }, "Back to now"));

function selfPreservation({ guard }) {
  const held = `${guard.held} of ${count(guard.total, "instance")}`;
  return remark(`Self-preservation is active: ${held} missed their heartbeats together, `,
    "which suggests a network problem. They stay registered until ", moment(guard.until), ". ",
    "If they are really down, run: ",
    h("code", {}, `kvstore service self-preservation confirm ${guard.service}`));
}

function row(each, past, chosen) {
  const isChosen = chosen === each.id;
  return h("li", { key: each.id },
    h("a", {
      class: `row instance ${each.routable ? "" : "out"}`,
      href: amended({ instance: isChosen ? "" : each.id }),
      "aria-current": isChosen ? "true" : null,
    },
    h("span", { class: "name" }, h("b", {}, each.id), h("small", {}, target(each))),
    badge(each.status, each.stale && " (stale)"),
    statusBand(past, each.id),
    h("span", { class: "why", title: reasonText(each.reason) },
      each.routable && !each.stale ? few(each) : reasonText(each.reason)),
    h("span", { class: "since" }, each.changed ? since(each.changed) : "")));
}

const few = (each) => [each.version, each.zone].filter(Boolean).join(" · ");

/** Renders an instance's status history as a horizontal band. */
function statusBand(past, id) {
  const states = past?.timelines.get(id) ?? [];
  const share = (ms) => (100 * (ms - past.from)) / (past.until - past.from);
  return h("span", { class: "status-band", "aria-hidden": "true" }, states.map((each, at) => {
    const left = share(each.ms);
    const width = share(states[at + 1]?.ms ?? past.until) - left;
    return each.isGone ? null : h("i", {
      class: tone(each.status),
      style: { left: `${left.toFixed(2)}%`, width: `${Math.max(width, 0.4).toFixed(2)}%` },
    });
  }));
}

const MAX_LISTED = 60;

/** Renders the most recent events with their reasons. Each links to its point in time. */
function changes(past, at) {
  if (!past) return h("aside", { class: "panel" });
  const items = past.events.filter((each) => at === null || each.ms <= at).reverse();
  return h("aside", { class: "panel", "aria-label": "Changes" },
    h("h2", {}, at === null ? "Latest changes" : `Changes until ${clock(at)}`),
    items.length === 0 && h("p", { class: "empty" }, "No changes in this period."),
    h("ol", { class: "changes" }, items.slice(0, MAX_LISTED).map(change)),
    items.length > MAX_LISTED &&
      h("p", { class: "empty" }, `and ${items.length - MAX_LISTED} earlier`));
}
