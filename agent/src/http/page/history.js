// Draws the recent history: one small graph per metric, all with the same time axis.

import { html, svg } from "./elements.js";
import { brief, count, minute, plain, rate, size } from "./words.js";

const MINUTE = 60_000;
/** Candidate intervals between axis labels, in minutes. */
const STEPS = [1, 2, 5, 10, 15, 30, 60, 120, 180];
const LABELS_MAX = 6;
/** The minimum window for a rate, in ms. Shorter windows are too noisy. */
const RATE_OVER = 20_000;
/** The inner size of a graph. The browser stretches it. */
const [WIDTH, HEIGHT] = [1000, 100];
/** The positions of the y axis labels, as fractions of the axis maximum. */
const TICKS = [0, 0.5, 1];
const [MIB, GIB] = [2 ** 20, 2 ** 30];

/** The `minutes` of a `/history.json` before a `/status.json`. `cursor`, from 0 to 1, selects the time whose values are displayed. */
export function timeOf({ points }, { now_ms: until }, minutes, cursor) {
  const from = Math.max(until - minutes * MINUTE, points[0][0]);
  return { from, until, at: from + cursor * (until - from) };
}

/** The graphs for a `/history.json`. They end with the values of a `/status.json`, which the rest of the page shows. */
export function graphs({ links, points }, status, time) {
  const { spool, now_ms } = status;
  // A link that was added later has no older values.
  const column = (number) => points.map((point) => [point[0], point[number] ?? 0]);
  const endingWith = (current, values) => [...values.filter(([ms]) => ms < now_ms), [now_ms, current]];
  const isSending = ({ name }) => status.kind === "consumer" || spool.links.some((it) => it.name === name);
  const sentNow = status.links.filter(isSending).reduce((total, link) => total + link.confirmed_per_second, 0);
  // Subscribers have no link that would report their rate.
  const hasSubscribers = spool.links.some(({ name, is_configured }) => is_configured && !status.links.some((it) => it.name === name));
  const [receivedRates, sentRates] = [rates(column(1)), rates(column(2))];
  const received = endingWith(receivedRates.at(-1)[1], receivedRates);
  const sent = endingWith(hasSubscribers ? sentRates.at(-1)[1] : sentNow, sentRates);
  if (status.kind === "consumer") {
    return graph({ title: "sent", values: sent, format: rate, bands: troubles(status.name, status) }, time);
  }

  // One minute's worth of metrics is a small backlog, and should look small.
  const small = 60 * Math.max(...received.map(([, value]) => value));
  const backlog = ({ name, waiting_metrics }) => ({
    title: `waiting for ${plain(name)}`,
    values: endingWith(waiting_metrics, links.includes(name) ? column(4 + links.indexOf(name)) : []),
    format: count,
    least: small,
    bands: troubles(name, status),
  });
  const fileSizes = endingWith(spool.used_bytes + spool.wal_bytes, column(3));
  return [
    ...spool.links.filter(isUsed).map(backlog),
    { title: "received", values: received, format: rate },
    { title: "sent", values: sent, format: rate },
    { title: "spool file, including held metrics", values: fileSizes, format: size, least: spool.limit_bytes / 10 },
  ].map((it) => graph(it, time));
}

/** Whether a link of the spool is in the topology or still has metrics to deliver. */
export const isUsed = ({ is_configured, backlog, waiting_metrics }) => is_configured || backlog.lines > 0 || waiting_metrics > 0;

/** Converts cumulative totals to per-second rates. */
function rates(totals) {
  return totals.slice(1).map(([ms, total], before) => {
    const isShort = ms - totals[before][0] < RATE_OVER && before > 0;
    const [since, then] = totals[isShort ? before - 1 : before];
    // The totals reset when a corrupt spool file is replaced.
    return [ms, (Math.max(0, total - then) / (ms - since)) * 1000];
  });
}

/** The time ranges of a link's outages and losses. An outage knows its `peak` backlog, which may lie between two points. */
function troubles(link, { outages, losses, now_ms }) {
  const isHere = (it) => it.link === link;
  return [
    ...outages.filter(isHere).map((it) => ({ kind: "outage", from: it.began_ms, until: it.ended_ms ?? now_ms, peak: it.waited_lines })),
    ...losses.filter(isHere).map((it) => ({ kind: "loss", from: it.began_ms, until: it.ended_ms })),
  ];
}

