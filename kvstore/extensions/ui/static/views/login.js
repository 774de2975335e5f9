// The login form, displayed when authentication is enabled.

import { request } from "../api.js";
import { h } from "../dom.js";
import { icon } from "../icons.js";

let errorMessage = "";
let isPending = false;

export function login(page, _error, onLogin) {
  document.title = "Log in · kvstore";
  async function submit(event) {
    event.preventDefault();
    const { user, password } = Object.fromEntries(new FormData(event.target));
    isPending = true;
    errorMessage = "";
    page.draw();
    try {
      await request("login", { method: "POST", body: { user, password } });
      onLogin();
    } catch (error) {
      errorMessage = error.status === 401 ? "Incorrect user name or password." : error.message;
    }
    isPending = false;
    page.draw();
  }
  return h("main", { class: "login", id: "main" },
    h("form", { onsubmit: submit },
      icon("brand"),
      h("h1", {}, "Log in to kvstore"),
      h("label", {}, "User",
        h("input", { name: "user", required: true, autocomplete: "username", autocapitalize: "none",
          spellcheck: "false", ref: (el) => queueMicrotask(() => el.focus()) })),
      h("label", {}, "Password or token",
        h("input", { name: "password", type: "password", required: true,
          autocomplete: "current-password" })),
      h("p", { class: "login-error", role: "alert" }, errorMessage),
      h("button", { class: "main", disabled: isPending }, isPending ? "Logging in…" : "Log in"),
      h("small", {}, "Log in with a cluster user: ", h("code", {}, "kvstore user list"))));
}
