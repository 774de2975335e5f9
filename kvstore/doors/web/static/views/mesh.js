// Who calls whom, how much, how slow, what fails; the policies, and what proxies refuse of them.

import { ask } from "../api.js";
import { h } from "../dom.js";
import { graph } from "../graph.js";
import { icon } from "../icons.js";
import { amend, here, link } from "../where.js";
import { byName, count, percent, span } from "../words.js";
import { hasProblem, statusBadge, statusTable } from "./conditions.js";
import { loading, trouble } from "./parts.js";

const EVERY_MS = 2000; // agents tell their figures as often
const POLICIES_EVERY = 3; // rounds; their status changes without a write
const DRAWN = 60; // services in the picture; more are a list

export function mesh(page) {
  const stop = new AbortController();
  const found = { calls: null, policies: null, proxies: null };
  let problem = null;
  let timer = 0;
  let round = 0;

  async function load(what) {
    try {
      found[what] = (await ask(`mesh/${what}`, { signal: stop.signal }))[what];
      problem = null;
    } catch (error) {
      if (error.name === "AbortError") return;
      if (error.status === 404) found[what] ??= [];
      else problem = error;
    }
    page.draw();
  }

  async function goOn() {
    // Nobody counts calls for a page that nobody sees.
    if (!document.hidden) await Promise.all([load("calls"), load("proxies")]);
    round += 1;
    if (!document.hidden && round % POLICIES_EVERY === 0) await load("policies");
    if (!stop.signal.aborted) timer = setTimeout(goOn, EVERY_MS);
  }

  goOn();
  load("policies");
  page.follow({});

  return {
    title: () => "Mesh",
    close() {
      stop.abort();
      clearTimeout(timer);
    },
    told() {},
    draw() {
      const { calls, policies, proxies } = found;
      if (calls === null || policies === null) return problem ? trouble(problem) : loading();
      return h("div", { class: "mesh" },
        head(calls, proxies ?? [], policies.filter(hasProblem)),
        problem && trouble(problem),
        calls.length > 0 && [picture(calls), table(calls)],
        documents(policies, proxies ?? []));
    },
  };
}

const short = (host) => host.replace(/\.default$/, "");
const worst = (each) => (each.failed >= 0.01 ? "ill" : each.failed > 0 ? "so-so" : "");

function head(calls, proxies, unready) {
  const failing = calls.filter((each) => each.failed >= 0.01);
  const rate = calls.reduce((sum, each) => sum + each.per_second, 0);
  const refusing = proxies.filter((each) => each.refused?.length);
  const ill = [...new Set(failing.map((each) => short(each.callee)))].sort();
  const sentence = ill.length > 2 ? `Calls to ${ill.length} services fail`
    : ill.length ? `Calls to ${ill.join(" and ")} fail`
    : refusing.length ? `${count(refusing.length, "proxy", "proxies")} refused a policy`
    : unready.length ? `${count(unready.length, "Gateway API resource")} not ready`
    : calls.length ? "Calls between services are well"
    : "No calls between sidecars";
  const state = failing.length ? "ill" : refusing.length || unready.length ? "so-so" : "well";
  return h("section", { class: `headline ${state}` },
    h("span", { class: "sign" }, icon(state === "ill" ? "no" : state === "well" ? "ok" : "alarm")),
    h("h1", {}, sentence),
    calls.length > 0 && h("p", { class: "beside" }, `${perSecond(rate)} calls a second`));
}

const perSecond = (rate) => (rate < 10 ? rate.toFixed(1) : String(Math.round(rate)));

const rateOf = (rate, failed) =>
  `${perSecond(rate)}/s${failed ? `, ${percent(failed)} fail` : ""}`;

function picture(calls) {
  const ways = new Map();
  for (const each of calls) {
    const key = `${each.caller} ${each.callee}`;
    const [from, to] = [short(each.caller), short(each.callee)];
    const way = ways.get(key) ?? { from, to, weight: 0, bad: 0 };
    way.weight += each.per_second;
    way.bad += each.per_second * each.failed;
    ways.set(key, way);
  }
  const edges = [...ways.values()].map((way) => {
    const failed = way.weight ? way.bad / way.weight : 0;
    return { ...way, failed, class: worst({ failed }),
      title: `${way.from} → ${way.to}: ${rateOf(way.weight, failed)}` };
  });
  const arriving = new Map();
  for (const each of edges) {
    const told = arriving.get(each.to) ?? { rate: 0, bad: 0 };
    arriving.set(each.to, { rate: told.rate + each.weight, bad: told.bad + each.bad });
  }
  if (new Set(edges.flatMap((each) => [each.from, each.to])).size > DRAWN) return null;
  const node = (name) => {
    const told = arriving.get(name);
    const [service, namespace] = name.split(".");
    const failed = told?.rate ? told.bad / told.rate : 0;
    return {
      href: link(["services", service], { namespace }),
      text: told ? rateOf(told.rate, failed) : "calls others",
      class: worst({ failed }),
    };
  };
  return h("div", { class: "sheet scroll" }, graph(edges, node, Math.min(innerWidth, 1320) - 76));
}

