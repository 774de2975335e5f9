// The cluster view: each member's role, replication lag, disk usage, request rate and latency.

import { request } from "../api.js";
import { h } from "../dom.js";
import { icon } from "../icons.js";
import { ago, bytes, count, number, percent, span } from "../words.js";
import { command, curve, headline, remark } from "./parts.js";
import { show } from "./states.js";

const SELF_CLEARING = " Unless compaction by size is turned off, members discard old history and"
  + " clear this alarm themselves once the live data fits.";

const POLL_MS = 2000;
const MAX_LAG = 1000; // log entries; a smaller lag is normal

export function cluster(page) {
  const report = page.load((signal) => request("cluster", { signal }), { pollMs: () => POLL_MS });

  return {
    title: () => "Cluster",
    needsLeader: false,
    draw: () => show(report, (status) => h("div", { class: "cluster" },
      head(status),
      status.alarms.map((each) =>
        remark(h("b", {}, `${each.alarm} on ${each.member}. `),
          "After fixing the cause, run: ", command(each.clear, page),
          each.alarm === "NOSPACE" ? SELF_CLEARING : "")),
      status.backup && backup(status.backup),
      h("ul", { class: "cards members" }, status.members.map((each) => member(each, status))))),
  };
}

const isUnreachable = (member) => !member.connected && !member.answers;

/** Returns what is wrong with a member, or "". One that hangs stays connected for a while. */
const troubleOf = (member) => (isUnreachable(member) ? "is unreachable"
  : !member.answers ? "is not responding"
  : member.problems?.length ? "has a problem"
  : member.lag > MAX_LAG ? "is lagging"
  : "");

function head({ members, alarms }) {
  const unreachable = members.filter(isUnreachable);
  const silent = members.filter((each) => !each.answers);
  const troubled = members.filter(troubleOf);
  const leader = members.find((each) => each.leader);
  // An alarm is a problem of every member.
  const heading = !leader ? "No leader: writes are unavailable"
    : unreachable.length === 1 ? `${unreachable[0].name} is unreachable`
    : unreachable.length ? `${count(unreachable.length, "member")} are unreachable`
    : alarms.length ? count(alarms.length, "alarm")
    : troubled.length === 1 ? `${troubled[0].name} ${troubleOf(troubled[0])}`
    : troubled.length ? `${count(troubled.length, "member")} are not healthy`
    : members.length === 1 ? "The member is healthy" : `All ${members.length} members are healthy`;
  const state = !leader ? "critical" : troubled.length || alarms.length ? "warning" : "well";
  const voters = members.filter((each) => !each.learner).length;
  const spare = Math.floor((voters - 1) / 2) - silent.filter((each) => !each.learner).length;
  return headline(state, heading,
    leader && members.length > 1 && h("p", { class: "subtitle" }, spare > 0
      ? `can tolerate the failure of ${count(spare, silent.length ? "more member" : "member")}`
      : "one more failure would lose quorum"));
}

/** Renders the age of the last good backup, as a warning if it is overdue or a member failed. */
function backup({ age_seconds: age, interval_seconds: interval, revision, last_error: error }) {
  const duration = (seconds) => ago(0, seconds * 1000);
  const isWarning = age === null || age > 2 * interval || error;
  return h("p", { class: `remark ${isWarning ? "warning" : "neutral"}`, key: "backup" },
    icon(isWarning ? "alarm" : "ok"),
    h("span", {},
      h("b", {}, age === null ? "No backup yet. "
        : `Last good backup: ${duration(age)} ago, at revision ${revision}. `),
      `Scheduled every ${duration(interval)}.`, error && ` Last error: ${error}`));
}

function member(each, { members }) {
  const role = each.leader ? "leader" : each.learner ? "learner" : "follower";
  const responds = each.answers;
  const state = isUnreachable(each) ? "s-DOWN" : troubleOf(each) ? "s-DRAINING" : "s-UP";
  const lag = each.lag ? count(each.lag, "entry", "entries") : "none";
  return h("li", { class: `panel ${each.leader ? "leads" : ""}`, key: each.id },
    h("header", {}, h("h2", {}, each.name || each.id),
      h("span", { class: `badge ${state}` },
        isUnreachable(each) ? "unreachable" : responds ? role : "not responding")),
    responds &&
      (each.requests.length ? curves(each) : h("p", { class: "curves empty" }, "Measuring…")),
    responds && disk(each),
    each.problems?.map((problem) => h("p", { class: "verdict out", key: problem }, problem)),
    h("dl", { class: "facts" }, [
      ["Lag", responds && !each.leader && lag],
      ["Version", each.kvstore_version],
      ["etcd API", each.version],
      ["Client URLs", each.client_urls?.join(", ")],
      ["ID", members.length > 1 ? each.id : ""],
    ].filter(([, value]) => value).map(([name, value]) =>
      h("div", { key: name }, h("dt", {}, name), h("dd", {}, value)))));
}

/**
 * Renders request rate and latency with sparklines. Latency is null while there are no requests.
 */
function curves({ requests, latency_ms: latency }) {
  const rate = number(Math.round(requests.at(-1)));
  const p99 = latency.findLast((value) => value !== null);
  const time = p99 === undefined ? "–" : span(p99);
  return h("div", { class: "curves" },
    h("div", {}, h("small", {}, "Requests per second"), h("b", {}, rate),
      curve(requests, `${rate} requests per second`)),
    h("div", {}, h("small", {}, "p99 latency"), h("b", {}, time),
      curve(latency, `p99 latency ${time}`)));
}

function disk({ quota_bytes: quota, disk_free_bytes: free, ...store }) {
  // Members of version 1.1 do not report the charged size.
  const used = store.quota_charged_bytes ?? store.store_bytes;
  const share = quota ? used / quota : 0;
  return h("div", { class: "disk" },
    h("small", {}, `Database: ${bytes(used)} of ${bytes(quota)}`,
      free === null ? "" : `; ${bytes(free)} free on disk`),
    h("span", { class: `bar ${share > 0.8 ? "s-DOWN" : "s-UP"}`, role: "img",
      "aria-label": `${percent(share)} full` },
    h("i", { style: { flex: share } }), h("em", { style: { flex: 1 - share } })));
}
