// Reads and writes the versions of one key.

import { find, pages, raw, request } from "./api.js";
import { fromBase64, jsonOf, textOf } from "./values.js";

const KEY = "keys/-"; // the key is in the query, because proxies rewrite the slashes in a path

/** Returns the key's current version or null, and the first `pageCount` pages of its versions. */
export async function readKey(path, pageCount, signal) {
  const query = { key: raw(path), history: true };
  const listed = [];
  for await (const page of pages(KEY, { query, cursor: "revision", signal })) {
    if (listed.push(page) === pageCount) break;
  }
  const now = await find(KEY, { query: { key: raw(path), as: "json" }, signal });
  return {
    revision: listed[0].revision,
    now: now && decoded(now),
    versions: listed.flatMap((each) => each.versions).map(decoded),
    hasMore: Boolean(listed.at(-1).next),
  };
}

/** Returns the key's `entry` at a revision, or the `reason` why there is none. */
export async function readVersion(path, revision, signal) {
  const query = { key: raw(path), revision };
  try {
    // Only the history has deletions, and the version that a compaction has left.
    const { versions } = await request(KEY, { query: { ...query, history: true }, signal });
    const entry = String(versions[0]?.mod_revision) === revision ? versions[0]
      : await request(KEY, { query: { ...query, as: "json" }, signal });
    return { entry: decoded(entry) };
  } catch (error) {
    if (error.code === "not_kept") {
      return { reason: `Revision ${revision} has been compacted, so its value is gone.` };
    }
    if (!["not_found", "invalid"].includes(error.code)) throw error;
    return { reason: error.message };
  }
}

/** Writes a value if the `condition` headers hold. It keeps the lease and other APIs' data. */
export const writeKey = (path, text, condition) => request(KEY, {
  method: "PUT", query: { key: raw(path), preserve: true }, body: text, headers: condition,
});

export const deleteKey = (path, condition) => request(KEY, {
  method: "DELETE", query: { key: raw(path), preserve: true }, headers: condition,
});

/** Returns the condition that a version is still the current one. */
export const ifUnchanged = (version) => ({ "If-Match": `"${version.mod_revision}"` });

function decoded(data) {
  const bytes = fromBase64(data.value);
  const text = textOf(bytes);
  return { ...data, bytes, text, json: text === null ? null : jsonOf(text) };
}
