// Renders key values as text, indented JSON or a hex dump.

/** Decodes a base64 value from the API. */
export const fromBase64 = (text) => Uint8Array.from(atob(text), (each) => each.charCodeAt(0));

/** Decodes bytes as UTF-8 text, or returns null if they are binary. */
export function textOf(bytes) {
  try {
    const text = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
    // Control characters other than whitespace indicate a binary format.
    return /[\0-\x08\x0e-\x1f]/.test(text) ? null : text;
  } catch {
    return null;
  }
}

/** Indents JSON without altering its numbers or strings. Returns null for other text. */
export function jsonOf(text) {
  try {
    if (typeof JSON.parse(text) !== "object") return null;
  } catch {
    return null;
  }
  let depth = 0;
  const line = () => `\n${"  ".repeat(depth)}`;
  return text.replace(
    /"(?:[^"\\]|\\.)*"|[{[]\s*[}\]]|[{}[\],:]|\s+/g,
    (part) => {
      if (part.trim() === "") return "";
      if (part[0] === '"') return part;
      if (part.length > 1) return part[0] + part.at(-1);
      if (part === ":") return ": ";
      if (part === ",") return part + line();
      if (part === "{" || part === "[") {
        depth += 1;
        return part + line();
      }
      depth -= 1;
      return line() + part;
    },
  );
}

/** Returns a hex dump with 16 bytes per line. */
export function hexOf(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const part = [...bytes.subarray(at, at + 16)];
    const numbers = part.map((each) => each.toString(16).padStart(2, "0")).join(" ");
    const chars = part.map((each) => (each > 31 && each < 127 ? String.fromCharCode(each) : "·"));
    lines.push(`${at.toString(16).padStart(6, "0")}  ${numbers.padEnd(47)}  ${chars.join("")}`);
  }
  return lines.join("\n");
}

const RESYNC_LINES = 1000; // the longest change after which unchanged lines are recognized

/**
 * Gives an edited text the line ends of the original, which a textarea has all turned into LF.
 * An unchanged line keeps its own, and any other gets that of the line it replaces or follows.
 */
export function withLineEnds(original, edited) {
  const ends = original.match(/\r\n?|\n/g) ?? ["\n"];
  const [old, next] = [original.split(/\r\n?|\n/), edited.split("\n")];
  const sources = []; // for each edited line, the original one that supplies its end
  let [oldEnd, nextEnd] = [old.length, next.length];
  while (oldEnd && nextEnd && old[oldEnd - 1] === next[nextEnd - 1]) sources[--nextEnd] = --oldEnd;

  /** Returns how many lines to skip in each text to reach the nearest equal ones. */
  function skip(from, to) {
    for (let total = 0; total <= RESYNC_LINES; total += 1) {
      for (let removed = 0; removed <= total; removed += 1) {
        const [a, b] = [from + removed, to + total - removed];
        if (a < oldEnd && b < nextEnd && old[a] === next[b]) return [removed, total - removed];
      }
    }
    return [oldEnd - from, nextEnd - to];
  }

  for (let [from, to] = [0, 0]; to < nextEnd; from += 1, to += 1) {
    const [removed, added] = skip(from, to);
    for (let at = 0; at < added; at += 1) sources[to + at] = from + Math.min(at, removed - 1);
    [from, to] = [from + removed, to + added];
    if (to < nextEnd) sources[to] = from;
  }
  const endOf = (at) => ends[Math.max(0, Math.min(sources[at], ends.length - 1))];
  return next.map((line, at) => (at < next.length - 1 ? line + endOf(at) : line)).join("");
}
