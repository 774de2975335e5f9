// Instance statuses: their order, labels, colors and bar charts.

import { h } from "./dom.js";
import { count } from "./words.js";

/** Healthiest first. style.css defines a color class for each. */
export const STATUSES = [
  "UP", "DEGRADED", "STARTING", "DRAINING", "OUT_OF_SERVICE", "UNKNOWN", "DOWN",
];

const LABELS = {
  UP: "up",
  DEGRADED: "degraded",
  STARTING: "starting",
  DRAINING: "draining",
  OUT_OF_SERVICE: "out of service",
  UNKNOWN: "unknown",
  DOWN: "down",
};

export const statusWord = (status) => LABELS[status] ?? String(status).toLowerCase();

export const tone = (status) => `s-${status in LABELS ? status : "UNKNOWN"}`;

/** A status label with its color. */
export const badge = (status, more = "") =>
  h("span", { class: `badge ${tone(status)}` }, statusWord(status), more);

/** `8 up, 1 draining, 1 down`. */
export const inWords = (counts) =>
  STATUSES.filter((each) => counts[each])
    .map((each) => `${counts[each]} ${statusWord(each)}`)
    .join(", ") || "no instances";

/** A stacked bar of instance counts by status. */
export function bar(counts) {
  const parts = STATUSES.filter((each) => counts[each]);
  return h(
    "span",
    { class: "bar", role: "img", "aria-label": inWords(counts), title: inWords(counts) },
    parts.map((each) => h("i", { key: each, class: tone(each), style: { flex: counts[each] } })),
  );
}

/** Summarizes the routable instances, such as `9 of 10` or `2 degraded`. */
export function routable({ instances, routable, counts }) {
  if (instances !== routable) return `${routable} of ${instances}`;
  return counts.DEGRADED ? `${counts.DEGRADED} degraded` : count(instances, "instance");
}
