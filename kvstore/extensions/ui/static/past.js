// Reconstructs a service's state at any time from its history. Has no DOM or network access.

import { STATUSES } from "./status.js";
import { millis } from "./words.js";

const GONE = new Set(["deregistered", "expired"]);
const COLUMNS = 400; // chart resolution; closer events are merged into one step

/** The states of each instance over a period. */
export class Past {
  /** `before` holds the instances at the start, and `events` the later events in any order. */
  constructor(from, before, events) {
    this.from = from;
    this.until = Date.now();
    this.events = [...events].sort((a, b) => a.revision - b.revision || a.ms - b.ms);
    this.timelines = new Map(); // each instance's states, oldest first
    for (const each of before) {
      // The reason describes the instance's last change before the period.
      this.timelines.set(each.id, [state(from, each, each.reason, "")]);
    }
    for (const each of this.events) {
      const timeline = this.timelines.get(each.instance.id) ?? [];
      if (timeline.length === 0) this.timelines.set(each.instance.id, timeline);
      timeline.push(state(Math.max(each.ms, from), each.instance, each.reason, each.event));
    }
  }

  /** Returns the state at `ms` of each instance that was registered then, by ID. */
  at(ms) {
    const states = new Map();
    for (const [id, timeline] of this.timelines) {
      const now = timeline.findLast((each) => each.ms <= ms);
      if (now && !now.isGone) states.set(id, now);
    }
    return states;
  }

  /** The distinct event times. */
  get times() {
    this.cachedTimes ??= [...new Set(this.events.map((each) => each.ms))];
    return this.cachedTimes;
  }

  /** Returns the instance counts by status over time, at the chart's resolution. */
  steps() {
    const counts = {};
    const current = new Map();
    const move = (id, status) => {
      const before = current.get(id);
      if (before) counts[before] -= 1;
      if (status) counts[status] = (counts[status] ?? 0) + 1;
      current.set(id, status);
    };
    for (const [id, [first]] of this.timelines) if (first.event === "") move(id, first.status);
    const width = (this.until - this.from) / COLUMNS;
    const columns = new Map([[0, { ms: this.from, worst: { ...counts } }]]);
    for (const each of this.events) {
      move(each.instance.id, GONE.has(each.event) ? null : each.instance.status);
      const ms = Math.max(each.ms, this.from);
      const column = Math.ceil((ms - this.from) / width);
      const existing = columns.get(column);
      const copy = { ...counts };
      if (!existing) columns.set(column, { ms, worst: copy });
      else {
        existing.last = copy;
        if (up(copy) < up(existing.worst)) [existing.worst, existing.last] = [copy, null];
      }
    }
    // Keep both the worst and the last state of a column, so that brief outages stay visible.
    return [...columns.values()].flatMap(({ ms, worst, last }) => [
      { ms, counts: worst },
      ...(last ? [{ ms: ms + width / 2, counts: last }] : []),
    ]);
  }
}

const up = (counts) => (counts.UP ?? 0) + (counts.DEGRADED ?? 0);

const state = (ms, instance, reason, event) => ({
  ms, instance, reason, event, status: instance.status, isGone: GONE.has(event),
});

const BLANK = {
  status: "UNKNOWN", routable: false, address: "", ports: {}, tags: [], metadata: {},
};

/** Stands for an instance that was registered, but whose state the history no longer has. */
export const unknownInstance = (id) => ({
  ...BLANK, id, isUnknown: true, reason: { text: "its state at that time is no longer retained" },
});

/** Normalizes a history event. Old events may have only the instance's name. */
export const event = (data) => ({
  ...data,
  ms: millis(data.time),
  instance: { ...BLANK, ...data.instance },
});

/** Returns one SVG path per status for a stacked area chart in a 1000 by 100 box. */
export function areas(steps, from, until) {
  const total = (counts) => Object.values(counts).reduce((sum, each) => sum + each, 0);
  const top = Math.max(1, ...steps.map((each) => total(each.counts)));
  const x = (ms) => (1000 * Math.min(1, Math.max(0, (ms - from) / (until - from)))).toFixed(1);
  const below = steps.map(() => 0);
  return STATUSES.filter((status) => steps.some((each) => each.counts[status])).map((status) => {
    const upper = [];
    const lower = [];
    steps.forEach((each, at) => {
      const [left, right] = [x(each.ms), x(steps[at + 1]?.ms ?? until)];
      const y = (value) => (100 - (100 * value) / top).toFixed(1);
      lower.unshift(`${right},${y(below[at])}L${left},${y(below[at])}`);
      below[at] += each.counts[status] ?? 0;
      upper.push(`${left},${y(below[at])}L${right},${y(below[at])}`);
    });
    return { status, path: `M${upper.join("L")}L${lower.join("L")}z` };
  });
}

/** Returns up to about `maxTicks` round times for the axis, and their spacing. */
export function marks(from, until, maxTicks) {
  const minute = 60_000;
  const minutes = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880];
  const step =
    minute * (minutes.find((each) => (until - from) / each / minute <= maxTicks) ?? 2880);
  const shift = new Date(until).getTimezoneOffset() * minute;
  const ticks = [];
  const first = Math.ceil((from - shift) / step) * step + shift;
  for (let at = first; at < until; at += step) ticks.push(at);
  return { ticks, step };
}