/** The `top` of a y axis that covers `highest`, and a `label` formatter. Half of `top` is also a round number. */
function scaleOf(highest, format) {
  const bytes = highest > 1000 * MIB ? [GIB, " GiB"] : [MIB, " MiB"];
  const [unit, suffix] = format === size ? bytes : [1, format === rate ? "/s" : ""];
  const needed = Math.max(highest / unit, format === count ? 2 : 1);
  const power = 10 ** Math.floor(Math.log10(needed));
  const top = unit * power * [1, 2, 4, 6, 8, 10].find((step) => step * power >= needed);
  return { top, label: (value) => (value === 0 ? "0" : brief(value / unit) + suffix) };
}

/** One graph. Its scale reaches to the highest value, and at least to `least`. */
function graph({ title, values, format, least = 0, bands = [] }, time) {
  const seen = values.filter(([ms]) => ms >= time.from && ms <= time.until);
  const seenBands = bands.filter(({ from, until }) => until >= time.from && from <= time.until);
  const peak = Math.max(0, ...seen.map(([, value]) => value), ...seenBands.map((it) => it.peak ?? 0));
  const [, value] = seen.findLast(([ms]) => ms <= time.at) ?? seen[0] ?? [0, 0];
  const { top, label } = scaleOf(Math.max(peak, least), format);
  const height = (tick) => `${100 * (1 - tick)}%`;
  const percent = (ms) => `${(100 * share(ms, time)).toFixed(2)}%`;
  const cursor = svg("line", { class: "cursor", x1: percent(time.at), x2: percent(time.at), y2: "100%" });
  const plot = svg(
    "svg",
    { class: "plot", role: "img", "aria-label": `${title}: ${format(value)}, at most ${format(peak)}` },
    seenBands.map((it) => band(it, time)),
    seen.length > 0 ? curve(seen, top, time) : null,
    TICKS.slice(1).map((tick) => svg("line", { class: "grid", x2: "100%", y1: height(tick), y2: height(tick) })),
    time.at < time.until ? cursor : null,
  );
  const labels = TICKS.map((tick) => svg("text", { x: "90%", y: height(tick), dy: "0.3em" }, label(tick * top)));
  return html(
    "figure",
    {},
    html("figcaption", {}, html("span", {}, title), html("b", {}, format(value)), html("small", {}, `peak ${format(peak)}`)),
    html("div", { class: "chart" }, svg("svg", { class: "scale", "aria-hidden": "true" }, labels), plot, axis(time, percent)),
  );
}

/** The position of a timestamp on the time axis, from 0 to 1. */
function share(ms, { from, until }) {
  return Math.min(1, Math.max(0, (ms - from) / (until - from)));
}

function band({ kind, from, until }, time) {
  const start = 100 * share(from, time);
  // Keep short outages visible.
  const width = Math.max(0.4, 100 * share(until, time) - start);
  return svg("rect", { class: kind, x: `${start.toFixed(2)}%`, width: `${width.toFixed(2)}%`, height: "100%" });
}

function curve(values, top, time) {
  const place = ([ms, value]) => {
    const [x, y] = [WIDTH * share(ms, time), HEIGHT * (1 - value / top)];
    return `${x.toFixed(1)} ${y.toFixed(1)}`;
  };
  const line = values.map(place).join("L");
  const [first, last] = [values[0], values.at(-1)].map(([ms]) => place([ms, 0]));
  return svg(
    "svg",
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", width: "100%", height: "100%" },
    svg("path", { class: "area", d: `M${first}L${line}L${last}Z` }),
    svg("path", { class: "line", d: `M${line}` }),
  );
}

function axis({ from, until }, percent) {
  const minutes = (until - from) / MINUTE;
  const step = MINUTE * (STEPS.find((it) => minutes / it <= LABELS_MAX) ?? STEPS.at(-1));
  const labels = [];
  for (let ms = Math.ceil(from / step) * step; ms <= until; ms += step) {
    labels.push(svg("text", { x: percent(ms), y: "80%" }, minute(ms, ms)));
  }
  return svg("svg", { class: "axis", "aria-hidden": "true" }, labels);
}
