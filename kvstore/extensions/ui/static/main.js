// The application shell: routing, the header, dialogs, keyboard shortcuts and live updates.

import { request, onLoginRequired } from "./api.js";
import { draw, h } from "./dom.js";
import { icon } from "./icons.js";
import { Live } from "./live.js";
import { byArrows } from "./rows.js";
import { nextTheme, theme } from "./theme.js";
import { login } from "./views/login.js";
import { services } from "./views/services.js";
import { go, here, link } from "./where.js";
import { count } from "./words.js";

const TABS = [
  ["services", "Services"],
  ["mesh", "Mesh"],
  ["gateway", "Gateway"],
  ["keys", "Keys"],
  ["config", "Config"],
  ["usage", "Usage"],
  ["cluster", "Cluster"],
];
/** Views that are loaded on demand, or shortly after the first render. */
const LAZY_VIEWS = {
  service: () => import("./views/service.js"),
  mesh: () => import("./views/mesh.js"),
  gateway: () => import("./views/gateway.js"),
  keys: () => import("./views/keys.js"),
  config: () => import("./views/config.js"),
  usage: () => import("./views/usage.js"),
  cluster: () => import("./views/cluster.js"),
};
const PRELOAD_MS = 1000;
const TICK_MS = 5000; // redraw periodically to keep relative times current

const root = document.getElementById("page");

/** The interface that views receive. */
const page = {
  overview: null,
  draw: schedule,
  follow: (topics, revision) => live.follow({ cluster: true, ...topics }, revision),
  notify,
  confirm,
};

let view = null;
let viewName = "";
let loginError = null; // the error that requires a login
let scheduled = false;
let notice = null;
let prompt = null;

const live = new Live(
  (kind, data) => {
    if (kind === "cluster" && page.overview) {
      page.overview.cluster = { ...page.overview.cluster, ...data.cluster };
      page.overview.alarms = data.alarms;
      schedule();
    }
    if (data.anew) view?.reload?.();
    else view?.onEvent?.(kind, data);
  },
  (state, before) => {
    if (before === "lost") refresh(); // reconnected, or rejected because a login is required
    schedule();
  },
);

/** Schedules one redraw for the next animation frame. */
function schedule() {
  if (scheduled) return;
  scheduled = true;
  // Background tabs receive no animation frames.
  (document.hidden ? setTimeout : requestAnimationFrame)(() => {
    scheduled = false;
    drawAll();
  });
}

async function refresh() {
  try {
    page.overview = await request("overview");
    schedule();
  } catch {
    // The views report errors themselves.
  }
}

async function route() {
  const { parts, query } = here();
  if (!parts[0]) parts[0] = "services";
  const name = parts[0] === "services" && parts.length > 1 ? "service" : parts[0];
  const identity = name === "service" ? parts.join("/") + (query.get("namespace") ?? "") : name;
  if (identity === viewName) {
    view?.moved?.();
    schedule();
    return;
  }
  viewName = identity;
  const isLazy = Object.hasOwn(LAZY_VIEWS, name);
  const loaded = isLazy ? await LAZY_VIEWS[name]().catch(() => null) : { [name]: services };
  if (identity !== viewName) return; // superseded by a later navigation
  if (loaded === null) {
    viewName = "";
    notify("Cannot reach the member. Try again shortly.", true);
    return;
  }
  const isFirst = view === null;
  view?.close?.();
  prompt = null;
  view = loaded[name](page, parts);
  scrollTo(0, 0);
  // Move the focus so that screen readers continue with the content rather than the menu.
  if (!isFirst) document.getElementById("main")?.focus({ preventScroll: true });
  schedule();
}

// ---- notifications and dialogs ----------------------------------------------------------------

function notify(text, isBad = false) {
  notice = { text, isBad };
  schedule();
  clearTimeout(notify.timer);
  notify.timer = setTimeout(() => {
    notice = null;
    schedule();
  }, isBad ? 10_000 : 4000);
}

/** Shows a confirmation dialog with optional input `fields`. Resolves to the form data or null. */
function confirm({ title, text, fields = [], yes, isDanger = false }) {
  return new Promise((resolve) => {
    prompt = { title, text, fields, yes, isDanger, resolve };
    schedule();
  });
}

function closeDialog(data) {
  prompt?.resolve(data);
  prompt = null;
  schedule();
}

// ---- drawing ------------------------------------------------------------------------------------

function drawAll() {
  if (loginError) {
    draw(root, login(page, loginError, onLogin));
    return;
  }
  const tab = here().parts[0] || "services";
  document.title = `${view?.title() ?? "kvstore"} · kvstore`;
  draw(
    root,
    h("a", { class: "skip", href: "#main", onclick: skip }, "Skip to content"),
    header(tab),
    live.state === "lost" &&
      h("p", { class: "lost", role: "status" }, icon("cut"),
        "Connection lost. Showing the last known state while reconnecting."),
    h("main", { id: "main", tabindex: "-1" }, view?.draw()),
    h("div", { class: "notices", "aria-live": "polite" },
      notice && h("p", { class: notice.isBad ? "notice bad" : "notice" }, notice.text)),
    prompt && dialog(prompt),
  );
}

