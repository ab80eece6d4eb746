// Formats numbers, times and untrusted text in the same way as `packetboat status`. All times are in UTC.

const SECOND = 1000;
const MINUTE = 60 * SECOND;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

const grouped = new Intl.NumberFormat("en");
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

/** `3,100,000` */
export function count(number) {
  return grouped.format(Math.round(number));
}

/** `1 batch` or `1,200 batches` */
export function counted(number, singular, plural = `${singular}s`) {
  return `${count(number)} ${number === 1 ? singular : plural}`;
}

/** `3.1M` */
export function brief(number) {
  return compact.format(number);
}

/** `1,234/s`, or `0.2/s` for a slow one. */
export function rate(perSecond) {
  const digits = perSecond > 0 && perSecond < 9.95 ? Math.max(perSecond, 0.1).toFixed(1) : count(perSecond);
  return `${digits}/s`;
}

/** The prefix for the figures of a site's backlog: `~` if they are estimated. */
export const accuracyOf = ({ source }) => (source === "measured" ? "" : "~");

/** `12.0 MiB` or `1.5 GiB` */
export function size(bytes) {
  const mib = bytes / 2 ** 20;
  return mib >= 1024 ? `${(mib / 1024).toFixed(1)} GiB` : `${mib.toFixed(1)} MiB`;
}

/** `5s`, `2m`, `1h 5m` or `3d 4h` */
export function duration(ms) {
  const [seconds, minutes, hours] = [SECOND, MINUTE, HOUR].map((unit) => Math.round(Math.max(ms, 0) / unit));
  if (seconds < 60) return `${seconds}s`;
  if (minutes < 60) return `${minutes}m`;
  const [large, small, units] = ms < DAY - MINUTE / 2 ? [minutes, 60, "hm"] : [hours, 24, "dh"];
  const rest = large % small;
  return Math.floor(large / small) + units[0] + (rest ? ` ${rest}${units[1]}` : "");
}

/** How long a spool would last, as in `1d 2h` or `over 30d`. */
export function capacity(seconds) {
  return seconds * SECOND > 30 * DAY ? "over 30d" : duration(seconds * SECOND);
}

/** `10:32 UTC`, with the date if it differs from the date of `now`. */
export function moment(ms, now) {
  return `${minute(ms, now)} UTC`;
}

/** `10:32 to 10:40 UTC`. A `first` of 0 is unknown, and so is the `last` of a period that has not ended. */
export function period(first, last, now) {
  if (last == null) return `since ${moment(first, now)}`;
  if (first === 0) return last === 0 ? "at an unknown time" : `before ${moment(last, now)}`;
  return minute(first, last) === minute(last, last) ? moment(first, now) : `${minute(first, now)} to ${moment(last, first)}`;
}

/** Like `moment`, for a place that already shows the zone. */
export function minute(ms, now) {
  const [day, time] = iso(ms);
  return day === iso(now)[0] ? time.slice(0, 5) : `${day} ${time.slice(0, 5)}`;
}

/** `10:32:05 UTC` */
export function second(ms) {
  return `${iso(ms)[1].slice(0, 8)} UTC`;
}

function iso(ms) {
  // Another node may report a timestamp outside the range of `Date`.
  return new Date(ms).toJSON()?.split("T") ?? ["unknown", ""];
}

/** Escapes invisible and bidirectional control characters in untrusted text, as in `\u{202e}`. */
export function plain(text) {
  return text.replace(/(?! )[\p{C}\p{Z}\p{Default_Ignorable_Code_Point}]/gu, (found) => `\\u{${found.codePointAt(0).toString(16)}}`);
}
