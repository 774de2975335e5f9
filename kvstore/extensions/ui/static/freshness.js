// Tracks the resources on the screen, and decides whether the page shows the present.

import { request } from "./api.js";
import { Resource } from "./resource.js";

const OVERVIEW_POLL_MS = 2000;
const OVERVIEW_TIMEOUT_MS = 5000; // how soon a member that hangs is noticed
const STATES = ["failed", "denied", "loading", "stale"]; // the first that occurs is the view's

export class Freshness {
  #changed;
  #overview; // its requests also show whether the member is alive
  #resources = []; // those of the current view
  #ledAt = 0; // when the member last reported a leader
  #wasHealthy = true;

  constructor(changed) {
    this.#changed = changed;
    const load = (signal) => request("overview", { signal, timeoutMs: OVERVIEW_TIMEOUT_MS });
    const options = { pollMs: () => OVERVIEW_POLL_MS };
    this.#overview = new Resource(load, options, () => this.#onOverview());
  }

  /** The last known cluster status and user, or null. */
  get overview() {
    return this.#overview.data;
  }

  get isConnected() {
    return this.#overview.error === null;
  }

  /** Creates a resource for the current view. See `Resource` for the arguments. */
  load(load, options = {}) {
    const resource = new Resource(load, options, this.#changed);
    this.#resources = [...this.#open(), resource];
    return resource;
  }

  /** Closes the resources of the current view. */
  leave() {
    for (const each of this.#open()) each.close();
  }

  pause(forget = false) {
    for (const each of [this.#overview, ...this.#open()]) each.pause(forget);
  }

  resume() {
    for (const each of [this.#overview, ...this.#open()]) each.resume();
  }

  /**
   * Returns the state of the view. If it may be out of date, `doubt` has the reason and the time
   * of the last confirmation, or 0 if that is unknown.
   */
  assess(needsLeader) {
    const states = this.#open().map((each) => each.state);
    const doubt = this.#doubt(needsLeader);
    const state = STATES.find((each) => states.includes(each)) ?? (doubt ? "stale" : "current");
    return { state, doubt };
  }

  #doubt(needsLeader) {
    const { data, error, confirmedAt } = this.#overview;
    const hasNoLeader = needsLeader && data?.cluster.leader === "";
    if (error) {
      const reason = error.status === 0 ? `Connection lost. ${error.message}` : error.message;
      return { reason, since: hasNoLeader ? this.#ledAt : confirmedAt };
    }
    if (hasNoLeader) {
      return { reason: "This member has no leader, so it may lack changes.", since: this.#ledAt };
    }
    const [oldest] = this.#open().filter((each) => each.state === "stale")
      .sort((a, b) => a.confirmedAt - b.confirmedAt);
    return oldest ? { reason: oldest.error.message, since: oldest.confirmedAt } : null;
  }

  #onOverview() {
    const isHealthy = this.isConnected && this.overview.cluster.leader !== "";
    if (isHealthy) this.#ledAt = Date.now();
    if (isHealthy && !this.#wasHealthy) for (const each of this.#open()) each.resume();
    this.#wasHealthy = isHealthy;
    this.#changed();
  }

  #open() {
    return this.#resources.filter((each) => !each.isClosed);
  }
}
