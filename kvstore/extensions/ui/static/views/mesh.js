// The mesh view: traffic between services, the applied policies, and proxy NACKs.

import { request } from "../api.js";
import { h } from "../dom.js";
import { graph } from "../graph.js";
import { icon } from "../icons.js";
import { amend, here, link } from "../where.js";
import { byName, count, percent, span } from "../words.js";
import { hasProblem, statusBadge, statusTable } from "./conditions.js";
import { headline, sortHeading } from "./parts.js";
import { missing, none, show } from "./states.js";

const POLL_MS = 2000; // the agents' reporting interval
const POLICIES_POLL_MS = 6000; // the status of a policy changes without a write
const MAX_GRAPH_NODES = 60; // with more services than this, only the table is displayed

export function mesh(page) {
  const poll = (what, pollMs) =>
    page.load((signal) => request(`mesh/${what}`, { signal }), { pollMs });
  // They are separate resources, because a user may be allowed to read only some of them.
  const traffic = poll("calls", POLL_MS);
  const proxies = poll("proxies", POLL_MS);
  const resources = poll("policies", POLICIES_POLL_MS);

  return {
    title: () => "Mesh",
    draw() {
      const all = [resources, traffic, proxies];
      const absent = all.filter((each) => each.data === null);
      const loading = absent.find((each) => each.state === "loading");
      if (loading || absent.length === all.length) return missing(loading ?? resources);
      const calls = traffic.data?.calls ?? [];
      const connected = proxies.data?.proxies ?? [];
      const { policies = [], invalid = [] } = resources.data ?? {};
      const isComplete = absent.length === 0;
      return h("div", { class: "mesh" },
        head(page, { calls, proxies: connected, policies, invalid, isComplete }),
        invalid.map(invalidPolicy),
        show(traffic, () => calls.length > 0 && [trafficGraph(calls), table(calls)]),
        show(proxies, () => null),
        h("h2", { class: "over" }, "Policies"),
        show(resources, () => (policies.length > 0 ? documents(policies, connected)
          : invalid.length === 0 && noPolicies(page))));
    },
  };
}

const short = (host) => host.replace(/\.default$/, "");
const worst = (each) => (each.failed >= 0.01 ? "critical" : each.failed > 0 ? "warning" : "");

function head(page, { calls, proxies, policies, invalid, isComplete }) {
  const unready = policies.filter(hasProblem);
  const failing = calls.filter((each) => each.failed >= 0.01);
  const rate = calls.reduce((sum, each) => sum + each.per_second, 0);
  const rejecting = proxies.filter((each) => each.refused?.length);
  const failingNames = [...new Set(failing.map((each) => short(each.callee)))].sort();
  const title =
    invalid.length ? `${count(invalid.length, "policy is", "policies are")} invalid`
    : failingNames.length > 2 ? `Requests to ${failingNames.length} services are failing`
    : failingNames.length ? `Requests to ${failingNames.join(" and ")} are failing`
    : rejecting.length ? `${count(rejecting.length, "proxy", "proxies")} rejected a policy`
    : unready.length ? `${count(unready.length, "Gateway API resource")} not ready`
    : !isComplete ? "A part of the mesh cannot be shown"
    : calls.length ? "Mesh traffic is healthy"
    : page.overview?.is_restricted ? none(page, "traffic")
    : "No traffic between sidecars";
  const state = invalid.length || failing.length ? "critical"
    : rejecting.length || unready.length || !isComplete ? "warning"
    : calls.length ? "well" : "neutral";
  return headline(state, title,
    calls.length > 0 && h("p", { class: "subtitle" }, `${perSecond(rate)} requests per second`));
}

const invalidPolicy = ({ kind, namespace, name, problem }) =>
  h("p", { class: "verdict out invalid", role: "alert" },
    h("b", {}, `${kind} ${namespace}/${name} is invalid: `), problem,
    h("small", {}, "Apply a corrected version, or delete it. Until then, requests may be denied."));

