// Line icons, drawn in the current text color.

import { h } from "./dom.js";

const LINES = {
  services: "M4 5h16v5H4zM4 14h16v5H4zM7.5 7.5h.01M7.5 16.5h.01",
  mesh: "M6 8.5v7M8 7.5l8 3.5M8 17l8-4M6 8.5a2 2 0 1 0 0-4 2 2 0 0 0 0 4zM6 19.5a2 2 0 1 0 0-4 2 2 0 0 0 0 4zM18 14a2 2 0 1 0 0-4 2 2 0 0 0 0 4z",
  gateway: "M4 20V10a8 8 0 0 1 16 0v10M9 20v-9a3 3 0 0 1 6 0v9M3 20h18",
  keys: "M5 4v14a1 1 0 0 0 1 1h4M5 9h5M14 6.5h6v5h-6zM14 16.5h6v5h-6z",
  config: "M6 3h8l4 4v14H6zM9 11h6M12 8v6M9 17.5h6",
  usage: "M5 20v-7M12 20V5M19 20V10",
  cluster: "M12 8 7 16M12 8l5 8M8.5 18h7M12 8a2.5 2.5 0 1 0 0-5 2.5 2.5 0 0 0 0 5zM6 20.5a2.5 2.5 0 1 0 0-5 2.5 2.5 0 0 0 0 5zM18 20.5a2.5 2.5 0 1 0 0-5 2.5 2.5 0 0 0 0 5z",
  user: "M12 12a4 4 0 1 0 0-8 4 4 0 0 0 0 8zM5 20c.8-3.5 3.5-5 7-5s6.2 1.5 7 5",
  search: "M10.5 17a6.5 6.5 0 1 0 0-13 6.5 6.5 0 0 0 0 13zM15.5 15.5 20 20",
  "theme-system": "M4 5h16v11H4zM9 20h6M12 16v4",
  "theme-light": "M12 16a4 4 0 1 0 0-8 4 4 0 0 0 0 8zM12 2.5v2M12 19.5v2M2.5 12h2M19.5 12h2M5.3 5.3l1.4 1.4M17.3 17.3l1.4 1.4M5.3 18.7l1.4-1.4M17.3 6.7l1.4-1.4",
  "theme-dark": "M19.5 14.5A8 8 0 0 1 9.5 4.5a8 8 0 1 0 10 10z",
  ok: "M5 12.5l4.5 4.5L19 7.5",
  no: "M6.5 6.5l11 11M17.5 6.5l-11 11",
  back: "M14.5 5.5 8 12l6.5 6.5",
  next: "M9.5 5.5 16 12l-6.5 6.5",
  alarm: "M12 4 2.8 19.5h18.4zM12 10v4.5M12 17h.01",
  cut: "M4 12h4M16 12h4M10 8l4 8",
  folder: "M3.5 6.5h6l2 2.5h9v10h-17z",
  key: "M6 3.5h8l4 4v13H6zM14 3.5v4h4",
  copy: "M9 9h10v11H9zM5 15V4h10",
  edit: "M5 19l1-4L16 5l3 3L9 18z",
  bin: "M5 7h14M10 7V4.5h4V7M7 7l1 13h8l1-13",
  time: "M12 20a8 8 0 1 0 0-16 8 8 0 0 0 0 16zM12 7.5V12l3 2",
};

/** Returns a decorative icon, which is hidden from screen readers. */
export function icon(name) {
  if (name === "brand") return brand();
  return h("svg", { class: "icon", viewBox: "0 0 24 24", "aria-hidden": "true" },
    h("path", { d: LINES[name] }));
}

const brand = () =>
  h("svg", { class: "brand-icon", viewBox: "0 0 32 32", "aria-hidden": "true" },
    h("rect", { width: 32, height: 32, rx: 8 }),
    h("path", { d: "M16 9.5 9 21.5h14z" }),
    h("circle", { cx: 16, cy: 9.5, r: 4 }),
    h("circle", { cx: 9, cy: 21.5, r: 3.3 }),
    h("circle", { cx: 23, cy: 21.5, r: 3.3 }));
