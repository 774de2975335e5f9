// A service's timeline. Dragging it selects a point in the past.

import { h } from "../dom.js";
import { areas, marks } from "../past.js";
import { tone } from "../status.js";
import { amend, here } from "../where.js";
import { clock, mark, millis } from "../words.js";

const HOUR = 3_600_000;
export const RANGES = [["10m", "10 min", HOUR / 6], ["1h", "1 h", HOUR],
  ["6h", "6 h", 6 * HOUR], ["1d", "1 d", 24 * HOUR], ["7d", "7 d", 168 * HOUR]];

export class Strip {
  #page;
  #dragged = null; // the time under the pointer during a drag
  #chart = { past: null, until: 0, paths: [] };

  constructor(page) {
    this.#page = page;
  }

  /** Returns the selected range, widened if necessary to include the time in the URL. */
  rangeMs() {
    const { query } = here();
    const selected = RANGES.find(([name]) => name === query.get("range"))?.[2] ?? HOUR;
    const age = Date.now() - millis(query.get("at") ?? "") || 0;
    return (RANGES.find((each) => each[2] >= Math.max(selected, age)) ?? RANGES.at(-1))[2];
  }

  /** Returns the selected time, or null for the present. */
  moment() {
    if (this.#dragged !== null) return this.#dragged;
    const at = millis(here().query.get("at") ?? "");
    return Number.isNaN(at) || at >= Date.now() ? null : at;
  }

  /** Extends the timeline to the present unless a past time is selected. */
  extend(past) {
    if (this.moment() === null && Date.now() - past.until > (past.until - past.from) / 1000) {
      past.until = Date.now();
    }
  }

  /** Returns the cursor's position as a CSS percentage. */
  position(past) {
    const at = this.moment();
    return at === null || !past ? "100%" : `${(100 * this.#share(past, at)).toFixed(2)}%`;
  }

  #share(past, at) {
    return Math.min(1, Math.max(0, (at - past.from) / (past.until - past.from)));
  }

  draw(past, summary) {
    const at = this.moment();
    const { ticks, step } = marks(past.from, past.until, innerWidth < 760 ? 4 : 9);
    const range = this.rangeMs();
    return [
      h("div", { class: "ranges" },
        h("span", { class: "now" }, at === null
          ? (innerWidth < 500 ? "Drag" : "Drag to view past states")
          : h("button", { class: "main small", onclick: () => this.#go(null) }, "Back to now")),
        RANGES.map(([name, title, ms]) => h("button", {
          class: "choice", "aria-pressed": String(ms === range),
          onclick: () => amend({ range: name }),
        }, title))),
      h("div", {
        class: "strip",
        role: "slider",
        tabindex: "0",
        "aria-label": "Time",
        "aria-valuemin": "0",
        "aria-valuemax": "100",
        "aria-valuenow": String(Math.round(100 * this.#share(past, at ?? past.until))),
        "aria-valuetext": `${at === null ? "now" : clock(at)}: ${summary}`,
        onpointerdown: (event) => {
          event.currentTarget.setPointerCapture(event.pointerId);
          this.#drag(past, event);
        },
        onpointermove: (event) => this.#dragged !== null && this.#drag(past, event),
        onpointerup: () => this.#drop(),
        onpointercancel: () => this.#drop(),
        onkeydown: (event) => this.pressed(past, event),
      },
      h("svg", { viewBox: "0 0 1000 100", preserveAspectRatio: "none", "aria-hidden": "true" },
        this.#paths(past).map((each) =>
          h("path", { key: each.status, class: tone(each.status), d: each.path }))),
      h("span", { class: "cursor" }, h("b", {}, at === null ? "now" : clock(at)))),
      h("div", { class: "axis", "aria-hidden": "true" }, ticks.map((each) =>
        h("span", { key: each, style: { left: `${(100 * this.#share(past, each)).toFixed(2)}%` } },
          mark(each, step)))),
    ];
  }

  #paths(past) {
    if (this.#chart.past !== past || this.#chart.until !== past.until) {
      const paths = areas(past.steps(), past.from, past.until);
      this.#chart = { past, until: past.until, paths };
    }
    return this.#chart.paths;
  }

  #drag(past, event) {
    const box = event.currentTarget.getBoundingClientRect();
    const share = (event.clientX - box.left) / box.width;
    const at = past.from + Math.min(1, Math.max(0, share)) * (past.until - past.from);
    this.#dragged = share >= 0.997 ? past.until : Math.round(at);
    this.#page.draw();
  }

  #drop() {
    if (this.#dragged === null) return;
    const at = this.#dragged;
    this.#dragged = null;
    this.#go(at);
  }

  #go(at) {
    const isNow = at === null || at >= Date.now() - 1000;
    amend({ at: isNow ? "" : new Date(at).toISOString() });
    this.#page.draw();
  }

  /** Handles the keyboard. Arrow keys jump between changes. */
  pressed(past, event) {
    const at = this.moment() ?? past.until;
    const to = {
      ArrowLeft: () => past.times.findLast((each) => each < at) ?? past.from,
      ArrowRight: () => past.times.find((each) => each > at) ?? null,
      Home: () => past.from,
      End: () => null,
    }[event.key];
    if (!to) return;
    event.preventDefault();
    this.#go(to());
  }
}
