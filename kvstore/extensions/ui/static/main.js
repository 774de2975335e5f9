// The application shell: routing, the session, notifications and keyboard shortcuts.

import { onLoginRequired, request } from "./api.js";
import { Dialog } from "./dialog.js";
import { draw, h } from "./dom.js";
import { Freshness } from "./freshness.js";
import { header } from "./header.js";
import { byArrows } from "./rows.js";
import { mayDiscard } from "./unsaved.js";
import { codeOf, preload, viewAt } from "./views.js";
import { LoginForm } from "./views/login.js";
import { missing, staleBanner } from "./views/states.js";
import { here } from "./where.js";

const PRELOAD_MS = 1000;
const NOTICE_MS = 4000;
const BAD_NOTICE_MS = 10_000;

const root = document.getElementById("page");
const freshness = new Freshness(onData);
const dialog = new Dialog(schedule);

/** The interface that views receive. */
const page = {
  get overview() {
    return freshness.overview;
  },
  load: (load, options) => freshness.load(load, options),
  draw: schedule,
  confirm: (prompt) => dialog.open(prompt),
  notify,
};

let view = null;
let code = null; // the resource that loads the view's code
let shown = { identity: "", path: "", href: "" }; // the location that is on the screen
let loginForm = null; // it replaces the view, which keeps its unsaved text
let user = ""; // whose data and text the view holds
let scheduled = false;
let notice = null;
let noticeTimer = 0;

// ---- routing ------------------------------------------------------------------------------------

const hasUnsavedText = () => dialog.hasUnsavedText || Boolean(view?.hasUnsavedText?.());

function route() {
  const { name, identity } = viewAt(here());
  const path = here().parts.join("/");
  const before = shown;
  if (identity !== before.identity || path !== before.path) {
    if (!mayDiscard(hasUnsavedText())) {
      history.replaceState(null, "", before.href);
      return;
    }
    dialog.close();
  }
  shown = { identity, path, href: location.href };
  if (identity === before.identity) view?.moved?.();
  else open(name);
  if (loginForm) freshness.pause();
  schedule();
}

function open(name) {
  // Move the focus so that screen readers continue with the content rather than the menu.
  document.getElementById("main")?.focus({ preventScroll: true });
  scrollTo(0, 0);
  freshness.leave();
  view = null;
  code = page.load(async (signal) => {
    const start = await codeOf(name, signal);
    signal.throwIfAborted();
    view = start(page, here().parts);
    code.close();
    schedule();
  });
}

// ---- the session --------------------------------------------------------------------------------

/** Notices that another tab has replaced the cookie, which a hidden tab gets no rejection for. */
function onData() {
  const current = freshness.overview?.user ?? user;
  const isReplaced = user !== "" && current !== "" && current !== user;
  if (isReplaced && hasUnsavedText()) return requireLogin();
  user = current;
  if (isReplaced) reset();
  schedule();
}

function requireLogin(message = "") {
  if (loginForm) return;
  const author = hasUnsavedText() ? user : null;
  freshness.pause(true);
  loginForm = new LoginForm(page, { author, message }, (keepsText) => {
    loginForm = null;
    if (!keepsText) {
      user = "";
      reset();
    }
    freshness.resume();
    schedule();
  });
  schedule();
}

/** Discards all that the previous user has left in the view. */
function reset() {
  dialog.close();
  open(viewAt(here()).name);
}

const logOut = () => dialog.open({
  title: "Log out?",
  text: hasUnsavedText() ? "The text that you have not saved will be lost."
    : "This ends the session in all windows.",
  yes: "Log out",
  progress: "Logging out…",
  async action() {
    let message = "";
    try {
      await request("logout", { method: "POST", body: {} });
    } catch (error) {
      if (error.code !== "session_not_ended") throw error;
      message = `${error.message} ${error.advice}`;
    }
    reset();
    loginForm = null; // another request may have been rejected first
    requireLogin(message);
  },
});

// ---- drawing ------------------------------------------------------------------------------------

/** Schedules one redraw for the next animation frame. */
function schedule() {
  if (scheduled) return;
  scheduled = true;
  // Background tabs receive no animation frames.
  (document.hidden ? setTimeout : requestAnimationFrame)(() => {
    scheduled = false;
    draw(root, loginForm?.draw() ?? shell());
  });
}

function shell() {
  const { state, doubt } = freshness.assess(view?.needsLeader ?? true);
  document.title = view ? `${view.title()} · kvstore` : "kvstore";
  return [
    h("a", { class: "skip", href: "#main", onclick: skip }, "Skip to content"),
    header(page, freshness.isConnected, logOut),
    doubt && staleBanner(doubt),
    h("main", { id: "main", tabindex: "-1", class: doubt && "stale", "data-state": state },
      view ? view.draw() : missing(code)),
    h("div", { class: "notices", "aria-live": "polite" },
      notice && h("p", { class: notice.isBad ? "notice bad" : "notice" }, notice.text)),
    dialog.draw(),
  ];
}

function skip(event) {
  event.preventDefault();
  document.getElementById("main").focus();
}

function notify(text, isBad = false) {
  notice = { text, isBad };
  schedule();
  clearTimeout(noticeTimer);
  noticeTimer = setTimeout(() => {
    notice = null;
    schedule();
  }, isBad ? BAD_NOTICE_MS : NOTICE_MS);
}

// ---- keyboard and startup -----------------------------------------------------------------------

function pressed(event) {
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey) return;
  if (dialog.isOpen || loginForm) return;
  byArrows(event);
  if (event.target.matches?.("input, textarea, select")) {
    if (event.key === "Escape") event.target.blur();
    return;
  }
  if (event.key === "?") return help();
  view?.pressed?.(event);
  // The character that the user has typed goes into the field.
  if (!event.defaultPrevented && event.key.length === 1 && event.key !== " ") {
    document.querySelector("input[type=search]")?.focus();
  }
}

const SHORTCUTS = [
  ["Any character", "Filter"], ["↓ ↑", "Move through a list"], ["Enter", "Open"],
  ["→ ←", "Expand or collapse a folder; go to the next or previous change on a timeline"],
  ["Esc", "Go back"],
];

const help = () => dialog.open({
  title: "Keyboard shortcuts",
  fields: h("dl", { class: "facts" }, SHORTCUTS.map(([key, action]) =>
    h("div", { key }, h("dt", {}, key), h("dd", {}, action)))),
  yes: "OK",
});

onLoginRequired(requireLogin);
addEventListener("hashchange", route);
addEventListener("keydown", pressed);
addEventListener("scroll", schedule, { passive: true });
addEventListener("resize", schedule);
addEventListener("beforeunload", (event) => hasUnsavedText() && event.preventDefault());
// A browser allows only six connections to a server, and a hidden tab's stream would occupy one.
const onVisibility = () => (document.hidden || loginForm ? freshness.pause() : freshness.resume());
document.addEventListener("visibilitychange", onVisibility);
route();
if (document.hidden) freshness.pause();
setTimeout(preload, PRELOAD_MS);
