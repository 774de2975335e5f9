// Renders the difference between two texts.

import { h } from "../dom.js";

const CONTEXT = 2; // unchanged lines of context

/** Renders a diff of the changed lines with surrounding context. */
export function difference(before, after) {
  const [old, next] = [before.split(/\r\n?|\n/), after.split(/\r\n?|\n/)];
  let start = 0;
  while (start < Math.min(old.length, next.length) && old[start] === next[start]) start += 1;
  const rest = Math.min(old.length, next.length) - start;
  let end = 0;
  while (end < rest && old.at(-1 - end) === next.at(-1 - end)) end += 1;
  const lines = (some, sign, name) =>
    some.map((each) => h("span", { class: name }, `${sign} ${each}\n`));
  return [
    lines(old.slice(Math.max(0, start - CONTEXT), start), " ", "same"),
    lines(old.slice(start, old.length - end), "−", "before"),
    lines(next.slice(start, next.length - end), "+", "after"),
    lines(old.slice(old.length - end, old.length - end + CONTEXT), " ", "same"),
  ];
}
