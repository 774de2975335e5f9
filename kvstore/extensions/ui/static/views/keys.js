// The key browser: a tree of all keys, and a panel for the selected one.

import { request, raw } from "../api.js";
import { h } from "../dom.js";
import { icon } from "../icons.js";
import { decode, encode, keyLink, canonical } from "../names.js";
import { Rows } from "../rows.js";
import { Tree } from "../tree.js";
import { amend, go, here } from "../where.js";
import { count, number } from "../words.js";
import { KeyPanel } from "./key.js";
import { loading, errorBox, search } from "./parts.js";

const HEIGHT = 34; // row height in pixels
const DEBOUNCE_MS = 250; // debounce delay of the prefix filter
const REFRESH_MS = 5000; // refresh interval of expanded folders

export function keys(page) {
  const stop = new AbortController();
  const rows = new Rows();
  const panel = new KeyPanel(page);
  const tree = new Tree(
    (prefix, limit, after) =>
      request("keys", { query: { prefix: raw(prefix), limit, after }, signal: stop.signal }),
    page.draw,
  );
  let isLoaded = false;
  let typing = 0;
  const refreshTimer =
    setInterval(() => document.hidden || !isLoaded || tree.refresh(), REFRESH_MS);

  async function start(prefix) {
    await tree.start(prefix);
    await tree.reveal(panel.path);
    isLoaded = true;
    page.draw();
    const at = tree.lines().findIndex((each) => each.path === panel.path);
    // Wait until the list has been rendered.
    if (at > 0) requestAnimationFrame(() => requestAnimationFrame(() => rows.reveal(at, HEIGHT)));
  }

  const chosen = () => canonical(here().tail);
  const urlPrefix = () => encode(here().query.get("prefix") ?? "");

  async function create(typed = { key: decode(tree.root), value: "" }) {
    const form = await page.confirm({
      title: "New key",
      fields: [
        h("label", {}, "Key", h("input", { name: "key", required: true, spellcheck: "false",
          value: typed.key, autocapitalize: "none" })),
        h("label", {}, "Value",
          h("textarea", { name: "value", spellcheck: "false", value: typed.value })),
      ],
      yes: "Create",
    });
    if (!form) return;
    const path = encode(form.key);
    if (!(await panel.write(path, form.value, null))) return create(form);
    go(keyLink(path, location.hash.split("?")[1]));
    await tree.refresh();
    tree.reveal(path);
  }

  panel.show(chosen());
  start(urlPrefix());

  return {
    title: () => panel.name || "Keys",
    close() {
      stop.abort();
      panel.close();
      clearTimeout(typing);
      clearInterval(refreshTimer);
    },
    reload: () => panel.load(),
    onEvent: (kind, data) => kind === "keys" && panel.onEvents(data.events),
    moved() {
      if (chosen() !== panel.path) panel.show(chosen());
      else panel.moved();
      if (urlPrefix() !== tree.root) start(urlPrefix());
    },
    pressed(event) {
      const line = event.target.closest?.("li")?.dataset;
      if (event.key === "Escape" && panel.path && !panel.isEditing) panel.leave();
      if (!line?.folder) return;
      if (event.key === "ArrowRight" && !tree.isOpen(line.folder)) tree.open(line.folder);
      if (event.key === "ArrowLeft" && tree.isOpen(line.folder)) tree.close(line.folder);
    },
    draw() {
      if (!isLoaded) return loading();
      const lines = tree.lines();
      const some = lines.length > 0;
      return h("div", { class: "keys" },
        h("div", { class: "tools" },
          search("Key prefix", decode(tree.root), "Filter by key prefix", (prefix) => {
            clearTimeout(typing);
            typing = setTimeout(() => amend({ prefix }), DEBOUNCE_MS);
          }),
          page.overview?.may_write && h("button", { onclick: () => create() }, "New key")),
        h("div", { class: "halves" },
          h("section", { "aria-label": "Keys" }, some
            ? rows.draw(lines, HEIGHT, (each) => line(each, tree, panel.path), { class: "tree" })
            : h("p", { class: "sheet empty" },
                tree.root ? "No keys have this prefix." : "No keys yet.")),
          panel.path && panel.draw()));
    },
  };
}

function line(each, tree, chosen) {
  const style = { "--depth": each.depth };
  if (each.problem) return h("li", { key: each.path, style }, errorBox(each.problem));
  if (each.isNext) {
    // Load the next page when its placeholder scrolls into view.
    return h("li", { key: each.path, style, ref: () => tree.more(each.above) },
      h("span", { class: "row" }, h("span", { class: "more" }, "…")));
  }
  if (each.isFolder) {
    const isOpen = tree.isOpen(each.path);
    return h("li", { key: each.path, style, "data-folder": each.path },
      h("button", {
        class: "row", "aria-expanded": String(isOpen),
        onclick: () => (isOpen ? tree.close(each.path) : tree.open(each.path)),
      }, h("span", { class: isOpen ? "name down" : "name" }, icon("next"), h("b", {}, each.name)),
      h("small", { title: count(each.count, "key") },
        `${number(each.count)}${each.more ? "+" : ""}`)));
  }
  return h("li", { key: `${each.path} `, style },
    h("a", {
      class: "row", href: keyLink(each.path, location.hash.split("?")[1]),
      "aria-current": each.path === chosen ? "true" : null,
    }, h("span", { class: "name" }, icon("key"), h("span", {}, each.name)),
    h("small", { title: "Versions" }, each.version > 1 ? `v${number(each.version)}` : "")));
}
