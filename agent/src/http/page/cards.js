// The detail cards for nodes and databases.

import { html } from "./elements.js";
import { isBroken } from "./graph.js";
import { mark } from "./lists.js";
import { accuracyOf, capacity, count, duration, plain, rate } from "./words.js";

/** A backlog that drains in less than this many seconds is treated as in transit. */
const ON_THEIR_WAY = 60;

/** The card of a node. */
export function card(node) {
  const { kind, region, level, condition, what, links, queues, draining_since_ms } = node;
  const notes = [kind, region, node.version, draining_since_ms != null && condition !== "draining" && "draining"];
  return html(
    "div",
    { class: `card ${level}` },
    heading(node),
    html("p", { class: "kind" }, notes.filter(Boolean).map(plain).join(" · ")),
    causeOf(node),
    node.complete.slice(0, 1).map(completeUntil),
    what && level !== "affected" ? html("p", { class: "what" }, plain(what)) : null,
    figures({ ...ofBacklog(node), ...(node.estimate ? ofEstimate(node.estimate) : { ...ofSpool(node), ...ofNetwork(node) }) }),
    queues.map(queue),
    html("ul", { class: "links" }, links.length > 0 ? links.map((it) => link(node.hasOneBacklog ? { ...it, waiting_metrics: null } : it)) : planned(node)),
  );
}

/** The card of a database. A database reports no status, so this lists the links on its incoming edges, `ways`. */
export function databaseCard(database, ways) {
  const { kind, level, what } = database;
  const writer = ({ from, links }) =>
    links.length > 0 ? links.map((it) => link({ ...it, fetches: true, database: null, node: `${from.name}, link ${it.name}` })) : way(true, from.name, "");
  return html(
    "div",
    { class: `card ${level}` },
    heading(database),
    html("p", { class: "kind" }, kind),
    causeOf(database),
    what && level !== "affected" ? html("p", { class: "what" }, plain(what)) : null,
    html("ul", { class: "links" }, ways.map(writer)),
  );
}

function heading({ name, level, condition }) {
  return html("h2", {}, html("span", {}, plain(name)), " ", html("span", { class: "state" }, mark(level), ` ${condition}`));
}

function causeOf({ cause_text }) {
  return cause_text ? html("p", { class: "cause" }, `affected by ${plain(cause_text)}`) : null;
}

/** A site's earliest watermark across its databases. */
function completeUntil({ database, behind_seconds, waits_for }) {
  const age = behind_seconds == null ? "unknown" : `${duration(behind_seconds * 1000)} ago`;
  return html("p", { class: "complete" }, `delivered to ${plain(database)} until `, html("b", {}, age), waits_for ? plain(waits_for) : null);
}

/** What a site has accepted and is not yet in the database. */
function ofBacklog({ kind, isRelay, backlog }) {
  if (kind !== "agent") return {};
  const title = isRelay ? "own metrics waiting" : "waiting";
  if (backlog == null) return { [title]: "unknown" };

  const accuracy = accuracyOf(backlog);
  return {
    [accuracy ? `${title} (estimated)` : title]: accuracy + count(backlog.metrics),
    oldest: backlog.metrics > 0 ? accuracy + duration(backlog.oldest_seconds * 1000) : null,
    accepts: accuracy + rate(backlog.metrics_per_second),
  };
}

function ofSpool({ isRelay, waiting_metrics, full_seconds, holds_seconds }) {
  return {
    queued: isRelay && waiting_metrics > 0 ? count(waiting_metrics) : null,
    "full in": full_seconds == null ? null : capacity(full_seconds),
    "would last": full_seconds == null && holds_seconds != null ? capacity(holds_seconds) : null,
  };
}

/** The network figures, if they are worth their space on a card. */
function ofNetwork({ round_trip_ms, retransmission_ratio }) {
  const isLossy = retransmission_ratio >= 0.01;
  const isDistant = round_trip_ms >= 50;
  return {
    "round trip": isLossy || isDistant ? `${Math.round(round_trip_ms)} ms` : null,
    retransmitted: isLossy ? `${Math.round(100 * retransmission_ratio)}%` : null,
  };
}

function ofEstimate({ full_seconds, limit = "full", is_minimum }) {
  return { [`${limit} in (${is_minimum ? "at least" : "estimated"})`]: full_seconds == null ? null : capacity(full_seconds) };
}

function queue({ name, messages, consumers }) {
  const known = (number) => (number == null ? "?" : count(number));
  return figures({ [`messages in ${plain(name.replace(/^(\/amq)?\/queue\//, ""))}`]: known(messages), subscriptions: known(consumers) });
}

function figures(all) {
  const known = Object.entries(all).filter(([, value]) => value != null);
  const figure = ([what, value]) => html("div", {}, html("dt", {}, what), html("dd", {}, value));
  return known.length > 0 ? html("dl", {}, known.map(figure)) : null;
}

function link({ name, node, database, state, state_seconds, fetches, metrics_per_second, waiting_metrics, drain_seconds }) {
  const isUp = state === "up";
  const drains = isUp && drain_seconds >= ON_THEIR_WAY ? `, drains in ${duration(drain_seconds * 1000)}` : "";
  const waits = waiting_metrics > 0 ? `, ${count(waiting_metrics)} waiting` : "";
  const how = isUp ? rate(metrics_per_second) + drains : `${plain(state)} ${duration(state_seconds * 1000)}${waits}`;
  return way(fetches, node && database ? `${node} to ${database}` : node || name, how, isBroken({ state }) ? "broken" : null);
}

/** The configured links of a node that does not report its own. */
function planned({ fetches_from = [], sends_to = [], writes_to = [] }) {
  const next = [...sends_to, ...writes_to.map(({ name }) => name)];
  return [fetches_from.map((node) => way(true, node, "")), next.map((node) => way(false, node, ""))];
}

function way(fetches, node, how, kind) {
  return html("li", { class: kind }, html("span", {}, `${fetches ? "from" : "to"} ${plain(node)}`), " ", html("span", {}, how));
}
