// Renders the lists of problems, producers, incidents and dead letters.

import { html } from "./elements.js";
import { count, counted, duration, moment, period, plain, rate } from "./words.js";

/** A cause lists this many consequences or affected components, and counts the others. */
const EFFECTS_MAX = 8;
/** An incident names this many sites, or else counts them. */
const SITES_MAX = 4;
export const MARKS = { critical: "✕", warning: "▲", affected: "↳", info: "i", unknown: "?", ok: "✓" };

/** The icon for a severity or level. */
export function mark(severity) {
  return html("span", { "aria-hidden": "true" }, MARKS[severity]);
}

/** The causes, worst first. Beneath each are its `consequences` on a node, or the `affected` components in a mesh. */
export function problems({ problems, consequences = [], now_ms }) {
  if (problems.length === 0) return html("p", {}, "✓ No problems");
  const item = (problem) => {
    const { severity, headline, subject, text, since_ms, remedy, affected = [] } = problem;
    const effects = capped(consequences.filter((it) => findCause(it, problems) === problem).map((it) => `${it.subject}: ${it.text}`));
    if (affected.length > 0) effects.push(`affects ${capped(affected).join(", ")}`);
    return html(
      "li",
      { class: severity },
      html("p", { class: "severity" }, mark(severity), ` ${severity}`),
      html("h2", {}, plain(headline ?? subject), " ", html("span", { class: headline && "details" }, plain(headline ? `${subject}: ${text}` : text))),
      since_ms == null ? null : html("p", { class: "since" }, `since ${moment(since_ms, now_ms)}`),
      html("p", { class: "remedy" }, withCommands(remedy)),
      effects.length > 0 ? html("div", { class: "effects" }, effects.map((it) => html("p", {}, mark("affected"), ` ${plain(it)}`))) : null,
    );
  };
  return html("ul", {}, problems.map(item));
}

/** The worst of the `problems` of the component that has caused a consequence. */
export function findCause({ caused_by }, problems) {
  return problems.find(({ component }) => ["kind", "name", "to"].every((key) => component[key] === caused_by[key]));
}

const capped = (all) => (all.length > EFFECTS_MAX ? [...all.slice(0, EFFECTS_MAX), `and ${count(all.length - EFFECTS_MAX)} more`] : all);

/** Renders backticked commands as code. One click selects a command. */
function withCommands(text) {
  return text.split("`").map((part, place) => (place % 2 ? html("code", {}, plain(part)) : plain(part)));
}

/** The top producers. Mesh entries have a `node`; single-node entries have a `share` and an `example`. */
export function producers(all) {
  if (all.length === 0) return null;
  const row = ({ client, input, node, metrics_per_second, share, example }) =>
    html(
      "li",
      {},
      html("span", {}, plain(client), " ", html("small", {}, plain(node == null ? [input, example].filter(Boolean).join(", such as ") : `${input} at ${node}`))),
      html("b", {}, " ", rate(metrics_per_second)),
      share == null ? null : html("span", { class: "share" }, ` ${count(100 * share)}%`),
    );
  return [html("h2", {}, "Top producers"), html("ol", {}, all.map(row))];
}

/** The latest incidents of a node or a mesh. */
export function incidents({ events, events_summary, now_ms }) {
  const row = ({ first_ms, last_ms, filled_ms, is_over, is_loss, lost, sites, site_count, text }) => {
    const lasted = first_ms > 0 && last_ms - first_ms >= 1000 ? ` (${duration(last_ms - first_ms)})` : "";
    const affected = site_count > SITES_MAX ? counted(site_count, "site") : sites.map(plain).join(", ");
    const filled = filled_ms == null ? !is_over && "gap not filled yet" : `gap filled at ${moment(filled_ms, first_ms)}`;
    return html(
      "li",
      {},
      html("p", {}, html("time", {}, period(first_ms, last_ms, now_ms), lasted), " ", html("b", { class: is_loss ? "lost" : null }, is_loss ? [mark("warning"), " "] : null, `lost: ${lost}`)),
      html("p", {}, plain(text)),
      html("p", {}, html("small", {}, [affected && `affected ${affected}`, filled].filter(Boolean).join("; "))),
    );
  };
  const list = [html("ol", {}, events.map(row)), html("p", {}, html("small", {}, html("code", {}, "packetboat outages -t"), " lists the whole history of the mesh."))];
  return [html("h2", {}, "Incidents"), html("p", {}, plain(events_summary)), events.length > 0 ? list : null];
}

/** The latest rejected line of each sender and reason, and the latest metric without a value of each sender. */
export function deadLetters(letters, { spool, now_ms, troubled_clients, nan_producers = [] }) {
  // Only a sample of the lines is stored. The status counts them all, but only for a few minutes.
  const amount = (sender, reason, stored) => {
    const total = troubled_clients.find(({ client, trouble }) => client === sender && trouble === "lines")?.reasons?.[reason];
    return total >= stored ? count(total) : `at least ${count(stored)}`;
  };
  const nanRow = ({ last_ms, input, client, metric }) =>
    html("li", {}, html("p", {}, html("time", {}, moment(last_ms, now_ms)), " ", html("b", {}, plain(client)), " ", html("small", {}, `over ${plain(input)}`)), html("code", {}, plain(metric)));
  const row = ({ at_ms, input, sender, reason, line, hint, count: lines }) =>
    html(
      "li",
      {},
      html("p", {}, html("time", {}, moment(at_ms, now_ms)), " ", html("b", {}, plain(sender)), " ", html("small", {}, `over ${plain(input)}, ${amount(sender, reason, lines)} like this`)),
      html("code", {}, plain(line)),
      html("p", {}, withCommands(sentence(hint ?? reason))),
    );
  const stored = [`${count(spool.rejects)} stored. These are the latest per sender and reason; `, html("code", {}, "packetboat spool dead-letters"), " prints all."];
  return [
    html("h2", {}, "Rejected lines"),
    letters.length === 0 ? html("p", {}, "none on record") : [html("ol", {}, letters.map(row)), html("p", {}, html("small", {}, stored))],
    nan_producers.length === 0 ? null : [html("h2", {}, "Dropped because the value is NaN"), html("ol", {}, nan_producers.slice(0, EFFECTS_MAX).map(nanRow))],
  ];
}

const sentence = (text) => `${text.charAt(0).toUpperCase()}${text.slice(1)}.`;

/** A button that expands or collapses a `list` of `total` items, which has `shown` items while it is collapsed. */
export function moreButton(list, total, shown, isExpanded) {
  if (total <= shown) return null;
  const text = isExpanded ? `show only the worst ${shown}` : `${count(total)} ${list} in total: show more`;
  return html("button", { type: "button", value: list, "aria-expanded": isExpanded }, text);
}