const SORTS = {
  failed: (a, b) => b.failed - a.failed || b.per_second - a.per_second,
  rate: (a, b) => b.per_second - a.per_second,
  slow: (a, b) => (b["99_percent_within_ms"] ?? 0) - (a["99_percent_within_ms"] ?? 0),
  name: (a, b) => byName(a.caller, b.caller) || byName(a.callee, b.callee),
};

function table(calls) {
  const sort = here().query.get("sort") ?? "failed";
  const sorted = [...calls].sort(SORTS[sort] ?? SORTS.failed);
  const order = sort === "name" ? "ascending" : "descending";
  const heading = (name, title) =>
    h("th", { scope: "col", "aria-sort": sort === name ? order : null },
      h("button", { class: "link", onclick: () => amend({ sort: name }) }, title));
  const time = (ms) => (ms === null ? "" : span(ms));
  return h("div", { class: "sheet scroll" }, h("table", {},
    h("thead", {}, h("tr", {},
      heading("name", "Who calls whom"), heading("rate", "A second"), heading("failed", "Fail"),
      h("th", { scope: "col" }, "Half within"), heading("slow", "99% within"),
      h("th", { scope: "col" }, "Left out"))),
    h("tbody", {}, sorted.map((each) =>
      h("tr", { key: `${each.caller} ${each.callee}:${each.port} ${each.subset}`,
        class: worst(each) },
        h("th", { scope: "row" }, short(each.caller), h("i", {}, " → "), short(each.callee),
          each.subset && h("span", { class: "tag" }, each.subset)),
        h("td", {}, perSecond(each.per_second)),
        h("td", { class: "share" }, percent(each.failed)),
        h("td", {}, time(each.half_within_ms)),
        h("td", {}, time(each["99_percent_within_ms"])),
        h("td", {}, each.left_out ? count(each.left_out, "instance") : ""))))));
}

function documents(policies, proxies) {
  const chosen = here().query.get("policy");
  const refusals = proxies.flatMap((each) =>
    (each.refused ?? []).map((refused) => ({ ...refused, proxy: each.id })));
  return h("section", {},
    h("h2", { class: "over" }, "Policies"),
    policies.length === 0
      ? h("p", { class: "sheet empty" }, "None is in force. ",
          h("code", {}, "kvstore mesh apply -f FILE"), " brings some.")
      : h("ul", { class: "sheet documents" }, policies.map((each) => {
          const { name, namespace = "default" } = each.metadata;
          // Istio has a Gateway, too.
          const isKubernetes = each.kind === "Gateway" && each.apiVersion.includes(".k8s.io/");
          const id = `${isKubernetes ? "KubernetesGateway" : each.kind} ${namespace}/${name}`;
          const problems = refusals.filter((refused) => refused.document === id);
          return h("li", { key: id },
            h("details", { open: chosen === id, ontoggle: ({ target }) =>
              target.open !== (chosen === id) && amend({ policy: target.open ? id : "" }) },
            h("summary", {}, icon("next"), h("b", {}, name), h("span", { class: "tag" }, each.kind),
              namespace !== "default" && h("small", {}, namespace),
              h("span", { class: "about" }, about(each)),
              each.status && statusBadge(each.status),
              problems.length > 0 && h("span", { class: "warn" },
                `refused by ${count(problems.length, "proxy", "proxies")}`)),
            problems.map((refused) =>
              h("p", { class: "verdict out" }, `${refused.proxy}: ${refused.text}`)),
            each.status && statusTable(each.status),
            h("pre", {}, JSON.stringify(each, null, 2))));
        })));
}

/** What a document is about, in a few words. */
function about({ spec = {} }) {
  const hosts = spec.hosts ?? (spec.host ? [spec.host] : []);
  return hosts.length ? `for ${hosts.join(", ")}` : spec.action ? spec.action.toLowerCase() : "";
}
