// The key tree. Each expanded folder is a resource, which loads as many entries as are wanted.

import { pages, raw } from "./api.js";
import { bytesOf, decode } from "./names.js";

const POLL_MS = 5000;
const FIRST_ENTRIES = 500;
const ENTRIES_MAX = 10_000; // per request

export class Tree {
  #page;
  #open = new Map(); // the expanded folders by path, each with its `resource` and `wanted` entries
  #target = ""; // the key to reveal, until it is listed or known to be missing
  root = "";

  constructor(page) {
    this.#page = page;
  }

  /** The resource of the top level. */
  get top() {
    return this.#open.get(this.root).resource;
  }

  isOpen(prefix) {
    return this.#open.has(prefix);
  }

  /** Resets the tree to a prefix, and expands folders that are the only child. */
  start(root) {
    this.close(this.root);
    this.root = root;
    this.open(root, true);
  }

  open(prefix, expandsOnlyChild = false) {
    const folder = { prefix, expandsOnlyChild, wanted: FIRST_ENTRIES };
    folder.resource = this.#page.load((signal) => this.#load(folder, signal), { pollMs: POLL_MS });
    this.#open.set(prefix, folder);
    this.#page.draw();
  }

  /** Collapses a folder and the folders in it. */
  close(prefix) {
    for (const [path, { resource }] of this.#open) {
      if (!path.startsWith(prefix)) continue;
      resource.close();
      this.#open.delete(path);
    }
    this.#page.draw();
  }

  /** Loads further entries of an expanded folder. Doubling them keeps the total cost linear. */
  more(prefix) {
    const folder = this.#open.get(prefix);
    folder.wanted = 2 * folder.resource.data.children.length;
    folder.resource.refresh();
  }

  /** Expands the ancestors of a key, and loads their entries up to it. */
  reveal(key) {
    this.#target = key;
    if (!this.lines().some((each) => each.path === key && !each.isFolder)) this.refresh(key);
    else this.#target = "";
  }

  /** Reloads the expanded ancestors of a key. */
  refresh(key) {
    for (const [path, { resource }] of this.#open) if (key.startsWith(path)) resource.refresh();
  }

  async #load(folder, signal) {
    const { prefix, wanted } = folder;
    const target = this.#target.startsWith(prefix) ? this.#target : "";
    const query = { prefix: raw(prefix) };
    const firstLimit = Math.min(wanted, ENTRIES_MAX);
    const children = [];
    let hasMore = false;
    for await (const page of pages("keys", { query, firstLimit, signal })) {
      children.push(...this.#entries(prefix, page));
      hasMore = Boolean(page.next);
      if (children.length >= wanted && children.at(-1).order >= bytesOf(target)) break;
    }
    folder.wanted = Math.max(folder.wanted, children.length);
    this.#closeUnlisted(prefix, children);
    this.#descend(folder, children, target);
    return { children, hasMore };
  }

  /** Collapses the folders that were deleted or became unreadable, which nobody could collapse. */
  #closeUnlisted(prefix, children) {
    const folders = children.filter((each) => each.isFolder);
    for (const path of this.#open.keys()) {
      const isBelow = path !== prefix && path.startsWith(prefix);
      if (isBelow && !folders.some((each) => path.startsWith(each.path))) this.close(path);
    }
  }

  /** Expands the folder that leads to the target, or that was the only child at first. */
  #descend(folder, children, target) {
    const ancestor = children.find((each) => each.isFolder && target.startsWith(each.path));
    const only = folder.expandsOnlyChild && children.length === 1 && children[0].isFolder;
    const next = only ? children[0] : ancestor;
    if (children.length > 0) folder.expandsOnlyChild = false;
    if (next && !this.isOpen(next.path)) this.open(next.path, only);
    if (!ancestor && target === this.#target) this.#target = "";
  }

  #entries(prefix, { folders, keys }) {
    // The top level has whole names, because its prefix may end in the middle of one.
    const cut = prefix === this.root ? 0 : prefix.length;
    const entry = (each, isFolder) => ({
      ...each, isFolder, order: bytesOf(each.path), name: decode(each.path.slice(cut) || each.path),
    });
    return [...folders.map((each) => entry(each, true)), ...keys.map((each) => entry(each, false))]
      .sort((a, b) => (a.order < b.order ? -1 : 1));
  }

  /** Returns the rows in display order: folders, keys, and placeholders for what is not loaded. */
  lines(prefix = this.root, depth = 0, entries = []) {
    const resource = this.#open.get(prefix)?.resource;
    if (!resource) return entries;
    const { children = [], hasMore = true } = resource.data ?? {};
    for (const child of children) {
      entries.push({ ...child, depth });
      if (child.isFolder) this.lines(child.path, depth + 1, entries);
    }
    const path = `${prefix}…${children.length}`;
    if (hasMore) entries.push({ path, depth, above: prefix, resource });
    return entries;
  }
}
