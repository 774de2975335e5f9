// The service list, least healthy first.

import { pages } from "../api.js";
import { h } from "../dom.js";
import { Rows } from "../rows.js";
import { bar, inWords, routable } from "../status.js";
import { amend, amended, here, link } from "../where.js";
import { byName, count, number } from "../words.js";
import { headline, search } from "./parts.js";
import { none, show } from "./states.js";

const FIRST_PAGE = 100; // enough to fill the largest screen; the rest is loaded afterwards
const ORDER = { failing: 0, impaired: 1, well: 2 };
const idOf = (each) => `${each.namespace}/${each.service}`;

export function services(page) {
  const rows = new Rows();
  const list = page.load(load, { topics: { services: "*" }, apply });

  return {
    title: () => "Services",
    draw: () => show(list, (data) => (data.total === 0 ? welcome(page) : table(data, rows))),
  };
}

async function load(signal, preview) {
  const byId = new Map();
  let revision = 0; // that of the first page, so that the stream has all later changes
  for await (const each of pages("services", { firstLimit: FIRST_PAGE, signal })) {
    for (const service of each.services) byId.set(idOf(service), service);
    revision ||= each.revision;
    if (each.next) preview({ byId, total: each.total, isComplete: false, sorted: null });
  }
  return { byId, total: byId.size, isComplete: true, sorted: null, revision };
}

function apply(data, { services: changed, gone }) {
  for (const each of changed) data.byId.set(idOf(each), each);
  for (const each of gone) data.byId.delete(idOf(each));
  data.total = data.byId.size;
  data.sorted = null;
}

function table(data, rows) {
  data.sorted ??= [...data.byId.values()].sort(
    (a, b) => ORDER[a.health] - ORDER[b.health] ||
      byName(a.service, b.service) || byName(a.namespace, b.namespace),
  );
  const { sorted: all, total, isComplete } = data;
  const { query } = here();
  const filter = query.get("filter") ?? "";
  const health = query.get("health") ?? "";
  const words = filter.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = all.filter(
    (each) => (!health || each.health === health) && words.every((word) => has(each, word)),
  );
  const many = new Set(all.map((each) => each.namespace)).size > 1;
  const height = innerWidth < 760 ? 62 : 42;
  return h("div", { class: "services" },
    head(all, total, isComplete),
    h("div", { class: "tools" },
      search("Filter", filter, "Type to filter: name, tag, version, zone, status",
        (text) => amend({ filter: text })),
      h("span", { class: "match-count", role: "status" },
        words.length || health ? `${number(matches.length)} of ${number(total)}` : "")),
    h("div", { class: "row heading", "aria-hidden": "true" },
      h("span", {}, "Service"), h("span", {}, "Health"), h("span", {}, "Routable"),
      h("span", {}, "Versions"), h("span", {}, "Zones")),
    matches.length
      ? rows.draw(matches, height, (each) => row(each, many), { "aria-label": "Services" })
      : h("p", { class: "empty" }, "No matching services. ",
          h("button", { class: "link", onclick: () => amend({ filter: "", health: "" }) },
            "Show all")));
}

const searchIndex = new WeakMap();

/** Returns whether the word occurs in any displayed field of the service. */
function has(each, word) {
  let text = searchIndex.get(each);
  if (text === undefined) {
    text = [each.service, each.namespace, ...each.tags, ...Object.keys(each.versions),
      ...Object.keys(each.zones), inWords(each.counts), ...Object.keys(each.counts), each.health,
      each.health === "well" ? "healthy" : "",
    ].join("\n").toLowerCase();
    searchIndex.set(each, text);
  }
  return text.includes(word);
}

function head(all, total, isComplete) {
  // Unhealthy services sort first, so all have been loaded once a healthy one appears.
  const failing = all.filter((each) => each.health === "failing").length;
  const impaired = all.filter((each) => each.health === "impaired").length;
  const others = total - failing - impaired;
  const health = here().query.get("health") ?? "";
  const part = (name, amount, text) =>
    amount > 0 &&
    h("a", { class: `part ${name}`, href: amended({ health: health === name ? "" : name }),
      "aria-current": health === name ? "true" : null }, h("b", {}, number(amount)), ` ${text}`);
  const heading = failing
    ? `${nameServices(all, failing)} ${failing === 1 ? "has" : "have"} no routable instances`
    : impaired ? `${nameServices(all, impaired)} ${impaired === 1 ? "is" : "are"} impaired`
    : total === 1 ? "The service is healthy" : `All ${number(total)} services are healthy`;
  return headline(failing ? "critical" : impaired ? "warning" : "well", heading,
    h("div", { class: "parts" },
      part("failing", failing, "failing"),
      part("impaired", impaired, "impaired"),
      (failing || impaired) && isComplete ? part("well", others, "healthy") : null));
}

/** Names up to two services, and otherwise gives their number. */
const nameServices = (sorted, amount) =>
  amount > 2 ? count(amount, "service")
    : sorted.slice(0, amount).map((each) => each.service).join(" and ");

function row(each, many) {
  const href = link(["services", each.service],
    { namespace: each.namespace === "default" ? "" : each.namespace });
  return h("li", { key: idOf(each) },
    h("a", { class: `row ${each.health}`, href: href },
      h("span", { class: "name" }, h("b", {}, each.service),
        many && each.namespace !== "default" && h("small", {}, each.namespace),
        each.guard && h("small", { class: "warn" }, "self-preservation")),
      bar(each.counts),
      h("span", { class: "amount" }, routable(each)),
      h("span", { class: "few versions" }, topNames(each.versions)),
      h("span", { class: "few zones" }, topNames(each.zones))));
}

/** Renders the three most common names and the number of others. */
function topNames(counts) {
  const names = Object.keys(counts).sort((a, b) => counts[b] - counts[a]);
  return [
    names.slice(0, 3).sort(byName).map((name) =>
      h("span", { class: "tag", title: `${name}: ${count(counts[name], "instance")}` }, name)),
    names.length > 3 && h("span", { class: "more" }, `+${names.length - 3}`),
  ];
}

function welcome(page) {
  if (page.overview?.is_restricted) return headline("neutral", none(page, "services"));
  return h("section", { class: "welcome" },
    h("h1", {}, "No services yet"),
    h("p", {}, "Services appear here as soon as they are registered:"),
    h("pre", {}, "kvstore service register payment --port 8080 --heartbeat"),
    h("p", {}, "or with curl:"),
    h("pre", {}, `curl --json '{"address": "127.0.0.1:8080"}' \\\n  ${
      new URL("api/v1/services/payment/instances", document.baseURI)}`));
}
