// Renders the lists of problems, producers, outages and losses, and dead letters.

import { html } from "./elements.js";
import { count, counted, duration, moment, plain, rate } from "./words.js";

const EVENTS_MAX = 20;
/** A cause lists this many consequences or affected components, and counts the others. */
const EFFECTS_MAX = 8;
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

/** Outages and losses, the latest first. */
export function events({ outages, losses, downtimes = [], now_ms }) {
  const outage = ({ link, state, began_ms, ended_ms, waited_lines }) => {
    const lasted = ended_ms == null ? `is ${state}` : `was ${state} for ${duration(ended_ms - began_ms)}`;
    const waited = waited_lines > 0 ? `; peak backlog ${counted(waited_lines, "metric")}` : "";
    return { began_ms, text: `${link ? `link ${link}` : "the agent"} ${lasted}${waited}` };
  };
  const loss = ({ link, reason, began_ms, lines }) => {
    const loser = link ? `link ${link}` : "the node";
    const lost = lines > 0 ? counted(lines, "metric") : "an unknown number of metrics";
    return { began_ms, text: `${loser} lost ${lost}: ${reason.replaceAll("_", " ")}` };
  };
  const downtime = ({ node, first_ms, last_ms }) => ({ began_ms: first_ms, text: `agent ${node} was not running for ${duration(last_ms - first_ms)}` });
  const all = [...outages.map(outage), ...downtimes.map(downtime), ...losses.map(loss)].sort((one, other) => other.began_ms - one.began_ms);
  const row = ({ began_ms, text }) =>
    html("li", {}, html("time", {}, began_ms ? moment(began_ms, now_ms) : "earlier"), " ", plain(text));
  return [
    html("h2", {}, "Outages and losses"),
    all.length === 0 ? html("p", {}, "none on record") : html("ol", {}, all.slice(0, EVENTS_MAX).map(row)),
    all.length > EVENTS_MAX ? html("p", {}, html("code", {}, "packetboat outages"), " lists the older ones") : null,
  ];
}

/** The most recently rejected lines. */
export function deadLetters(letters, { spool, now_ms }) {
  const row = ({ at_ms, input, sender, reason, line, hint }) =>
    html(
      "li",
      {},
      html("time", {}, moment(at_ms, now_ms)),
      ` ${plain(sender)} over ${plain(input)}: ${plain(reason).replaceAll("_", " ")} `,
      html("code", {}, plain(line)),
      hint ? ` (${plain(hint)})` : null,
    );
  const kept = `${counted(spool.rejects, "rejected line")} stored. Most recent, truncated to 200 bytes:`;
  return [
    html("h2", {}, "Dead letters"),
    html("p", {}, letters.length === 0 ? "no rejected lines" : kept),
    html("ol", {}, letters.map(row)),
  ];
}
