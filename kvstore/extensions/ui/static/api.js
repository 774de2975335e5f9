// Client for the public HTTP API of the member that served the web UI. Every request has a timeout.

const BASE = new URL("api/v1/", document.baseURI);
const DOT_SEGMENT = /(^|\/)(\.|%2e){1,2}(\/|$)/i; // the browser would request another path
const USE_CLI = "Use the kvstore command instead.";
const MAY_BE_APPLIED = "The change may have been applied; check the current state.";
const PROXY_STATUSES = [502, 503, 504];
const PAGE_SIZE = 5000;

// A timeout limits how long the member may be silent, so a large response may take longer.
export const READ_TIMEOUT_MS = 10_000; // a member without a quorum reports that after 7 s
const READ_TIMEOUT_MAX_MS = 80_000;
const WRITE_TIMEOUT_MS = 20_000;
const STREAM_TIMEOUT_MS = 20_000; // an idle stream has a keepalive every 15 s

/** The doubled timeout of each kind of request that has timed out, so that slow reads succeed. */
const longerTimeouts = new Map();

/** Turns a message into a sentence, so that its advice can follow it. */
const sentence = (text) =>
  text.replace(/^\p{Ll}/u, (first) => first.toUpperCase()).replace(/(?<![.?!])$/, ".");

/** A failed API request, with a message and a suggested remedy. `status` is 0 without a reply. */
export class ApiError extends Error {
  constructor(status, data) {
    super(sentence(data.message));
    this.status = status;
    this.code = data.error ?? "";
    this.advice = data.do ?? "";
  }
}

const loginCallbacks = new Set();

/** Registers a callback for responses that require a login. */
export const onLoginRequired = (callback) => loginCallbacks.add(callback);

/** Joins path segments, escaping each one. */
export const path = (...parts) => parts.map(encodeURIComponent).join("/");

/** Marks a query value as already percent-encoded. */
export const raw = (encoded) => ({ encoded });

/** Sends a request and returns the JSON response. Throws ApiError on failure. */
export async function request(route, options = {}) {
  let text = "";
  for await (const chunk of exchange(route, options)) text += chunk;
  options.signal?.throwIfAborted(); // the caller no longer needs the result
  const data = parse(text);
  if (data === null) throw unanswered("The response is not from a member.", options.method);
  return data;
}

/** Like `request`, but returns null if the subject of the request does not exist. */
export const find = (route, options) => request(route, options).catch(nullIfMissing);

function nullIfMissing(error) {
  if (error.code === "not_found") return null;
  throw error;
}

/**
 * Yields the pages of a list, each requested only when the caller continues. `cursor` is the
 * parameter that takes a page's `next`. `firstLimit` sets the size of the first page.
 */
export async function* pages(route, { query, cursor = "after", firstLimit, signal }) {
  let position = { limit: firstLimit };
  for (;;) {
    const page = await request(route, { query: { ...query, ...position }, signal });
    yield page;
    if (!page.next) return;
    position = { [cursor]: page.next, limit: firstLimit && PAGE_SIZE };
  }
}

/**
 * Yields the data of each server-sent event, and null for every other sign of life. It never
 * returns, because the end of the stream is a failure too.
 */
export async function* events(query, signal) {
  let pending = "";
  for await (const chunk of exchange("events", { query, signal, timeoutMs: STREAM_TIMEOUT_MS })) {
    const lines = (pending + chunk).split("\n");
    pending = lines.pop();
    yield null;
    for (const line of lines) if (line.startsWith("data: ")) yield JSON.parse(line.slice(6));
  }
  throw unanswered("The member has closed the connection.");
}

/** Yields the text of a successful response as it arrives. */
async function* exchange(route, { query, method = "GET", body, headers, signal, timeoutMs }) {
  const url = address(route, query);
  const kind = `${route} ${[...url.searchParams.keys()]}`;
  const readMs = longerTimeouts.get(kind) ?? READ_TIMEOUT_MS;
  const limitMs = timeoutMs ?? (method === "GET" ? readMs : WRITE_TIMEOUT_MS);
  const began = performance.now();
  const silence = new AbortController();

  async function inTime(step) {
    const timer = setTimeout(() => silence.abort(), limitMs);
    try {
      return await step;
    } catch {
      signal?.throwIfAborted();
      if (!silence.signal.aborted) throw unanswered("Cannot reach the member.", method);
      longerTimeouts.set(kind, Math.min(2 * readMs, READ_TIMEOUT_MAX_MS));
      throw unanswered(`The member has not responded for ${limitMs / 1000} s.`, method);
    } finally {
      clearTimeout(timer);
    }
  }

  const response = await inTime(fetch(url, {
    method,
    signal: signal ? AbortSignal.any([signal, silence.signal]) : silence.signal,
    ...content(body, headers),
  }));
  if (performance.now() - began < READ_TIMEOUT_MS / 2) longerTimeouts.delete(kind);
  if (!response.ok) {
    const failure = rejection(response.status, await inTime(response.text()), method);
    if (failure.code === "login_needed") for (const callback of loginCallbacks) callback();
    throw failure;
  }
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (;;) {
    const { done, value } = await inTime(reader.read());
    if (done) return;
    yield value;
  }
}

/** Builds an API URL. Empty query values are omitted. */
function address(route, query = {}) {
  if (DOT_SEGMENT.test(route)) {
    throw new ApiError(400, { message: "A URL cannot contain the name . or ..", do: USE_CLI });
  }
  const params = Object.entries(query)
    .filter(([, value]) => value !== undefined && value !== null && value !== "")
    .map(([name, value]) => `${name}=${value.encoded ?? encodeURIComponent(value)}`);
  return new URL(`${route}?${params.join("&")}`.replace(/\?$/, ""), BASE);
}

/** Returns the body and the headers of a request. A string is sent as it is. */
function content(body, headers) {
  if (body === undefined) return { headers };
  const isText = typeof body === "string";
  const type = isText ? "application/octet-stream" : "application/json";
  return {
    body: isText ? body : JSON.stringify(body),
    headers: { "Content-Type": type, ...headers },
  };
}

function parse(text) {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

/** Returns the error for a response that reports a failure. A proxy may have sent it. */
function rejection(status, text, method) {
  const data = parse(text);
  if (data?.message) return new ApiError(status, data);
  if (status === 414) {
    return new ApiError(status, { message: "The name is too long for a URL.", do: USE_CLI });
  }
  if (PROXY_STATUSES.includes(status)) {
    return unanswered(`Cannot reach the member: the proxy responds with status ${status}.`, method);
  }
  return new ApiError(status, { message: `The request failed with status ${status}.` });
}

/** Returns the error for a request to which the member has not responded. */
export const unanswered = (message, method = "GET") =>
  new ApiError(0, { error: "unreachable", message, do: method === "GET" ? "" : MAY_BE_APPLIED });
