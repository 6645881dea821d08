// Numbers and times as people read them.

/** @type {[number, string][]} */
const TIME_UNITS = [
  [86400, "day"],
  [3600, "hour"],
  [60, "minute"],
  [1, "second"],
];
const FULL_TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "long" });

/** @param {number} number @param {string} one @param {string} [many] */
export const count = (number, one, many = `${one}s`) =>
  `${number.toLocaleString()} ${number === 1 ? one : many}`;

/** @param {number} bytes */
export function size(bytes) {
  const power = Math.min(Math.floor(Math.log2(bytes || 1) / 10), 4);
  const figure = bytes / 1024 ** power;
  const unit = ["B", "KiB", "MiB", "GiB", "TiB"][power];
  return `${figure.toFixed(power > 0 && figure < 10 ? 1 : 0)} ${unit}`;
}

/**
 * In the largest unit that says it exactly, or that fits twice.
 * @param {number} seconds
 */
export function duration(seconds) {
  const fits = (/** @type {number} */ unit) => seconds === unit || seconds >= 2 * unit;
  const [unit, name] = TIME_UNITS.find(([unit]) => fits(unit)) ?? [1, "second"];
  return count(Math.round(seconds / unit), name);
}

/** @param {string | number} time */
export const moment = (time) => FULL_TIME.format(new Date(time));

/**
 * The value of an input for a local date and time.
 * @param {number} time
 */
export const inputTime = (time) =>
  new Date(time - new Date(time).getTimezoneOffset() * 60e3).toISOString().slice(0, 19);

/**
 * The byte of the WAL that an LSN names.
 * @param {string} lsn
 */
export function lsnNumber(lsn) {
  const [high, low] = lsn.split("/").map((half) => parseInt(half, 16));
  return high * 2 ** 32 + low;
}

/**
 * The API's messages begin in lower case and have no full stop.
 * @param {string} text
 */
export const sentence = (text) =>
  text.charAt(0).toUpperCase() + text.slice(1) + (/[.?]$/.test(text) ? "" : ".");

/** @param {unknown} error */
export const reason = (error) => sentence(error instanceof Error ? error.message : String(error));

/**
 * How far a followed branch is behind its source.
 * @param {import("./api.js").Import} own
 */
export function lag({ state, progress }) {
  if (state === "copying") return "being copied";
  if (state === "failed") return "no longer followed";
  return progress ? `${(progress.lag_millis / 1000).toFixed(1)} s behind` : "not heard from";
}
