// Renders an instance event as a link to the service's state at that time.

import { h } from "../dom.js";
import { tone } from "../status.js";
import { amended } from "../where.js";
import { clock, fullTime } from "../words.js";

/** `10.0.0.7:8080`. */
export const target = ({ address, port }) =>
  address && `${address.includes(":") ? `[${address}]` : address}:${port}`;

/** The labels of the reasons that the history reports only as updates. */
const LABELS = { released: "restored", overridden: "taken out of service" };

/** Returns the text of a reason, or else what it stands for. */
export const reasonText = (reason) =>
  (reason ? reason.text || (LABELS[reason.code] ?? reason.code.replaceAll("_", " ")) : "");

export function change(each) {
  return h("li", { key: `${each.revision} ${each.instance.id}` },
    h("a", { href: amended({ at: each.time }), title: `Show the state on ${fullTime(each.ms)}` },
      h("time", {}, clock(each.ms)),
      h("b", { class: tone(each.event === "deregistered" || each.event === "expired"
        ? "UNKNOWN" : each.instance.status) }, LABELS[each.reason.code] ?? each.event),
      h("span", {}, each.instance.id),
      h("small", {}, each.reason.text)));
}
