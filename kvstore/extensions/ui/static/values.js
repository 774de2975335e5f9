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
