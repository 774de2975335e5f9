// Components shared by several views.

import { h } from "../dom.js";
import { icon } from "../icons.js";
import { amend } from "../where.js";
import { ago, clock, fullTime, millis } from "../words.js";

const SIGNS = { well: "ok", warning: "alarm", critical: "no", neutral: "search" };

/** A view's heading. `state` is well, warning, critical or neutral. */
export const headline = (state, title, ...details) =>
  h("section", { class: `headline ${state}` },
    h("span", { class: "sign" }, icon(SIGNS[state])), h("h1", {}, title), details);

export const remark = (...content) =>
  h("p", { class: "remark" }, icon("alarm"), h("span", {}, content));

export const search = (label, value, placeholder, onInput) =>
  h("label", { class: "search" }, icon("search"), h("span", { class: "sr" }, label),
    h("input", { type: "search", value, placeholder, spellcheck: "false", autocapitalize: "none",
      oninput: (event) => onInput(event.target.value) }));

/** A column header that sorts by `name`. `sort` is the current column. */
export function sortHeading(name, title, sort) {
  const order = name === "name" ? "ascending" : "descending";
  return h("th", { scope: "col", "aria-sort": sort === name ? order : null },
    h("button", { class: "link", onclick: () => amend({ sort: name }) }, title));
}

/** An age such as `3 min`, with the full time as a tooltip. */
export const since = (time) =>
  h("time", { datetime: new Date(millis(time)).toISOString(), title: fullTime(millis(time)) },
    ago(time));

/** `14:03:20`. */
export const moment = (time) =>
  h("time", { datetime: new Date(millis(time)).toISOString(), title: fullTime(millis(time)) },
    clock(millis(time)));

/** A shell command with a copy button. */
export function command(text, page) {
  const copy = async () => {
    // The clipboard API is available only over HTTPS or on localhost.
    await navigator.clipboard?.writeText(text).then(() => page.notify("Copied"), () => {});
  };
  return h("span", { class: "command" }, h("code", {}, text),
    navigator.clipboard && h("button", { class: "quiet", onclick: copy, title: "Copy",
      "aria-label": `Copy: ${text}` }, icon("copy")));
}

/** A sparkline with a zero baseline. A null value repeats the previous one. */
export function curve(series, label) {
  let last = 0;
  const values = series.map((each) => (last = each ?? last));
  const [width, height] = [120, 28];
  const top = Math.max(...values, 1e-9);
  const step = width / Math.max(values.length - 1, 1);
  const points = values.map((value, at) =>
    `${(at * step).toFixed(1)},${(height - 2 - (value / top) * (height - 4)).toFixed(1)}`);
  return h("svg", { class: "curve", viewBox: `0 0 ${width} ${height}`, role: "img",
    preserveAspectRatio: "none", "aria-label": label },
    values.length > 1 && [
      h("path", { class: "area", d: `M0,${height}L${points.join("L")}L${width},${height}z` }),
      h("path", { class: "line", d: `M${points.join("L")}` }),
    ]);
}
