// Numbers, times and names as text. A number may be absent (zero) or a string, as in protobuf JSON.

const whole = new Intl.NumberFormat("en");
const short = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const sum = (items, value) => items.reduce((total, item) => total + Number(value(item) ?? 0), 0);
export const count = (value = 0) => whole.format(value);
export const plural = (value, noun) => `${count(value)} ${noun}${Number(value) === 1 ? "" : "s"}`;
export const compact = (value = 0) => short.format(Math.round(value * 100) / 100);
export const rate = value => `${compact(value)}/s`;
export const percent = share => `${Math.round(share * 100)} %`;

export function bytes(value = 0) {
  const rounded = Number(Math.round(value).toPrecision(3));
  const power = Math.min(5, Math.floor(Math.log10(Math.abs(rounded) || 1) / 3));
  return `${short.format(rounded / 1000 ** power)} ${["B", "kB", "MB", "GB", "TB", "PB"][power]}`;
}

/** Formats seconds, or a protobuf duration such as "1.5s". */
export function duration(value = 0) {
  const seconds = parseFloat(value);
  if (seconds > 0 && seconds < 0.9995) return `${compact(seconds * 1000)} ms`;
  if (seconds < 120) return `${compact(seconds)} s`;
  if (seconds < 2 * 3600) return `${Math.round(seconds / 60)} min`;
  return seconds < 2 * 86400 ? `${Math.round(seconds / 3600)} h` : `${count(Math.round(seconds / 86400))} days`;
}

/** Formats the distance from now to a time. */
export function relative(time) {
  const seconds = Math.round((new Date(time) - Date.now()) / 1000);
  return seconds > 0 ? `in ${duration(seconds)}` : `${duration(Math.abs(seconds))} ago`;
}

export const clock = (milliseconds, timeStyle = "medium") =>
  new Date(milliseconds).toLocaleTimeString([], { timeStyle, hourCycle: "h23" });

export const capitalized = text => text.charAt(0).toUpperCase() + text.slice(1);

/** Formats a value of a protobuf enum: "CAUSE_NO_POLLERS" becomes "No pollers". */
export const label = (value, prefix) => capitalized(value.replace(prefix, "").replaceAll("_", " ").toLowerCase());

/** Escapes the characters with which a name could hide a part of itself, or reverse the text around it. */
export const printable = (text = "") =>
  text.replace(/(?![\n\t])[\p{Cc}\p{Bidi_Control}]/gu, it => `\\u{${it.codePointAt(0).toString(16)}}`);
