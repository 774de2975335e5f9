// Keys are arbitrary bytes. URLs carry them in a canonical percent-encoded form.

const escape = (char) => `%${char.charCodeAt(0).toString(16).toUpperCase().padStart(2, "0")}`;

/** Returns the canonical encoding of user input. */
export const encode = (text) => canonical(encodeURIComponent(text));

/** Returns the canonical form of an already percent-encoded key. */
export const canonical = (path) => bytesOf(path).replace(/[^\w.~-]/g, escape);

/** Decodes a key for display. Invalid UTF-8 stays encoded. */
export function decode(path) {
  try {
    return decodeURIComponent(path);
  } catch {
    return path;
  }
}

/** Returns a string with one character for each byte of a key, which sorts as the store does. */
export const bytesOf = (path) =>
  path.replace(/%([0-9a-f]{2})/gi, (_, digits) => String.fromCharCode(parseInt(digits, 16)));

/** Returns a link to a key, with its slashes unescaped for readability. */
export const keyLink = (path, query) =>
  `#/keys/${path.replaceAll("%2F", "/")}${query ? `?${query}` : ""}`;
