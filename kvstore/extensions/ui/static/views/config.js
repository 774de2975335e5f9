// The config view: the versions that `kvstore config apply` has recorded, with their differences.

import { raw, request } from "../api.js";
import { h } from "../dom.js";
import { icon } from "../icons.js";
import { decode } from "../names.js";
import { amended, here, link } from "../where.js";
import { bytes, count, number } from "../words.js";
import { difference } from "./difference.js";
import { command, headline, moment, remark } from "./parts.js";
import { none, show } from "./states.js";

const POLL_MS = 3000;
const PAGE = 100;
const CHARS_MAX = 200_000; // a longer value is described instead of shown

export function config(page) {
  let report = start();

  function start() {
    const { query } = here();
    const load = query.get("prefix") ? historyLoader(query) : loadPrefixes;
    return page.load(load, { pollMs: POLL_MS });
  }

  return {
    title: () => "Config",
    moved() {
      report.close();
      report = start();
    },
    draw: () => show(report, (data) => h("div", { class: "config" },
      data.prefixes ? prefixList(data.prefixes, page) : history(data))),
  };
}

const loadPrefixes = (signal) => request("config/prefixes", { signal });

/** The link's `prefix` is percent-encoded, because a key need not be valid UTF-8. */
function historyLoader(query) {
  const path = query.get("prefix");
  const prefix = raw(path.replace(/[^\w%.~-]/gu, encodeURIComponent));
  const offset = Number(query.get("offset") ?? 0);
  let shown = null;
  return async (signal) => {
    const { versions } = await request("config/versions", { query: { prefix }, signal });
    const wanted = query.get("version") ?? versions[0]?.number;
    const version = versions.find((each) => String(each.number) === String(wanted));
    // The changes of a version never change, so they are requested once.
    if (version?.revision !== shown?.version.revision) {
      const page = { prefix, version: wanted, offset, limit: PAGE };
      shown = version && await request("config/changes", { query: page, signal });
    }
    return { name: decode(path), versions, wanted, offset, shown };
  };
}

function prefixList(prefixes, page) {
  if (prefixes.length === 0) {
    return [
      headline("neutral", none(page, "configurations")),
      h("p", {}, "Each apply records a version: ",
        command("kvstore config apply /shop/ -f shop.yaml", page)),
    ];
  }
  return [
    headline("well", `${count(prefixes.length, "prefix has", "prefixes have")} a history`),
    table("Prefix", prefixes.map(({ key, path, latest }) =>
      row(latest, key, link(["config"], { prefix: path })))),
  ];
}

function history({ name, versions, wanted, offset, shown }) {
  return [
    h("nav", { class: "crumbs", "aria-label": "Back" },
      h("a", { href: link(["config"]) }, icon("back"), "All prefixes")),
    h("header", { class: "title" }, h("h1", {}, h("bdi", {}, name))),
    versions.length === 0 && remark("This prefix has no history."),
    versions.length > 0 && table("Version", versions.map((each) =>
      row(each, `Version ${each.number}`, amended({ version: each.number, offset: null }),
        each.number === shown?.version.number))),
    versions.length > 0 && !shown && remark(`Version ${wanted} does not exist or was deleted.`),
    shown && changeList(shown, offset),
  ];
}

const table = (title, rows) =>
  h("div", { class: "sheet scroll versions" }, h("table", {},
    h("thead", {}, h("tr", {},
      [title, "Time", "Author", "Changes", "Message"].map((each) =>
        h("th", { scope: "col" }, each)))),
    h("tbody", {}, rows)));

const row = (version, label, href, isSelected = false) =>
  h("tr", { key: href, class: isSelected ? "selected" : null },
    h("th", { scope: "row" }, h("a", { href }, h("bdi", {}, label))),
    h("td", { class: "text" }, moment(version.time)),
    h("td", { class: "text" }, h("bdi", {}, version.author),
      !version.is_authenticated && [" ", h("span", { class: "tag" }, "not verified")]),
    h("td", { class: "text" }, summary(version)),
    h("td", { class: "text" }, h("bdi", {}, version.message.split("\n")[0])));

const summary = (version) =>
  ["added", "modified", "deleted"].filter((what) => version[what])
    .map((what) => `${number(version[what])} ${what}`).join(", ");

function changeList({ version, changes }, offset) {
  const total = version.added + version.modified + version.deleted;
  const to = (start, text) =>
    [" ", h("a", { href: amended({ version: version.number, offset: start || null }) }, text)];
  return h("section", { class: "sheet changed-keys" },
    h("h2", {}, `Version ${version.number}, revision ${version.revision}`),
    version.message && h("p", { class: "message" }, version.message),
    changes.map(change),
    total > changes.length && h("p", {},
      `Changes ${number(offset + 1)} to ${number(offset + changes.length)} of ${number(total)}.`,
      offset > 0 && to(Math.max(0, offset - PAGE), "Previous"),
      offset + PAGE < total && to(offset + PAGE, "Next")));
}

function change({ name, before, after }) {
  const kind = before === null ? "added" : after === null ? "deleted" : "modified";
  return h("div", { key: name },
    h("h3", {}, h("bdi", {}, name), " ", h("span", { class: "tag" }, kind)),
    h("pre", { class: "difference" }, compared(before, after)));
}

function compared(before, after) {
  if (isShown(before) && isShown(after)) return difference(textOf(before), textOf(after));
  const lines = (value, sign, name) => value && h("span", { class: name },
    textOf(value).split("\n").map((each) => `${sign} ${each}\n`).join(""));
  return [lines(before, "−", "before"), lines(after, "+", "after")];
}

const isShown = (value) => typeof value?.text === "string" && value.size <= CHARS_MAX;

/** Makes carriage returns visible, because a change may consist of nothing else. */
const textOf = (value) => (isShown(value)
  ? value.text.replaceAll("\r", "␍")
  : `(${bytes(value.size)} of ${value.text === null ? "binary data" : "text"})`);
