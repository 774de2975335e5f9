// The key tree. Folders are loaded page by page when they are expanded.

import { decode } from "./names.js";

const PAGE_SIZE = 500; // entries per request

export class Tree {
  #read; // (path, limit, after) => {folders, keys, next}
  #changed;
  #open = new Map(); // the loaded contents of each expanded folder, by path
  root = "";

  constructor(read, changed) {
    this.#read = read;
    this.#changed = changed;
  }

  isOpen(prefix) {
    return this.#open.has(prefix);
  }

  /** Resets the tree to a prefix, and expands folders that are the only child. */
  async start(root) {
    this.root = root;
    this.#open.clear();
    await this.open(root, true);
  }

  async open(prefix, isFirst = false) {
    const folder = { children: [], next: "", isComplete: false, problem: null };
    this.#open.set(prefix, folder);
    await this.more(prefix);
    const [only] = folder.children;
    if (folder.children.length === 1 && only.isFolder && isFirst) await this.open(only.path, true);
  }

  /** Expands the ancestors of a key. */
  async reveal(key) {
    for (let at = key.indexOf("%2F"); at >= 0; at = key.indexOf("%2F", at + 1)) {
      const folder = key.slice(0, at + 3);
      if (folder.length > this.root.length && !this.isOpen(folder)) await this.open(folder);
    }
  }

  close(prefix) {
    this.#open.delete(prefix);
    this.#changed();
  }

  /** Loads the next page of an expanded folder. */
  async more(prefix) {
    const folder = this.#open.get(prefix);
    if (!folder || folder.isReading) return;
    folder.isReading = true;
    try {
      const response = await this.#read(prefix, PAGE_SIZE, folder.next);
      folder.children.push(...this.#children(prefix, response));
      folder.next = response.next;
      folder.isComplete = !response.next;
      folder.problem = null;
    } catch (error) {
      if (error.name === "AbortError") return;
      folder.problem = error;
    }
    folder.isReading = false;
    this.#changed();
  }

  /** Reloads the part of each expanded folder that was already loaded. */
  async refresh() {
    for (const [prefix, folder] of this.#open) {
      try {
        const response = await this.#read(prefix, Math.max(PAGE_SIZE, folder.children.length), "");
        folder.children = this.#children(prefix, response);
        folder.next = response.next;
        folder.isComplete = !response.next;
      } catch {
        return; // the next user request reports the error
      }
    }
    this.#changed();
  }

  #children(prefix, { folders, keys }) {
    const name = (each) => decode(each.path.slice(prefix.length)) || decode(each.path);
    const entries = [
      ...folders.map((each) => ({ ...each, isFolder: true, name: name(each) })),
      ...keys.map((each) => ({ ...each, isFolder: false, name: name(each) })),
    ];
    return entries.sort((a, b) => (a.path < b.path ? -1 : 1));
  }

  /** Returns the rows in display order: folders, keys and placeholders for further pages. */
  lines(prefix = this.root, depth = 0, entries = []) {
    const folder = this.#open.get(prefix);
    if (!folder) return entries;
    for (const child of folder.children) {
      entries.push({ ...child, depth, above: prefix });
      if (child.isFolder) this.lines(child.path, depth + 1, entries);
    }
    const last = { path: `${prefix}…`, above: prefix, depth };
    if (folder.problem) entries.push({ ...last, problem: folder.problem });
    else if (!folder.isComplete) entries.push({ ...last, isNext: true });
    return entries;
  }
}
