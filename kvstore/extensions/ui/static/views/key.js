// The key panel: the value as text, JSON or bytes, its earlier versions, and editing.

import { raw } from "../api.js";
import { h } from "../dom.js";
import { icon } from "../icons.js";
import { decode } from "../names.js";
import { mayDiscard } from "../unsaved.js";
import { hexOf, withLineEnds } from "../values.js";
import { deleteKey, ifUnchanged, readKey, readVersion, writeKey } from "../versions.js";
import { amend, amended, here } from "../where.js";
import { bytes, number } from "../words.js";
import { difference } from "./difference.js";
import { missing, show } from "./states.js";

const LIMIT = 200_000; // maximum characters displayed
const FORMATS = [["json", "JSON"], ["text", "Text"], ["bytes", "Bytes"]];
const FLASH_MS = 1500;

const urlRevision = () => here().query.get("revision") ?? "";

export class KeyPanel {
  path; // the key, encoded as in names.js
  #page;
  #callbacks;
  #key; // the resource of the current version and the list of versions
  #pageCount = 1; // the pages of that list that the user has asked for
  #then = null; // the resource of the version that the URL selects
  #revision = "";
  #draft = null; // the editor's text, while editing
  #base = null; // the version that the editor was opened with
  #isFresh = false; // the value has just changed

