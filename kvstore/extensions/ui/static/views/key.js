// The key panel: the value as text, JSON or bytes, its earlier versions, and editing.

import { ApiError, request, raw } from "../api.js";
import { h } from "../dom.js";
import { icon } from "../icons.js";
import { decode, keyLink } from "../names.js";
import { fromBase64, hexOf, jsonOf, textOf, withLineEnds } from "../values.js";
import { amend, amended, go, here } from "../where.js";
import { bytes, number } from "../words.js";
import { difference } from "./difference.js";
import { loading, errorBox } from "./parts.js";

const LIMIT = 200_000; // maximum characters displayed
const FORMATS = [["json", "JSON"], ["text", "Text"], ["bytes", "Bytes"]];
const FLASH_MS = 1500;
const PRESERVE = { preserve: true }; // keeps the lease, and the data of other APIs

export class KeyPanel {
  path = ""; // the key, encoded as in names.js
  #page;
  #now = null; // the current version
  #then = null; // the selected earlier version
  #versions = null;
  #problem = null;
  #draft = null; // the editor's text, while editing
  #base = null; // the version that the editor was opened with
  #isFresh = false; // the value has just changed
  #stop = new AbortController();

  constructor(page) {
    this.#page = page;
  }

  get name() {
    return decode(this.path);
  }

  get isEditing() {
    return this.#draft !== null;
  }

  show(path) {
    this.close();
    this.#stop = new AbortController();
    this.path = path;
    this.#now = this.#then = this.#versions = this.#problem = this.#draft = null;
    if (path) this.load();
    else this.#page.follow({});
  }

  leave() {
    const prefix = here().query.get("prefix");
    go(keyLink("", prefix && `prefix=${encodeURIComponent(prefix)}`));
  }

  close() {
    this.#stop.abort();
  }

  async load() {
    if (!this.path) return;
    const signal = this.#stop.signal;
    try {
      const [result, past] = await Promise.all([
        request(`keys/${this.path}`, { query: { as: "json" }, signal }),
        request(`keys/${this.path}`, { query: { history: true }, signal })
          .catch(() => ({ versions: [] })),
      ]);
      if (signal.aborted) return;
      this.#follow(result.revision);
      this.#isFresh = this.#now !== null && this.#now.mod_revision !== result.mod_revision;
      if (this.#isFresh) setTimeout(() => { this.#isFresh = false; this.#page.draw(); }, FLASH_MS);
      this.#now = read(result);
      this.#versions = past.versions.map(read);
      this.#problem = null;
    } catch (error) {
      if (error.name === "AbortError") return;
      if (error.status === 404) {
        this.#now = null;
        this.#follow();
      }
      this.#problem = error;
    }
    this.moved();
    this.#page.draw();
  }

  #follow(revision) {
    this.#page.follow({ keys: raw(this.path) }, revision);
  }

  /** Handles events for the keys that have this key as a prefix. */
  onEvents(events) {
    if (events.some((each) => each.path === this.path)) this.load();
  }

  moved() {
    const revision = Number(here().query.get("revision"));
    const result = this.#versions?.find((each) => each.mod_revision === revision);
    this.#then = result && revision !== this.#now?.mod_revision ? result : null;
  }

  /**
   * Writes a value if the key is unchanged since `revision`. If that is null, the key must be new.
   */
  async write(path, text, revision) {
    try {
      const isNew = revision === null;
      const headers = isNew ? { "If-None-Match": "*" } : { "If-Match": `"${revision}"` };
      await request(`keys/${path}`, { method: "PUT", query: PRESERVE, body: text, headers });
      this.#page.notify("Saved");
      return true;
    } catch (error) {
      if (!(error instanceof ApiError)) throw error;
      this.#page.notify(`${error.message} ${error.advice}`, true);
      return false;
    }
  }

  async #save() {
    // While the dialog is open, the key may change, and the user may navigate to another one.
    const [path, base] = [this.path, this.#base];
    const after = withLineEnds(base.text, this.#draft);
    if (after === base.text) return this.#cancel(); // a write would notify watchers
    const ok = await this.#page.confirm({
      title: `Save ${this.name}?`,
      text: "Clients that watch this key are notified immediately.",
      fields: h("pre", { class: "difference" }, difference(base.text, after)),
      yes: "Save",
    });
    if (!ok || !(await this.write(path, after, base.mod_revision))) return;
    if (this.#base === base) this.#draft = null;
    this.load();
  }

  #edit(entry) {
    this.#base = entry;
    this.#draft = entry.text.replace(/\r\n?/g, "\n"); // as the textarea reports it
    this.#page.draw();
  }

  #cancel() {
    this.#draft = null;
    this.#page.draw();
  }

  async #delete(entry) {
    const path = this.path;
    const ok = await this.#page.confirm({
      title: `Delete ${this.name}?`,
      text: "Earlier versions remain readable until they are compacted.",
      yes: "Delete",
      isDanger: true,
    });
    if (!ok) return;
    try {
      const headers = { "If-Match": `"${entry.mod_revision}"` };
      await request(`keys/${path}`, { method: "DELETE", query: PRESERVE, headers });
      this.#page.notify("Deleted");
      if (path === this.path) this.leave();
    } catch (error) {
      this.#page.notify(`${error.message} ${error.advice}`, true);
    }
  }

  draw() {
    const entry = this.#then ?? this.#now;
    return h("aside", { class: "panel chosen key-panel", "aria-label": `Key ${this.name}` },
      h("header", {}, h("h2", {}, this.name),
        h("button", { class: "quiet close", title: "Close", "aria-label": "Close",
          onclick: () => this.leave() }, icon("no"))),
      this.#problem && (this.#problem.status === 404
        ? h("p", { class: "verdict out" }, "This key does not exist.")
        : errorBox(this.#problem)),
      !entry && !this.#problem && loading(),
      this.#draft === null ? entry && this.#value(entry) : this.#editor(),
      this.#versions?.length > 1 && this.#draft === null && this.#history());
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
    const isNow = entry === this.#now;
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
      !isNow && h("p", { class: "remark warning" }, icon("time"),
        h("span", {}, `As of revision ${number(entry.mod_revision)}. `,
          h("button", { class: "link", onclick: () => amend({ revision: "" }) }, "Back to now"))),
      h("pre", { class: `value ${this.#isFresh ? "highlight" : ""}`, tabindex: "0",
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
    const [base, now] = [this.#base, this.#now];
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

  #history() {
    const chosen = (this.#then ?? this.#now)?.mod_revision;
    return [
      h("h3", {}, "Versions"),
      h("ol", { class: "revisions" }, this.#versions.map((each) =>
        h("li", { key: each.mod_revision },
          h("a", {
            href: amended({
              revision: each.mod_revision === this.#now?.mod_revision ? "" : each.mod_revision,
            }),
            "aria-current": each.mod_revision === chosen ? "true" : null,
          }, h("b", {}, number(each.mod_revision)), h("span", {}, preview(each)))))),
    ];
  }
}

/** Returns a one-line preview of a version. */
function preview({ version, text, bytes: value }) {
  if (version === 0) return "deleted";
  return text === null ? bytes(value.length) : text.slice(0, 120) || "empty";
}

function read(data) {
  const result = fromBase64(data.value);
  const text = textOf(result);
  return { ...data, bytes: result, text, json: text === null ? null : jsonOf(text) };
}
