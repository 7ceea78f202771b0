// Text forms of bytes, sizes and durations.

export const toBytes = (base64) => Uint8Array.from(atob(base64), (c) => c.charCodeAt(0));
const toBinary = (bytes) => Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");
export const toBase64 = (bytes) => btoa(toBinary(bytes));
const utf8 = (text) => new TextEncoder().encode(text);
export const fromText = (text) => toBase64(utf8(text));
const hex = (number, digits = 2) => number.toString(16).padStart(digits, "0");

/** Returns `bytes` as a string, or `undefined` if they are not UTF-8. */
export function toText(bytes) {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return undefined;
  }
}

/**
 * Returns a key for display, without the prefix `parent`. Backslashes, invalid UTF-8 and invisible
 * characters become `\xNN`, so that a key cannot hide or reorder text.
 */
export function showKey(key, parent = "") {
  const bytes = toBytes(key).subarray(atob(parent).length);
  const escape = (bytes) => Array.from(bytes, (byte) => `\\x${hex(byte)}`).join("");
  return (
    toText(bytes)?.replace(/[\p{C}\\]|\s$/gu, (c) => escape(utf8(c))) ??
    toBinary(bytes).replace(/[^ -~]|\\/g, (c) => escape([c.charCodeAt(0)]))
  );
}

/** Returns the start of a value for display, escaped like a key. */
export function showStart(value) {
  const bytes = toBytes(value.slice(0, 64));

  // Do not cut a UTF-8 character, which has up to three continuation bytes.
  let end = 40;
  while (end > 37 && (bytes[end] & 0xc0) === 0x80) end--;
  return showKey(toBase64(bytes.subarray(0, end))) + (end < bytes.length ? "…" : "");
}

/**
 * The inverse of `showKey`. Throws if a backslash does not start an escape, or starts one that
 * `showKey` never writes, because `build\x64` is more likely a path than a spelling of `buildd`.
 */
export function parseKey(text) {
  const unescape = (_, byte) => {
    if (!byte)
      throw new Error("A backslash must start a byte such as \\xff. Type \\x5c for a backslash.");

    const character = String.fromCharCode(parseInt(byte, 16));
    if (character !== "\\" && /[!-~]/.test(character))
      throw new Error(`\\x${byte} means "${character}". Type that, or \\x5c for a backslash.`);
    return character;
  };
  return btoa(toBinary(utf8(text)).replace(/\\(?:x([0-9a-fA-F]{2}))?/g, unescape));
}

export function hexDump(bytes) {
  const lines = [];
  for (let offset = 0; offset < bytes.length; offset += 16) {
    const row = bytes.subarray(offset, offset + 16);
    const digits = Array.from(row, (byte) => hex(byte)).join(" ");
    lines.push(`${hex(offset, 6)}  ${digits.padEnd(47)}  ${toBinary(row).replace(/[^ -~]/g, ".")}`);
  }
  return lines.join("\n");
}

const rounded = (number) => Number(number.toPrecision(3));
export const count = (number) =>
  number.toLocaleString("en", { maximumFractionDigits: number < 10 ? 1 : 0 });
export const plural = (number, noun) => `${count(number)} ${noun}${number === 1 ? "" : "s"}`;

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, rounded(bytes))) / 3));
  return `${rounded(Math.round(bytes) / 1000 ** power)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

export function duration(seconds) {
  if (seconds === 0) return "0 s";
  if (seconds < 1) return `${rounded(seconds * 1000)} ms`;
  if (seconds < 120) return `${count(seconds)} s`;
  if (seconds < 7200) return `${count(seconds / 60)} min`;
  return seconds < 172800 ? `${count(seconds / 3600)} h` : `${count(seconds / 86400)} days`;
}

export const ago = (ms) => `${duration(Math.round(ms / 1000))} ago`;

/** Returns the local time `ms` before now. */
export const timeBefore = (ms) => timeAt(Date.now() - ms);

/** Returns a Unix time in milliseconds as local time, with the date unless it is today. */
export function timeAt(ms) {
  const time = new Date(ms);
  const isToday = time.toDateString() === new Date().toDateString();
  const clock = time.toTimeString().slice(0, 8);
  return isToday ? clock : `${time.toLocaleDateString()} ${clock}`;
}
