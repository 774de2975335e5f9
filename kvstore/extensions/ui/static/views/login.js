// The login form, displayed when authentication is enabled.

import { request } from "../api.js";
import { h } from "../dom.js";
import { icon } from "../icons.js";
import { mayDiscard } from "../unsaved.js";

export class LoginForm {
  #page;
  #author;
  #message;
  #onLogin;
  #isPending = false;

  /**
   * `author` is the user whose unsaved text the page holds: "" if that user was anonymous, and null
   * if there is no such text. `onLogin(keepsText)` is called after a login.
   */
  constructor(page, { author, message }, onLogin) {
    this.#page = page;
    this.#author = author;
    this.#message = message;
    this.#onLogin = onLogin;
  }

  async #submit(event) {
    event.preventDefault();
    const { user, password } = Object.fromEntries(new FormData(event.target));
    const keepsText = this.#author === user || this.#author === "";
    if (!mayDiscard(this.#author !== null && !keepsText)) return;
    this.#isPending = true;
    this.#message = "";
    this.#page.draw();
    try {
      await request("login", { method: "POST", body: { user, password } });
      this.#onLogin(keepsText);
    } catch (error) {
      this.#message = error.status === 401 ? "Incorrect user name or password."
        : error.status === 403 ? `${error.message} ${error.advice}`
        : error.message;
    }
    this.#isPending = false;
    this.#page.draw();
  }

  draw() {
    document.title = "Log in · kvstore";
    return h("main", { class: "login", id: "main" },
      h("form", { onsubmit: (event) => this.#submit(event) },
        icon("brand"),
        h("h1", {}, "Log in to kvstore"),
        this.#author !== null && h("p", { class: "remark neutral" },
          `Log in${this.#author && ` as ${this.#author}`} to continue with your unsaved text.`),
        h("label", {}, "User",
          h("input", { name: "user", required: true, autocomplete: "username", spellcheck: "false",
            autocapitalize: "none", ref: (el) => queueMicrotask(() => el.focus()) })),
        h("label", {}, "Password or token",
          h("input", { name: "password", type: "password", required: true,
            autocomplete: "current-password" })),
        h("p", { class: "login-error", role: "alert" }, this.#message),
        h("button", { class: "main", disabled: this.#isPending },
          this.#isPending ? "Logging in…" : "Log in"),
        h("small", {}, "Log in with a cluster user: ", h("code", {}, "kvstore user list"))));
  }
}