function skip(event) {
  event.preventDefault();
  document.getElementById("main").focus();
}

function header(tab) {
  return h("header", { class: "top" },
    h("a", { class: "brand", href: link(["services"]), "aria-label": "kvstore, all services" },
      icon("brand"), h("b", {}, "kvstore")),
    h("nav", { "aria-label": "Views" },
      TABS.map(([name, title]) =>
        h("a", { href: link([name]), "aria-current": tab === name ? "page" : null },
          icon(name), h("span", {}, title)))),
    h("div", { class: "aside" }, clusterState(), userButton(), themeButton()));
}

function clusterState() {
  const info = page.overview?.cluster;
  if (!info) return null;
  const connected = info.members.filter((each) => each.connected).length;
  const alarms = page.overview.alarms.length;
  const all = info.members.length;
  const words = alarms ? count(alarms, "alarm")
    : !info.leader ? "no leader"
    : connected < all ? `${connected} of ${all} members`
    : count(all, "member");
  const allHealthy = info.healthy && !alarms && connected === all;
  return h("a", { class: `state ${allHealthy ? "well" : info.healthy ? "warning" : "critical"}`,
    href: link(["cluster"]), title: "Cluster status" }, h("i", {}), words);
}

function userButton() {
  const info = page.overview;
  if (!info?.user) return null;
  return h("button", { class: "quiet", title: `Logged in as ${info.user}`, onclick: logOut },
    icon("user"), h("span", {}, info.user), h("span", { class: "sr" }, ": log out"));
}

async function logOut() {
  const confirmed = await confirm({ title: "Log out?", text: "You will need to log in again.",
    yes: "Log out" });
  if (!confirmed) return;
  await request("logout", { method: "POST", body: {} }).catch(() => {});
  location.reload();
}

function themeButton() {
  const name = theme();
  return h("button", { class: "quiet", title: `Theme: ${name}`, "aria-label": `Theme: ${name}`,
    onclick: () => { nextTheme(); schedule(); } }, icon(`theme-${name}`));
}

function dialog({ title, text, fields, yes, isDanger }) {
  return h("dialog", {
    key: "dialog",
    "aria-labelledby": "dialog-title",
    ref: (el) => queueMicrotask(() => el.showModal()),
    oncancel: () => closeDialog(null),
    // A text selection that is dragged out of the dialog ends with a click on its backdrop.
    onmousedown: (event) => event.target === event.currentTarget && closeDialog(null),
  }, h("form", {
    method: "dialog",
    onsubmit: (event) => {
      event.preventDefault();
      closeDialog(Object.fromEntries(new FormData(event.target)));
    },
  },
  h("h2", { id: "dialog-title" }, title),
  text && h("p", {}, text),
  fields,
  h("footer", {},
    h("button", { type: "button", onclick: () => closeDialog(null) }, "Cancel"),
    h("button", { class: isDanger ? "danger" : "main" }, yes))));
}

// ---- keyboard and startup ---------------------------------------------------------------------

function pressed(event) {
  if (event.defaultPrevented || event.ctrlKey || event.metaKey || event.altKey) return;
  if (prompt || loginError) return;
  byArrows(event);
  if (event.target.matches?.("input, textarea, select")) {
    if (event.key === "Escape") event.target.blur();
    return;
  }
  if (event.key === "?") return help();
  view?.pressed?.(event);
  const filter = document.querySelector("input[type=search]");
  if (!event.defaultPrevented && filter && event.key.length === 1 && event.key !== " ") {
    filter.focus();
    // The typed character goes into the field, except for the "/" shortcut itself.
    if (event.key === "/") event.preventDefault();
  }
}

const SHORTCUTS = [
  ["Any letter", "Filter"], ["↓ ↑", "Move through a list"], ["Enter", "Open"],
  ["→ ←", "Expand or collapse a folder; go to the next or previous change on a timeline"],
  ["Esc", "Go back"],
];

const help = () => confirm({
  title: "Keyboard shortcuts",
  fields: h("dl", { class: "facts" }, SHORTCUTS.map(([key, action]) =>
    h("div", { key }, h("dt", {}, key), h("dd", {}, action)))),
  yes: "OK",
});

function onLogin() {
  loginError = null;
  refresh();
  route();
}

onLoginRequired((error) => {
  loginError ??= error;
  live.stop();
  view?.close?.();
  view = null;
  viewName = "";
  schedule();
});
addEventListener("hashchange", route);
addEventListener("keydown", pressed);
addEventListener("scroll", schedule, { passive: true });
addEventListener("resize", schedule);
setInterval(() => document.hidden || schedule(), TICK_MS);
refresh();
route();
setTimeout(() => Object.values(LAZY_VIEWS).forEach((load) => load()), PRELOAD_MS);
