// The one way in which views get data: a resource loads it, keeps it current, retries after a
// failure, and knows whether it can be trusted.

import { ApiError, events } from "./api.js";

const RETRY_MIN_MS = 250;
const RETRY_MAX_MS = 5000;
const DENIED_RETRY_MS = 10_000; // the audit log records every denial
const COST_FACTOR = 5; // the pause after a load, as a multiple of its duration
const COST_PAUSE_MAX_MS = 5000;

export class Resource {
  /** The result of the last successful load, or null. */
  data = null;
  /** Why `data` is missing or not being kept current, or null. */
  error = null;
  /** When the member last confirmed `data`, in Unix milliseconds. */
  confirmedAt = 0;

  #load;
  #options;
  #changed;
  #requests = new AbortController(); // aborted while the resource is paused or closed
  #isClosed = false;
  #stream = null; // the AbortController of the event stream, unless there is none
  #isFollowing = false; // the member has accepted the stream
  #early = null; // during a load, the events that it may not reflect; otherwise null
  #againAt = Infinity; // when to load again after the current load
  #restsUntil = 0; // the earliest time of a load that the user has not asked for
  #retryMs = RETRY_MIN_MS;
  #timer = 0;

  /**
   * `load(signal, preview)` returns the data. The first load may pass a part of it to `preview`.
   * `changed()` is called whenever the data or its state may have changed. The options are:
   *
   * - `pollMs`: the interval between loads, or a function of the last load's duration.
   * - `topics`: the query of an event stream, which starts after the data's `revision`.
   * - `apply(data, event)`: updates the data. By default, it invalidates the resource.
   * - `pauseMs`: the least time between the loads that changes cause.
   */
  constructor(load, options, changed) {
    this.#load = load;
    this.#options = { apply: () => this.invalidate(), pauseMs: 0, ...options };
    this.#changed = changed;
    queueMicrotask(() => this.refresh()); // `load` may use the variable that holds the resource
  }

  /** One of loading, current, stale, denied and failed. */
  get state() {
    if (this.error?.status === 403) return "denied";
    if (this.data === null) return this.error ? "failed" : "loading";
    return this.error ? "stale" : "current";
  }

  get isClosed() {
    return this.#isClosed;
  }

  /** Loads the data again as soon as possible. */
  refresh() {
    this.#loadAt(0);
  }

  /** Loads the data again, but paced, because large data may change constantly. */
  invalidate() {
    this.#loadAt(this.#restsUntil);
  }

  /** Stops all requests until `resume`. With `forget`, also discards the data. */
  pause(forget = false) {
    this.#requests.abort();
    this.#unfollow();
    clearTimeout(this.#timer);
    this.#early = null;
    if (forget) this.data = this.error = null;
  }

  /** Abandons the requests in flight, and starts again. */
  resume() {
    if (this.#isClosed) return;
    this.pause();
    this.#requests = new AbortController();
    this.refresh();
  }

  close() {
    this.#isClosed = true;
    this.pause();
  }

  #loadAt(time) {
    if (this.#requests.signal.aborted) return;
    if (this.#early !== null) {
      this.#againAt = Math.min(this.#againAt, time);
      return;
    }
    clearTimeout(this.#timer);
    const delayMs = time - performance.now();
    if (delayMs > 0) this.#timer = setTimeout(() => this.#run(), delayMs);
    else this.#run();
  }

  async #run() {
    const { signal } = this.#requests;
    const began = performance.now();
    const isFirst = this.data === null;
    const preview = (part) => {
      if (!isFirst || signal.aborted) return;
      [this.data, this.confirmedAt] = [part, Date.now()];
      this.#changed();
    };
    this.#early = [];
    this.#againAt = Infinity;
    try {
      const data = await this.#load(signal, preview);
      if (!signal.aborted) this.#loaded(data, performance.now() - began);
    } catch (error) {
      if (signal.aborted) return;
      this.#early = null;
      this.#fail(error);
    }
  }

  #loaded(data, tookMs) {
    const { pollMs, topics, pauseMs } = this.#options;
    const early = this.#early;
    this.#early = null;
    this.data = data;
    this.confirmedAt = Date.now();
    const now = performance.now();
    this.#restsUntil = now + Math.max(pauseMs, Math.min(COST_FACTOR * tookMs, COST_PAUSE_MAX_MS));
    if (!topics || this.#isFollowing) this.#recover();
    else if (this.#stream === null) this.#follow(data.revision);
    if (this.#againAt === 0) this.refresh();
    else if (this.#againAt !== Infinity) this.invalidate();
    else if (typeof pollMs === "function") this.#loadAt(now + pollMs(tookMs));
    else if (pollMs) this.#loadAt(Math.max(now + pollMs, this.#restsUntil));
    for (const event of early) this.#receive(event);
    this.#changed();
  }

  #recover() {
    this.error = null;
    this.#retryMs = RETRY_MIN_MS;
  }

  /** Records a failed load or stream. The retry starts both again, so that it misses nothing. */
  #fail(error) {
    if (!(error instanceof ApiError)) reportError(error);
    this.#unfollow();
    this.error = error;
    const isDenied = this.state === "denied";
    if (isDenied) this.data = null;
    this.#loadAt(performance.now() + (isDenied ? DENIED_RETRY_MS : this.#retryMs));
    this.#retryMs = Math.min(2 * this.#retryMs, RETRY_MAX_MS);
    this.#changed();
  }

  async #follow(revision) {
    const { signal } = (this.#stream = new AbortController());
    try {
      for await (const event of events({ ...this.#options.topics, after: revision }, signal)) {
        if (signal.aborted) return;
        this.confirmedAt = Date.now();
        if (!this.#isFollowing) {
          this.#isFollowing = true;
          this.#recover();
          if (!revision) this.invalidate(); // the stream lacks the changes since the load
        }
        if (event) this.#receive(event);
        this.#changed();
      }
    } catch (error) {
      if (!signal.aborted) this.#fail(error);
    }
  }

  #receive(event) {
    if (event.anew) this.invalidate();
    else if (this.#early !== null) this.#early.push(event);
    else this.#options.apply(this.data, event);
  }

  #unfollow() {
    this.#stream?.abort();
    this.#stream = null;
    this.#isFollowing = false;
  }
}
