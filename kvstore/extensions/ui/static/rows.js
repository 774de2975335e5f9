// A virtualized list that renders only the visible rows.

import { h } from "./dom.js";

const OVERSCAN = 12; // extra rows rendered beyond each edge, for fast scrolling

export class Rows {
  #el = null;

  /** Renders the list. `row(item, index)` returns an <li> that is `height` pixels high. */
  draw(items, height, row, props = {}) {
    const { from, to } = this.#visibleRange(items.length, height);
    const nodes = [];
    for (let at = from; at < to; at += 1) {
      const node = row(items[at], at);
      node.props["aria-setsize"] = items.length;
      node.props["aria-posinset"] = at + 1;
      node.props.style = { ...node.props.style, top: `${at * height}px`, height: `${height}px` };
      nodes.push(node);
    }
    return h("ul", {
      ...props,
      role: "list",
      class: `rows ${props.class ?? ""}`,
      style: { height: `${items.length * height}px` },
      ref: (el) => (this.#el = el),
    }, nodes);
  }

  #visibleRange(length, height) {
    const top = this.#el?.isConnected ? this.#el.getBoundingClientRect().top : 0;
    const first = Math.floor(-top / height) - OVERSCAN;
    const last = Math.ceil((innerHeight - top) / height) + OVERSCAN;
    const from = Math.min(Math.max(0, first), length);
    return { from, to: Math.max(from, Math.min(length, last)) };
  }

  /** Scrolls a row into view. */
  reveal(index, height) {
    const top = (this.#el?.getBoundingClientRect().top ?? 0) + index * height;
    if (top < 0 || top + height > innerHeight) scrollBy(0, top - innerHeight / 3);
  }
}

/** Moves the focus between rows, and from the filter field into the list, with the arrow keys. */
export function byArrows(event) {
  const step = { ArrowDown: "nextElementSibling", ArrowUp: "previousElementSibling" }[event.key];
  const row = event.target.closest?.(".rows > li");
  const isFilter = event.target.type === "search" && event.key === "ArrowDown";
  if (!step || !(row || isFilter)) return;
  const next = (row ? row[step] : document.querySelector(".rows > li"))?.querySelector("a, button");
  if (!next) return;
  event.preventDefault();
  next.focus({ preventScroll: true });
  next.scrollIntoView({ block: "nearest" });
}
