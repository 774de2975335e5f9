// The API gateway view: clients, their API keys and usage, and the usage plans.

import { request } from "../api.js";
import { h } from "../dom.js";
import { clock, count, millis, number, percent } from "../words.js";
import { curve, headline, remark, since } from "./parts.js";
import { show } from "./states.js";

const POLL_MS = 10_000;
const COLUMNS = ["Client", "Plan", "Requests", "Daily usage", "Denied", "API keys"];

export function gateway(page) {
  const report = page.load(load, { pollMs: POLL_MS });

  return {
    title: () => "Gateway",
    draw: () => show(report, (data) => h("div", { class: "gateway" },
      head(data),
      data.isTruncated && remark("The usage is too large to load, so earlier days are missing."),
      clients(data),
      plans(data))),
  };
}

async function load(signal) {
  const [keys, plans, usage] = await Promise.all(
    ["keys", "plans", "usage"].map((name) => request(`gateway/${name}`, { signal })));
  return { clients: keys.keys, plans: plans.plans, usage: usage.usage, isTruncated: usage.more };
}

/** Returns one client's daily usage, oldest first. */
const daysOf = (usage, client) =>
  usage.filter((each) => each.client === client).sort((a, b) => (a.day < b.day ? -1 : 1));

const sum = (days, field) => days.reduce((total, each) => total + each[field], 0);

function head({ clients, usage }) {
  const day = new Date().toISOString().slice(0, 10); // quotas also use UTC
  const today = usage.filter((each) => each.day === day);
  const refused = today.filter((each) => each.refused > 0).sort((a, b) => b.refused - a.refused);
  const heading = clients.length === 0 ? "No API keys yet"
    : refused.length === 1 ? `${refused[0].client} has exceeded its plan`
    : refused.length ? `${count(refused.length, "client")} have exceeded their plans`
    : `${count(clients.length, "client")}, all within their plans`;
  return headline(refused.length ? "warning" : "well", heading,
    today.length > 0 &&
      h("p", { class: "subtitle" }, `${number(sum(today, "passed"))} requests today, ${
        number(sum(today, "refused"))} denied`));
}

function clients({ clients, usage }) {
  if (clients.length === 0) {
    return h("p", { class: "sheet empty" }, "Create a plan and an API key: ",
      h("code", {}, "kvstore gateway plan set gold --per-minute 1000"), " and ",
      h("code", {}, "kvstore gateway key create alice --plan gold"));
  }
  return h("div", { class: "sheet scroll" }, h("table", {},
    h("thead", {}, h("tr", {}, COLUMNS.map((each) => h("th", { scope: "col", key: each }, each)))),
    h("tbody", {}, clients.map((each) => {
      const days = daysOf(usage, each.client);
      const [passed, refused] = [sum(days, "passed"), sum(days, "refused")];
      return h("tr", { key: each.client, class: refused ? "warning" : "" },
        h("th", { scope: "row" }, each.client),
        h("td", { class: "text" }, h("span", { class: "tag" }, each.plan)),
        h("td", {}, number(passed)),
        h("td", { class: "text" },
          curve(days.map((day) => day.passed), `${number(passed)} requests`)),
        h("td", { class: "share" },
          refused ? `${number(refused)} (${percent(refused / (passed + refused))})` : ""),
        h("td", { class: "text" }, each.keys.map((key) =>
          h("span", { class: "key", key: key.created }, since(key.created), " old",
            key.until && `, expires ${clock(millis(key.until))}`))));
    }))));
}

function plans({ plans, clients }) {
  const limits = (plan) =>
    ["second", "minute", "hour", "day", "month"]
      .filter((unit) => plan[`per_${unit}`] > 0)
      .map((unit) => `${number(plan[`per_${unit}`])} per ${unit}`)
      .join(", ") || "unlimited";
  return plans.length > 0 && h("section", {},
    h("h2", { class: "over" }, "Plans"),
    h("ul", { class: "cards" }, plans.map((plan) =>
      h("li", { class: "panel", key: plan.name },
        h("h3", {}, plan.name),
        h("p", {}, [limits(plan), ...Object.entries(plan.quotas ?? {})
          .map(([service, quota]) => `${service}: ${limits(quota)}`)].join("; ")),
        h("small", {}, plan.services.length ? plan.services.join(", ") : "all services", " · ",
          count(clients.filter((each) => each.plan === plan.name).length, "client"))))));
}
