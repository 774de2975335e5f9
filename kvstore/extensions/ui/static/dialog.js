// The modal dialog. It stays open while its action runs, and shows the action's failure.

import { ApiError } from "./api.js";
import { h } from "./dom.js";
import { mayDiscard } from "./unsaved.js";

export class Dialog {
  #changed;
  #prompt = null;

  constructor(changed) {
    this.#changed = changed;
  }

  get isOpen() {
    return this.#prompt !== null;
  }

  get hasUnsavedText() {
    return Object.values(this.#prompt?.typed ?? {}).some(Boolean);
  }

  /**
   * Asks for a confirmation, with optional input `fields`. The button `yes` runs `action(form)`,
   * and is labeled `progress` in the meantime.
   */
  open({ title, text, fields, yes, progress = yes, isDanger = false, action = () => {} }) {
    this.#prompt = {
      title, text, fields, yes, progress, isDanger, action,
      typed: {}, // the fields that the user has changed
      isRunning: false,
      error: null,
    };
    this.#changed();
  }

  close() {
    this.#prompt = null;
    this.#changed();
  }

  #cancel(event) {
    event.preventDefault();
    if (!this.#prompt?.isRunning && mayDiscard(this.hasUnsavedText)) this.close();
  }

  async #submit(prompt, event) {
    event.preventDefault();
    if (prompt.isRunning) return;
    Object.assign(prompt, { isRunning: true, error: null });
    this.#changed();
    try {
      await prompt.action(Object.fromEntries(new FormData(event.target)));
      if (this.#prompt === prompt) this.#prompt = null;
    } catch (error) {
      if (!(error instanceof ApiError)) reportError(error);
      prompt.error = error;
    }
    prompt.isRunning = false;
    this.#changed();
  }

  draw() {
    const prompt = this.#prompt;
    if (prompt === null) return null;
    const { title, text, fields, yes, progress, isDanger, isRunning, error } = prompt;
    return h("dialog", {
      key: prompt,
      "aria-labelledby": "dialog-title",
      ref: (el) => queueMicrotask(() => display(el, prompt.typed)),
      // A browser lets a page prevent only every other cancel event, but every key.
      onkeydown: (event) => event.key === "Escape" && this.#cancel(event),
      oncancel: (event) => this.#cancel(event),
      onclose: ({ target }) => this.#prompt === prompt && target.isConnected && target.showModal(),
      // A text selection that is dragged out of the dialog ends with a click on its backdrop.
      onmousedown: (event) => event.target === event.currentTarget && this.#cancel(event),
    }, h("form", {
      onsubmit: (event) => this.#submit(prompt, event),
      oninput: ({ target }) => { prompt.typed[target.name] = target.value; },
    },
    h("h2", { id: "dialog-title" }, title),
    text && h("p", {}, text),
    h("fieldset", { disabled: isRunning }, fields),
    error && h("p", { class: "verdict out", role: "alert" }, error.message, " ", error.advice),
    h("footer", {},
      h("button", { type: "button", disabled: isRunning, onclick: (event) => this.#cancel(event) },
        "Cancel"),
      h("button", { class: isDanger ? "danger" : "main", "aria-busy": String(isRunning) },
        isRunning ? progress : yes))));
  }
}

/** Shows the dialog, with the text that it had if a login has interrupted it. */
function display(el, typed) {
  const { elements } = el.querySelector("form");
  for (const [name, value] of Object.entries(typed)) elements[name].value = value;
  el.showModal();
}
