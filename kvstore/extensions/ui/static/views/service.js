// The service view: its instances, their history, and why each is or is not routable.

import { request, path } from "../api.js";
import { h } from "../dom.js";
import { icon } from "../icons.js";
import { Past, event } from "../past.js";
import { Rows } from "../rows.js";
import { badge, inWords, statusWord, tone } from "../status.js";
import { amend, amended, here, link } from "../where.js";
import { byName, clock, count, millis } from "../words.js";
import { change, target } from "./changes.js";
import { instancePanel } from "./instance.js";
import { loading, moment, remark, since, errorBox } from "./parts.js";
import { Strip } from "./strip.js";

const BACKOFF_FACTOR = 5; // delay between reloads, as a multiple of the last one's duration
const HISTORY_DELAY_MS = 1000; // minimum interval between history requests
const MAX_EVENTS = 2000; // maximum events on the timeline
const idOf = (event) => `${event.revision} ${event.instance.id}`;
const iso = (ms) => new Date(ms).toISOString();

const sleep = (ms) => ms > 0 && new Promise((done) => setTimeout(done, ms));

export function service(page, parts) {
  const name = parts[1];
  const namespace = here().query.get("namespace") ?? "default";
  const basePath = path("services", name);
  const stop = new AbortController();
  const rows = new Rows();
  const strip = new Strip(page);
  let summary = null;
  let instances = new Map();
  let past = null;
  let beginning = []; // the instances at the start of the timeline
  let pastProblem = null;
  let problem = null;
  let nextLoadMs = 0; // the earliest time of the next reload
  let isLoading = false;
  let isOutdated = false;
  let pastTimer = 0;
  let pendingLoad = null; // the promise of the current load

  const get = (tail, query) =>
    request(basePath + tail, { query: { namespace, ...query }, signal: stop.signal });

  const follow = (revision) => page.follow({ services: name, namespace }, revision);

  async function load() {
    isOutdated = true;
    if (isLoading) return pendingLoad;
    isLoading = true;
    while (isOutdated) {
      // Throttle reloads, because a service with thousands of instances changes constantly.
      await sleep(nextLoadMs - performance.now());
      const startMs = performance.now();
      isOutdated = false;
      try {
        const items = new Map();
        let after = "";
        do {
          const response = await get("", { after });
          for (const each of response.instances) items.set(each.id, each);
          summary = response.summary;
          follow(response.revision);
          after = response.next;
        } while (after);
        instances = items;
        problem = null;
      } catch (error) {
        if (error.name === "AbortError") return;
        if (error.status === 404) {
          [summary, instances] = [null, new Map()];
          follow();
        }
        problem = error;
      }
      nextLoadMs = performance.now() + BACKOFF_FACTOR * (performance.now() - startMs);
      page.draw();
    }
    isLoading = false;
  }

  async function loadPast() {
    const rangeMs = strip.rangeMs();
    // Scanning hours of history is expensive, so extend the loaded history if possible.
    const loaded = strip.loadedMs === rangeMs && past && past.events.length < MAX_EVENTS &&
      Date.now() - past.from < 1.1 * rangeMs ? past : null;
    strip.loadedMs = rangeMs;
    const from = loaded ? (loaded.events.at(-1)?.ms ?? loaded.from) - 1 : Date.now() - rangeMs;
    try {
      const response = await get("/history", { since: iso(from), limit: MAX_EVENTS });
      const events = response.events.map(event);
      if (loaded && !response.more) {
        const before = new Set(loaded.events.map(idOf));
        const more = events.filter((each) => !before.has(idOf(each)));
        past = new Past(loaded.from, beginning, [...loaded.events, ...more]);
      } else {
        // If the response was truncated, start the timeline at its first event.
        const first = response.more ? events[0].ms : from;
        beginning = await stateAt(first, millis(response.kept_since));
        past = new Past(first, beginning, events);
      }
      pastProblem = null;
    } catch (error) {
      if (error.name === "AbortError") return;
      pastProblem = error;
    }
    page.draw();
  }

  /** Returns the instances at `ms`. Before the retained history, returns those unchanged since. */
  async function stateAt(ms, oldestMs) {
    if (ms >= oldestMs) return (await get("/history", { at: iso(ms) })).instances;
    await pendingLoad;
    return [...instances.values()].filter((each) => millis(each.changed_at) < ms);
  }

  function changed() {
    pendingLoad = load();
    pastTimer ||= setTimeout(() => {
      pastTimer = 0;
      loadPast();
    }, past ? HISTORY_DELAY_MS : 0);
  }

  async function setStatus(instance, status) {
    const words = {
      DRAINING: ["Drain", "The instance finishes in-flight requests and receives no new ones."],
      OUT_OF_SERVICE: ["Take out of service", "The instance receives no requests until restored."],
    }[status];
    let reason;
    if (words) {
      const form = await page.confirm({
        title: `${words[0]} ${instance.id}?`,
        text: words[1],
        fields: h("label", {}, "Reason (visible to other users)",
          h("input", { name: "reason", maxlength: 200, placeholder: "e.g. kernel upgrade" })),
        yes: words[0],
      });
      if (!form) return;
      reason = form.reason;
    }
    try {
      await request(`${basePath}/${path("instances", instance.id, "status")}`, {
        method: "POST", query: { namespace },
        body: { status, reason: reason || undefined, expected: instance.override ?? "" },
      });
      page.notify(`${instance.id} is ${words ? statusWord(status) : "back in service"}`);
    } catch (error) {
      page.notify(`${error.message} ${error.advice}`, true);
    }
    changed();
  }

  changed();

  return {
    title: () => name,
    close() {
      stop.abort();
      clearTimeout(pastTimer);
    },
    reload() {
      strip.loadedMs = 0;
      changed();
    },
    onEvent: (kind) => kind === "services" && changed(),
    moved() {
      if (past && strip.rangeMs() !== strip.loadedMs) loadPast();
    },
    pressed(event) {
      if (event.key !== "Escape") return;
      const { query } = here();
      if (query.get("instance")) amend({ instance: "" });
      else if (query.get("at")) amend({ at: "" });
      else location.hash = link(["services"]);
    },
    draw() {
      const { query } = here();
      const gone = problem?.status === 404 && past?.events.length > 0;
      if (problem?.status === 404 && (past || pastProblem) && !gone) {
        const message = `${name} has no current or recent instances.`;
        return [crumbs(), h("h1", {}, name), h("p", { class: "empty" }, message)];
      }
      if (problem && problem.status !== 404 && !summary) return [crumbs(), errorBox(problem)];
      if (!summary && !gone) return [crumbs(), loading()];
      if (past) strip.extend(past);
      const at = strip.moment();
      const then = at === null || past === null ? null : past.at(at);
      const rowData = listed(instances, then);
      const chosen = query.get("instance");
      const routable = rowData.filter((each) => each.routable).length;
      return h("div", { class: "service", style: { "--at": strip.position(past) } },
        crumbs(),
        h("header", { class: "title" },
          h("h1", {}, name, namespace !== "default" && h("small", {}, namespace)),
          h("p", { class: routable ? "" : "critical" },
            verdict(rowData.length, routable, then, at))),
        summary?.guard && selfPreservation(summary),
        strip.draw(past, pastProblem, rowData.length ? inWords(counted(rowData)) : "no instances"),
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

      function crumbs() {
        return h("nav", { class: "crumbs", "aria-label": "Back" },
          h("a", { href: link(["services"]) }, icon("back"), "Services"));
      }
    },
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

function verdict(total, routable, then, at) {
  const isNow = then === null;
  const [singular, plural] = isNow ? ["is", "are"] : ["was", "were"];
  const verb = routable === 1 ? singular : plural;
  const message = total === 0 ? `no instances ${plural} registered`
    : routable < total ? `${routable || "none"} of ${count(total, "instance")} ${verb} routable`
    : `${total === 1 ? "the only instance" : `all ${total} instances`} ${verb} routable`;
  return isNow ? message[0].toUpperCase() + message.slice(1) : `At ${clock(at)}, ${message}`;
}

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
    h("span", { class: "why", title: each.reason?.text },
      each.routable && !each.stale ? few(each) : each.reason?.text),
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
