// Client for the public HTTP API of the member that served the web UI.

const BASE = new URL("api/v1/", document.baseURI);
const DOT_SEGMENT = /(^|\/)(\.|%2e){1,2}(\/|$)/i; // the browser would request another path
const USE_CLI = "Use the kvstore command instead.";

/** A failed API request, with a message and a suggested remedy. */
export class ApiError extends Error {
  constructor(status, data) {
    super(data.message ?? `The request failed with status ${status}.`);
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

/** Builds an API URL. Empty query values are omitted. */
export function address(route, query = {}) {
  const params = Object.entries(query)
    .filter(([, value]) => value !== undefined && value !== null && value !== "")
    .map(([name, value]) => `${name}=${value.encoded ?? encodeURIComponent(value)}`);
  return new URL(`${route}?${params.join("&")}`.replace(/\?$/, ""), BASE);
}

/** Sends a request and returns the JSON response. Throws ApiError on failure. */
export async function request(route, { query, method = "GET", body, headers, signal } = {}) {
  if (DOT_SEGMENT.test(route)) {
    throw new ApiError(400, { message: "A URL cannot contain the name . or ..", do: USE_CLI });
  }
  const url = address(route, query);
  const init = { method, signal, headers: { Accept: "application/json", ...headers } };
  if (body !== undefined) {
    const isText = typeof body === "string";
    init.headers["Content-Type"] ??= isText ? "application/octet-stream" : "application/json";
    init.body = isText ? body : JSON.stringify(body);
  }
  let response;
  try {
    response = await fetch(url, init);
  } catch (error) {
    if (error.name === "AbortError") throw error;
    const advice = method === "GET"
      ? "The request will be retried when the member is reachable."
      : "The change may have been applied; check the current state.";
    const message = "Cannot reach the member.";
    throw new ApiError(0, { error: "unreachable", message, do: advice });
  }
  const data = await response.json().catch(() => ({}));
  signal?.throwIfAborted(); // the caller no longer needs the result
  if (response.ok) return data;
  if (response.status === 414) {
    throw new ApiError(414, { message: "The name is too long for a URL.", do: USE_CLI });
  }
  const failure = new ApiError(response.status, data);
  if (response.status === 401) for (const callback of loginCallbacks) callback(failure);
  throw failure;
}
