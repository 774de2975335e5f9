// The header: the tabs, the state of the cluster, the user and the theme.

import { h } from "./dom.js";
import { icon } from "./icons.js";
import { nextTheme, theme } from "./theme.js";
import { VIEWS } from "./views.js";
import { here, link } from "./where.js";
import { count } from "./words.js";

export function header(page, isConnected, logOut) {
  const selected = here().parts[0] || "services";
  return h("header", { class: "top" },
    h("a", { class: "brand", href: link(["services"]), "aria-label": "kvstore, all services" },
      icon("brand"), h("b", {}, "kvstore")),
    h("nav", { "aria-label": "Views" },
      Object.entries(VIEWS).map(([name, { tab }]) => tab &&
        h("a", { href: link([name]), "aria-current": selected === name ? "page" : null },
          icon(name), h("span", {}, tab)))),
    h("div", { class: "aside" },
      isConnected ? page.overview && clusterState(page.overview) : state("critical", "unknown"),
      page.overview?.user && userButton(page.overview.user, logOut),
      themeButton(page)));
}

function clusterState({ cluster, alarms }) {
  const connected = cluster.members.filter((each) => each.connected).length;
  const all = cluster.members.length;
  const words = !cluster.leader ? "no leader"
    : alarms.length ? count(alarms.length, "alarm")
    : connected < all ? `${connected} of ${all} members`
    : count(all, "member");
  return state(!cluster.healthy ? "critical" : connected < all ? "warning" : "well", words);
}

const state = (tone, words) =>
  h("a", { class: `state ${tone}`, href: link(["cluster"]), title: "Cluster status" },
    h("i", {}), words);

const userButton = (user, logOut) =>
  h("button", { class: "quiet user", title: `Logged in as ${user}`, onclick: logOut },
    icon("user"), h("span", {}, user), h("span", { class: "sr" }, ": log out"));

function themeButton(page) {
  const label = `Theme: ${theme()}`;
  const onclick = () => {
    nextTheme();
    page.draw();
  };
  return h("button", { class: "quiet", title: label, "aria-label": label, onclick },
    icon(`theme-${theme()}`));
}
