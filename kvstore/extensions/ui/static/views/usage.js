// The usage view: what each namespace, user, role and prefix uses, compared with its limits.

import { request } from "../api.js";
import { h } from "../dom.js";
import { amend, here } from "../where.js";
import { bytes, count, number, percent } from "../words.js";
import { headline, remark, search, sortHeading } from "./parts.js";
import { show } from "./states.js";

const POLL_MS = 10_000;
const POLL_FACTOR = 25; // a report may count every key, so a slow one is requested less often
const ROWS_MAX = 100;
const NEARLY_FULL = 0.8;
const COLUMNS = {
  bytes: "Size", keys: "Keys", instances: "Instances",
  leases: "Leases", watches: "Watches", rate: "Requests/s",
};

export function usage(page) {
  const report = page.load((signal) => request("usage", { signal }),
    { pollMs: (tookMs) => Math.max(POLL_MS, POLL_FACTOR * tookMs) });

  return { title: () => "Usage", draw: () => show(report, content) };
}

function content(data) {
  const filter = here().query.get("filter") ?? "";
  const words = filter.toLowerCase().split(/\s+/);
  const matches = data.usage.filter((row) =>
    words.every((word) => `${row.kind} ${nameOf(row)}`.toLowerCase().includes(word)));
  const missing = data.missing_members.join(", ");
  return h("div", { class: "usage" },
    head(data.usage),
    missing && remark(`The watches and requests of ${missing} are missing.`),
    h("div", { class: "tools" },
      search("Filter", filter, "Type to filter: name, kind", (text) => amend({ filter: text })),
      h("span", { class: "match-count", role: "status" },
        `${Math.min(matches.length, ROWS_MAX)} of ${number(data.usage.length)}`)),
    table(matches));
}

const nameOf = (row) => row.name || "(no user)";
const stateOf = (part) => (part >= 1 ? "critical" : part >= NEARLY_FULL ? "warning" : "well");
const fullest = (row) => Math.max(-1, ...Object.keys(row.limits).map((name) => share(row, name)));

/** Returns the used part of a limit. Watches and requests are limited on each member. */
const share = (row, name) =>
  (row.on_one_member[name] ?? row.used[name]) / Math.max(row.limits[name], 1);

function head(rows) {
  const state = stateOf(Math.max(...rows.map(fullest)));
  if (state === "well") return headline(state, "No quota is near its limit");
  const worst = rows.filter((row) => stateOf(fullest(row)) === state);
  return headline(state,
    `${count(worst.length, "quota is", "quotas are")} ${state === "warning" ? "nearly " : ""}full`);
}

function table(rows) {
  const sort = here().query.get("sort") ?? "limit";
  const rank = sort in COLUMNS ? (row) => row.used[sort] ?? -1 : fullest;
  rows.sort((a, b) => rank(b) - rank(a));
  return h("div", { class: "sheet scroll" }, h("table", {},
    h("thead", {}, h("tr", {},
      h("th", { scope: "col" }, "Name"),
      Object.entries({ limit: "Quota used", ...COLUMNS }).map(([name, title]) =>
        sortHeading(name, title, sort)))),
    h("tbody", {}, rows.slice(0, ROWS_MAX).map((row) =>
      h("tr", { key: `${row.kind} ${row.name}`, class: stateOf(fullest(row)) },
        h("th", { scope: "row" }, h("bdi", {}, nameOf(row)), h("span", { class: "tag" }, row.kind),
          row.is_counting && h("small", {}, "still counting")),
        h("td", { class: "share" }, fullest(row) >= 0 && percent(fullest(row))),
        Object.keys(COLUMNS).map((name) => cell(row, name)))))));
}

function cell(row, name) {
  if (!(name in row.used)) return h("td", {});
  const format = name === "bytes" ? bytes : (value) => number(Math.round(value));
  const limit = row.limits[name];
  const scope = name in row.on_one_member ? " per member" : "";
  return h("td", { class: share(row, name) >= NEARLY_FULL ? "share" : null },
    format(row.used[name]),
    limit !== undefined && h("small", {}, `limit ${format(limit)}${scope}`),
    name === "leases" && row.unused_leases > 0 &&
      h("small", {}, `${number(row.unused_leases)} without keys`));
}
