// The key browser: a tree of all keys, and a panel for the selected one.

import { h } from "../dom.js";
import { icon } from "../icons.js";
import { canonical, decode, encode, keyLink } from "../names.js";
import { Rows } from "../rows.js";
import { Tree } from "../tree.js";
import { writeKey } from "../versions.js";
import { amend, go, here } from "../where.js";
import { count, number } from "../words.js";
import { KeyPanel } from "./key.js";
import { search } from "./parts.js";
import { none, show } from "./states.js";

const HEIGHT = 34; // row height in pixels
const DEBOUNCE_MS = 250; // debounce delay of the prefix filter

const chosen = () => canonical(here().tail);
const urlPrefix = () => encode(here().query.get("prefix") ?? "");

/** Returns a link to a key that keeps the filter and the format, but not the revision. */
function linkTo(path) {
  const { query } = here();
  query.delete("revision");
  return keyLink(path, String(query));
}

export function keys(page) {
  const rows = new Rows();
  const tree = new Tree(page);
  let panel = null;
  let isScrollPending = false; // the row of the chosen key has not been scrolled to
  let typed = null; // the text of the filter, until the URL has it
  let typing = 0;

  function choose(path) {
    panel?.close();
    const callbacks = { changed: () => tree.refresh(path), leave: () => go(linkTo("")) };
    panel = path ? new KeyPanel(page, path, callbacks) : null;
    isScrollPending = Boolean(path);
    if (path) tree.reveal(path);
  }

  function filter(prefix) {
    const { hash } = location;
    typed = prefix;
    clearTimeout(typing);
    typing = setTimeout(() => {
      typed = null;
      if (location.hash === hash) amend({ prefix });
    }, DEBOUNCE_MS);
  }

  const create = () => page.confirm({
    title: "New key",
    fields: [
      h("label", {}, "Key", h("input", { name: "key", required: true, spellcheck: "false",
        value: decode(tree.root), autocapitalize: "none" })),
      h("label", {}, "Value", h("textarea", { name: "value", spellcheck: "false" })),
    ],
    yes: "Create",
    progress: "Creating…",
    async action({ key, value }) {
      await writeKey(encode(key), value, { "If-None-Match": "*" });
      page.notify("Saved");
      go(linkTo(encode(key)));
    },
  });

  function list() {
    const lines = tree.lines();
    if (lines.length === 0) {
      const things = tree.root ? "keys with this prefix" : "keys";
      return h("p", { class: "sheet empty" }, `${none(page, things)}.`);
    }
    const at = isScrollPending ? lines.findIndex((each) => each.path === panel.path) : -1;
    if (at >= 0) {
      isScrollPending = false;
      queueMicrotask(() => rows.reveal(at, HEIGHT)); // after the list has been rendered
    }
    return rows.draw(lines, HEIGHT, (each) => line(each, tree, panel?.path), { class: "tree" });
  }

  tree.start(urlPrefix());
  choose(chosen());

  return {
    title: () => panel?.name ?? "Keys",
    hasUnsavedText: () => panel?.hasUnsavedText,
    moved() {
      if (urlPrefix() !== tree.root) {
        tree.start(urlPrefix());
        tree.reveal(chosen());
      }
      if (chosen() !== (panel?.path ?? "")) choose(chosen());
      else panel?.moved();
    },
    pressed(event) {
      const folder = event.target.closest?.("li")?.dataset.folder;
      if (event.key === "Escape" && panel && !panel.isEditing) go(linkTo(""));
      if (!folder) return;
      if (event.key === "ArrowRight" && !tree.isOpen(folder)) tree.open(folder);
      if (event.key === "ArrowLeft" && tree.isOpen(folder)) tree.close(folder);
    },
    draw: () => h("div", { class: "keys" },
      h("div", { class: "tools" },
        search("Key prefix", typed ?? decode(tree.root), "Filter by key prefix", filter),
        page.overview?.may_write && h("button", { onclick: create }, "New key")),
      h("div", { class: "halves" },
        h("section", { "aria-label": "Keys" }, show(tree.top, list)),
        panel?.draw())),
  };
}

function line(each, tree, chosenPath) {
  const style = { "--depth": each.depth };
  if (each.resource) {
    const { data, error } = each.resource;
    // Load further entries when their placeholder scrolls into view.
    return h("li", { key: each.path, style, ref: () => data && tree.more(each.above) },
      h("span", { class: "row" },
        h("span", { class: error ? "warn" : "more" }, error?.message ?? "…")));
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
      class: "row", href: linkTo(each.path),
      "aria-current": each.path === chosenPath ? "true" : null,
    }, h("span", { class: "name" }, icon("key"), h("span", {}, each.name)),
    h("small", { title: "Versions" }, each.version > 1 ? `v${number(each.version)}` : "")));
}