  /** `callbacks.changed()` reports a new version, and `callbacks.leave()` closes the panel. */
  constructor(page, path, callbacks) {
    this.path = path;
    this.#page = page;
    this.#callbacks = callbacks;
    this.#key = page.load((signal) => this.#load(signal), {
      topics: { keys: raw(path) }, // it includes the keys that have this one as a prefix
      apply: (_, { events }) => events.some((each) => each.path === path) && this.#key.invalidate(),
    });
    this.moved();
  }

  get name() {
    return decode(this.path);
  }

  get isEditing() {
    return this.#draft !== null;
  }

  get hasUnsavedText() {
    return this.isEditing && this.#draft !== editable(this.#base);
  }

  close() {
    this.#key.close();
    this.#then?.close();
  }

  moved() {
    const revision = urlRevision();
    if (revision === this.#revision) return;
    this.#revision = revision;
    this.#then?.close();
    this.#then = revision
      ? this.#page.load((signal) => readVersion(this.path, revision, signal))
      : null;
  }

  async #load(signal) {
    const before = this.#key.data;
    const data = await readKey(this.path, this.#pageCount, signal);
    this.#then?.invalidate(); // the user may have lost the permission
    if (before && before.now?.mod_revision !== data.now?.mod_revision) {
      this.#callbacks.changed();
      this.#isFresh = true;
      setTimeout(() => {
        this.#isFresh = false;
        this.#page.draw();
      }, FLASH_MS);
    }
    return data;
  }

  #save() {
    const base = this.#base;
    if (!this.hasUnsavedText) return this.#cancel(); // a write would notify watchers
    const after = withLineEnds(base.text, this.#draft);
    this.#page.confirm({
      title: `Save ${this.name}?`,
      text: "Clients that watch this key are notified immediately.",
      fields: h("pre", { class: "difference" }, difference(base.text, after)),
      yes: "Save",
      progress: "Saving…",
      action: async () => {
        await writeKey(this.path, after, ifUnchanged(base));
        this.#page.notify("Saved");
        this.#draft = null;
        this.#key.refresh();
      },
    });
  }

  #edit(entry) {
    this.#base = entry;
    this.#draft = editable(entry);
    this.#page.draw();
  }

  #cancel() {
    if (mayDiscard(this.hasUnsavedText)) this.#draft = null;
    this.#page.draw();
  }

  #delete(entry) {
    this.#page.confirm({
      title: `Delete ${this.name}?`,
      text: "Earlier versions remain readable until they are compacted.",
      yes: "Delete",
      progress: "Deleting…",
      isDanger: true,
      action: async () => {
        await deleteKey(this.path, ifUnchanged(entry));
        this.#page.notify("Deleted");
        this.#callbacks.changed();
        if (!this.#key.isClosed) this.#callbacks.leave();
      },
    });
  }

  #showEarlier() {
    this.#pageCount += 1;
    this.#key.refresh();
  }

  draw() {
    const key = this.#key;
    return h("aside",
      { key: this.path, class: "panel chosen key-panel", "aria-label": `Key ${this.name}` },
      h("header", {}, h("h2", {}, this.name),
        h("button", { class: "quiet close", title: "Close", "aria-label": "Close",
          onclick: this.#callbacks.leave }, icon("no"))),
      // The editor stays even if the key can no longer be read, so that its text can be copied.
      this.isEditing
        ? [key.error && key.data === null && missing(key), this.#editor()]
        : show(key, (data) => [h("div", {}, this.#selected(data)), this.#history(data)]));
  }

  /** Renders the version that the URL selects, and never another one in its place. */
  #selected({ now }) {
    const absent = (text) => h("p", { class: "verdict out" }, text);
    if (this.#then === null) return now ? this.#value(now) : absent("This key does not exist.");
    return [
      h("p", { class: "remark warning" }, icon("time"),
        h("span", {}, `As of revision ${this.#revision}. `,
          h("button", { class: "link", onclick: () => amend({ revision: "" }) }, "Back to now"))),
      show(this.#then, ({ entry, reason }) => (entry ? this.#value(entry) : absent(reason))),
    ];
  }

  #value(entry) {
    if (entry.version === 0) {
      return h("p", { class: "verdict out" }, `Deleted at revision ${number(entry.mod_revision)}.`);
    }
    const possible = FORMATS.filter(([form]) =>
      form === "bytes" || (form === "text" ? entry.text !== null : entry.json !== null));
    const selected = here().query.get("as");
    const form = possible.find(([name]) => name === selected)?.[0] ?? possible[0][0];
    const text = form === "bytes" ? hexOf(entry.bytes.subarray(0, LIMIT / 8)) : entry[form];
    const isNow = this.#then === null;
    return [
      h("div", { class: "actions" },
        possible.length > 1 && possible.map(([name, title]) => h("button", {
          key: name, class: "choice", "aria-pressed": String(name === form),
          onclick: () => amend({ as: name }),
        }, title)),
        h("span", { class: "push" }),
        isNow && this.#page.overview?.may_write && [
          entry.text !== null && h("button", { class: "quiet", title: "Edit", "aria-label": "Edit",
            onclick: () => this.#edit(entry) }, icon("edit")),
          h("button", { class: "quiet", title: "Delete", "aria-label": "Delete",
            onclick: () => this.#delete(entry) }, icon("bin")),
        ]),
      h("pre", { class: `value ${isNow && this.#isFresh ? "highlight" : ""}`, tabindex: "0",
        "aria-label": "Value" }, text.slice(0, LIMIT) || h("i", {}, "empty")),
      (text.length > LIMIT || (form === "bytes" && entry.bytes.length > LIMIT / 8)) &&
        h("p", { class: "empty" }, `Truncated; the full value is ${bytes(entry.bytes.length)}.`),
      h("dl", { class: "facts" }, [
        ["Size", bytes(entry.bytes.length)],
        ["Version", `${number(entry.version)} (revision ${number(entry.mod_revision)})`],
        ["Created", `at revision ${number(entry.create_revision)}`],
        ["Lease", entry.lease && `${entry.lease} (the key expires with it)`],
      ].filter(([, value]) => value).map(([name, value]) =>
        h("div", { key: name }, h("dt", {}, name), h("dd", {}, value)))),
    ];
  }

  #editor() {
    const [base, now] = [this.#base, this.#key.data?.now];
    return h("form", { onsubmit: (event) => { event.preventDefault(); this.#save(); } },
      now && now.mod_revision !== base.mod_revision && h("div", {},
        h("p", { class: "verdict out", role: "alert" },
          "Another client has changed this key, so saving will fail. Copy your text, cancel, " +
          "and edit the new value."),
        now.text !== null && h("pre", { class: "difference" }, difference(base.text, now.text))),
      h("textarea", { value: this.#draft, spellcheck: "false", "aria-label": "Value",
        oninput: (event) => { this.#draft = event.target.value; } }),
      h("div", { class: "actions" },
        h("button", { class: "main" }, "Save…"),
        h("button", { type: "button", onclick: () => this.#cancel() }, "Cancel")));
  }

  #history({ now, versions, hasMore }) {
    if (versions.length === 0 || (versions.length === 1 && now && !hasMore)) return null;
    const chosen = (this.#then ? this.#then.data?.entry : now)?.mod_revision;
    return [
      h("h3", {}, "Versions"),
      h("ol", { class: "revisions" }, versions.map((each) =>
        h("li", { key: each.mod_revision },
          h("a", {
            href: amended({
              revision: each.mod_revision === now?.mod_revision ? "" : each.mod_revision,
            }),
            "aria-current": each.mod_revision === chosen ? "true" : null,
          }, h("b", {}, number(each.mod_revision)), h("span", {}, preview(each)))))),
      hasMore && h("button", { class: "link earlier", onclick: () => this.#showEarlier() },
        "Show earlier versions"),
    ];
  }
}

/** Returns a version's text as a textarea reports it. */
const editable = (entry) => entry.text.replace(/\r\n?/g, "\n");

/** Returns a one-line preview of a version. */
function preview({ version, text, bytes: value }) {
  if (version === 0) return "deleted";
  return text === null ? bytes(value.length) : text.slice(0, 120) || "empty";
}