const noPolicies = (page) =>
  h("p", { class: "sheet empty" }, `${none(page, "policies")}. Apply one with `,
    h("code", {}, "kvstore mesh apply -f FILE"), ".");

const perSecond = (rate) => (rate < 10 ? rate.toFixed(1) : String(Math.round(rate)));

const rateOf = (rate, failed) =>
  `${perSecond(rate)}/s${failed ? `, ${percent(failed)} errors` : ""}`;

function trafficGraph(calls) {
  const pairs = new Map();
  for (const each of calls) {
    const key = `${each.caller} ${each.callee}`;
    const [from, to] = [short(each.caller), short(each.callee)];
    const pair = pairs.get(key) ?? { from, to, weight: 0, bad: 0 };
    pair.weight += each.per_second;
    pair.bad += each.per_second * each.failed;
    pairs.set(key, pair);
  }
  const edges = [...pairs.values()].map((pair) => {
    const failed = pair.weight ? pair.bad / pair.weight : 0;
    return { ...pair, failed, class: worst({ failed }),
      title: `${pair.from} → ${pair.to}: ${rateOf(pair.weight, failed)}` };
  });
  const inbound = new Map();
  for (const each of edges) {
    const totals = inbound.get(each.to) ?? { rate: 0, bad: 0 };
    inbound.set(each.to, { rate: totals.rate + each.weight, bad: totals.bad + each.bad });
  }
  if (new Set(edges.flatMap((each) => [each.from, each.to])).size > MAX_GRAPH_NODES) return null;
  const node = (name) => {
    const totals = inbound.get(name);
    const [service, namespace] = name.split(".");
    const failed = totals?.rate ? totals.bad / totals.rate : 0;
    return {
      href: link(["services", service], { namespace }),
      text: totals ? rateOf(totals.rate, failed) : "outbound only",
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
  const heading = (name, title) => sortHeading(name, title, sort);
  const time = (ms) => (ms === null ? "" : span(ms));
  return h("div", { class: "sheet scroll" }, h("table", {},
    h("thead", {}, h("tr", {},
      heading("name", "Source → destination"), heading("rate", "Requests/s"),
      heading("failed", "Errors"),
      h("th", { scope: "col" }, "p50"), heading("slow", "p99"),
      h("th", { scope: "col" }, "Ejected"))),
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
  const nacks = proxies.flatMap((each) =>
    (each.refused ?? []).map((refused) => ({ ...refused, proxy: each.id })));
  return h("ul", { class: "sheet documents" }, policies.map((each) => {
    const { name, namespace = "default" } = each.metadata;
    // Istio has a Gateway, too.
    const isKubernetes = each.kind === "Gateway" && each.apiVersion.includes(".k8s.io/");
    const id = `${isKubernetes ? "KubernetesGateway" : each.kind} ${namespace}/${name}`;
    const problems = nacks.filter((refused) => refused.document === id);
    return h("li", { key: id },
      h("details", { open: chosen === id, ontoggle: ({ target }) =>
        target.open !== (chosen === id) && amend({ policy: target.open ? id : "" }) },
      h("summary", {}, icon("next"), h("b", {}, name), h("span", { class: "tag" }, each.kind),
        namespace !== "default" && h("small", {}, namespace),
        h("span", { class: "about" }, about(each)),
        each.status && statusBadge(each.status),
        problems.length > 0 && h("span", { class: "warn" },
          `rejected by ${count(problems.length, "proxy", "proxies")}`)),
      problems.map((refused) =>
        h("p", { class: "verdict out" }, `${refused.proxy}: ${refused.text}`)),
      each.status && statusTable(each.status),
      h("pre", {}, JSON.stringify(each, null, 2))));
  }));
}

/** Returns a short description of what a resource applies to. */
function about({ spec = {} }) {
  const hosts = spec.hosts ?? (spec.host ? [spec.host] : []);
  return hosts.length ? `for ${hosts.join(", ")}` : spec.action ? spec.action.toLowerCase() : "";
}
