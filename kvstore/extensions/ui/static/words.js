// Formats numbers, sizes and times. Times use the browser's time zone and a 24-hour clock.

const grouped = new Intl.NumberFormat("en");
const clockFormat = new Intl.DateTimeFormat("en-GB", { timeStyle: "medium" });
const dayFormat = new Intl.DateTimeFormat("en-GB", { day: "numeric", month: "short" });
const fullFormat = new Intl.DateTimeFormat("en-GB", { dateStyle: "full", timeStyle: "long" });

export const number = (value) => grouped.format(value);

/** Natural sort order: `node2` before `node10`. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** `1 member`, `2,000 services`. */
export const count = (value, one, many = `${one}s`) =>
  `${number(value)} ${value === 1 ? one : many}`;

/** `7.3 MB`. */
export function bytes(value) {
  const units = ["B", "kB", "MB", "GB", "TB"];
  let at = 0;
  while (value >= 999.5 && at < units.length - 1) {
    value /= 1000;
    at += 1;
  }
  return `${at === 0 || value >= 99.5 ? Math.round(value) : value.toFixed(1)} ${units[at]}`;
}

/** `0.4 ms`, `2.1 s`. */
export function span(ms) {
  if (ms < 10) return `${Number(ms.toPrecision(2))} ms`;
  if (ms < 1000) return `${Math.round(ms)} ms`;
  return `${Number((ms / 1000).toPrecision(2))} s`;
}

export const percent = (share) =>
  `${share > 0 && share < 0.001 ? "<0.1" : Number((100 * share).toPrecision(3))}%`;

/** Converts a time to Unix milliseconds, or NaN if it is missing. */
export const millis = (time) => (typeof time === "number" ? time : Date.parse(time));

const sameDay = (a, b) => a.toDateString() === b.toDateString();

/** `14:03:20`, preceded by the date unless it is today. */
export function clock(time) {
  const date = new Date(time);
  const day = sameDay(date, new Date()) ? "" : `${dayFormat.format(date)}, `;
  return day + clockFormat.format(date);
}

/** Formats an axis label: `14:03`, or `21 Dec` for long ranges. */
export function mark(time, stepMs) {
  const date = new Date(time);
  return stepMs >= 86_400_000 ? dayFormat.format(date) : clockFormat.format(date).slice(0, 5);
}

export const fullTime = (time) => fullFormat.format(new Date(time));

/** Formats an age: `8 s`, `5 min`, `3 h`, `12 d`. */
export function ago(time, now = Date.now()) {
  const seconds = Math.max(0, (now - millis(time)) / 1000);
  if (!Number.isFinite(seconds)) return "";
  if (seconds < 60) return `${Math.floor(seconds)} s`;
  if (seconds < 3600) return `${Math.floor(seconds / 60)} min`;
  if (seconds < 86_400) return `${Math.floor(seconds / 3600)} h`;
  return `${number(Math.floor(seconds / 86_400))} d`;
}

/** Converts the UTC timestamps in a server message to the browser's time zone. */
export const local = (text) =>
  text.replace(/\b\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?Z/g, (time) => clock(millis(time)));
