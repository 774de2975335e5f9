// The server-sent event stream shared by all views. It is closed while the tab is hidden.

import { address } from "./api.js";

export class Live {
  #onEvent;
  #onState;
  #topics = null;
  #revision = 0; // all changes up to this revision have been received
  #source = null;
  #retry = 0;
  state = "";

  /** `onEvent(kind, data)` receives events; `onState(state, before)` receives "on" or "lost". */
  constructor(onEvent, onState) {
    this.#onEvent = onEvent;
    this.#onState = onState;
    document.addEventListener("visibilitychange", () => this.#sync());
  }

  /** Replaces the subscription with `topics`, starting after `revision`. */
  follow(topics, revision = 0) {
    if (String(address("", topics)) === String(address("", this.#topics ?? {}))) return;
    this.#topics = topics;
    this.#revision = revision;
    this.#close();
    this.#sync();
  }

  stop() {
    this.#topics = null;
    this.#close();
  }

  #sync() {
    // Browsers allow only six connections per server, and each tab's stream would occupy one.
    if (document.hidden) this.#close();
    else if (this.#source === null && this.#topics) this.#open();
  }

  #open() {
    const url = address("events", { ...this.#topics, after: this.#revision || "" });
    const source = (this.#source = new EventSource(url));
    source.onopen = () => this.#setState("on");
    source.onerror = () => {
      this.#setState("lost");
      // The browser reconnects by itself unless the server rejected the request. In that case,
      // notify the page so that it can find the cause.
      if (source.readyState !== EventSource.CLOSED) return;
      this.#onState("lost", "lost");
      this.#close();
      this.#retry = setTimeout(() => this.#sync(), 2000);
    };
    for (const kind of ["services", "cluster", "keys"]) {
      source.addEventListener(kind, (event) => {
        this.#revision = Number(event.lastEventId);
        this.#onEvent(kind, JSON.parse(event.data));
      });
    }
  }

  #close() {
    clearTimeout(this.#retry);
    this.#source?.close();
    this.#source = null;
  }

  #setState(state) {
    const before = this.state;
    this.state = state;
    if (before !== state) this.#onState(state, before);
  }
}
