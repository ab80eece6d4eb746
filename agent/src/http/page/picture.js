// Draws the mesh around this node: the senders, the node with its spool, and the next hops.

import { html, svg } from "./elements.js";
import { isUsed } from "./history.js";
import { findCause, mark } from "./lists.js";
import { capacity, count, counted, duration, moment, plain, rate, size } from "./words.js";

/** Metrics younger than this, in ms, are treated as in transit. */
const ON_THEIR_WAY = 60_000;
/** The mesh-internal inputs. Any other input counts as a producer input, including inputs added by later releases. */
const OF_THE_MESH = new Set(["node", "collect", "queue", "self", "link"]);
const INPUTS = { stomp: "STOMP", graphite: "Graphite", udp: "UDP", unix: "Unix socket", post: "POST", munin: "Munin", prometheus: "exporters", remote_write: "remote write", otlp: "OTLP" };

/** The picture of a node with this `/status.json`. Its `sites` share one box, because a table lists them. */
export function picture(status, sites) {
  const { senders, hops } = status.kind === "consumer" ? aroundConsumer(status) : aroundAgent(status, sites);
  return [
    html("ul", { class: "senders", "aria-label": "Senders" }, senders),
    html("div", { class: "node" }, html("h2", {}, plain(status.name)), draining(status), status.kind === "agent" ? spool(status) : null),
    html("ul", { class: "hops", "aria-label": "Next hops" }, hops),
  ];
}

function draining({ draining_since_ms, now_ms }) {
  return draining_since_ms == null ? null : html("p", {}, html("b", {}, `draining since ${moment(draining_since_ms, now_ms)}`));
}

/** A consumer has one link, from the node that it consumes from to its database. */
function aroundConsumer(status) {
  const [link] = status.links;
  const [database, source] = link.next_hops;
  const figures = { "in flight": counted(link.in_flight_batches, "batch", "batches"), sent: rate(link.confirmed_per_second) };
  const known = condition(link, status);
  // If the consumer itself is at fault, as with a wrong password, only the error names the side.
  const isBlamed = (name) => status.problems.some(({ subject, component }) => subject === `link ${link.name}` && (component.to ?? component.name) === name);
  const isInError = link.state === "down" && source.addresses.some((address) => known.error?.includes(address));
  const isSourceSide = known.trouble && (isBlamed(source.name) || isInError);
  const isSourceMeasured = source.addresses.includes(link.network?.address);
  if (!isSourceMeasured) Object.assign(figures, networkFigures(link));
  return {
    senders: [neighbour({ name: source.name, detail: place(source), figures: isSourceMeasured ? networkFigures(link) : {}, ...(isSourceSide ? known : {}) })],
    hops: [neighbour({ name: database.kind === "graphite" ? "Graphite" : "Database", detail: addressesOf(database), figures, ...(isSourceSide ? {} : known) })],
  };
}

function aroundAgent(status, sites) {
  const { spool, links, neighbours } = status;
  const backlogs = spool.links.filter(isUsed);
  const linkOf = (backlog) => links.find(({ name }) => backlog.is_configured && name === backlog.name);
  const others = [...backlogs.map(linkOf), ...neighbours.map(({ name }) => collectLinkOf(name, status))];
  const brokers = links.filter((link) => !others.includes(link));
  return {
    senders: [
      producers(status),
      siteSummary(sites),
      brokers.map((link) =>
        neighbour({ name: link.name, detail: place(link.next_hops[0]), figures: networkFigures(link), ...condition(link, status) }),
      ),
    ],
    hops: backlogs.map((backlog) => hop(backlog, linkOf(backlog), status)),
  };
}

/** The link over which this node collects from the agent `name`, if there is one. */
export function collectLinkOf(name, { links, spool }) {
  const isForwarding = (link) => spool.links.some((it) => it.is_configured && it.name === link.name);
  return links.find((link) => !isForwarding(link) && link.next_hops.some((it) => it.name === name));
}

function siteSummary(sites) {
  if (sites.length === 0) return null;
  const broken = sites.filter(({ trouble, cause }) => trouble && !cause);
  const state = broken.length === 1 ? `${plain(broken[0].name)}: ${broken[0].state}` : `${count(broken.length)} have a problem`;
  return neighbour({ name: counted(sites.length, "site"), trouble: broken.length > 0, state: broken.length > 0 ? state : null });
}

/** All clients that are not mesh nodes. */
function producers({ inputs, draining_since_ms, now_ms }) {
  const used = inputs.filter(({ name }) => !OF_THE_MESH.has(name));
  const title = ({ name }) => INPUTS[name] ?? name;
  const quiet = used.filter((input) => input.is_quiet).map(title);
  const figures = Object.fromEntries(used.map((input) => [title(input), `${duration(now_ms - input.last_ms)} ago`]));
  if (draining_since_ms != null) return neighbour({ name: "producers", state: "rejected while this node is draining", figures });
  if (quiet.length > 0) return neighbour({ name: "producers", trouble: true, state: `quiet: ${quiet.join(", ")}`, figures });
  return neighbour({ name: "producers", state: used.length > 0 ? null : "no metrics since startup", figures });
}

/** A backlog and the link that drains it. Subscriber backlogs and orphaned backlogs have no link. */
function hop(backlog, link, status) {
  const { forecast, now_ms } = status;
  const { name, is_configured, waiting_metrics, waiting_since_ms } = backlog;
  const age = waiting_since_ms == null ? null : now_ms - waiting_since_ms;
  const figures = { waiting: count(waiting_metrics), oldest: age == null ? "–" : duration(age), "drain time": "–", sent: "–" };
  const replay = (backlog.replay_lines ?? 0) + (backlog.queued_replay_lines ?? 0) + (backlog.unacknowledged_replay_lines ?? 0);
  if (replay > 0) figures["to replay"] = count(replay);
  const seconds = link ? link.drain_seconds : forecast.drain_seconds[name];
  const drained = seconds == null ? "not shrinking" : duration(Math.max(seconds, 1) * 1000);
  const isSmall = waiting_metrics === 0 || (seconds == null && age < ON_THEIR_WAY);
  const isBroken = link != null && link.state !== "up";
  if (!isSmall && !isBroken) figures["drain time"] = drained;
  if (!link) {
    const unknown = is_configured ? { state: "kept for subscribers" } : { trouble: true, state: "no such link" };
    return neighbour({ name, ...unknown, figures });
  }
  figures.sent = rate(link.confirmed_per_second);
  Object.assign(figures, networkFigures(link));
  const known = condition(link, status);
  if (isBroken && seconds * 1000 >= ON_THEIR_WAY) known.state += `; once it is up, the backlog drains in ${drained}`;
  return neighbour({ name, detail: place(link.next_hops[0]), ...known, figures });
}

/** What the kernel has measured on the path of a link. */
export function networkFigures({ network, traffic }) {
  if (!network) return {};
  const figures = { "round trip": `${Math.round(network.round_trip_ms)} ms`, retransmitted: `${(100 * network.retransmission_ratio).toFixed(1)}%` };
  if (traffic) Object.assign(figures, { "bytes out": rate(traffic.sent_bytes_per_second), "bytes in": rate(traffic.received_bytes_per_second) });
  return figures;
}

/** The state of a link, and what explains its trouble. */
export function condition(link, status) {
  const { now_ms } = status;
  const state = `${link.state} for ${duration(now_ms - link.since_ms)}`;
  return link.state === "up" || link.state === "paused" ? { state } : { trouble: true, state, error: link.last_error, cause: causeOf(`link ${link.name}`, status) };
}

/** The subject of the problem that explains the trouble of `subject`, unless `subject` is itself a cause. */
export function causeOf(subject, { problems, consequences = [] }) {
  if (problems.some((it) => it.subject === subject)) return null;
  const consequence = consequences.find((it) => it.subject === subject);
  return consequence && findCause(consequence, problems)?.subject;
}

const place = (nextHop) => `${nextHop.kind} ${addressesOf(nextHop)}`;

function addressesOf({ addresses: [first, ...others] }) {
  return `${first ?? ""}${others.length > 0 ? ` and ${others.length} more` : ""}`;
}

/** A box, and the wire between it and this node. */
function neighbour({ name, detail, trouble, cause, state, error, figures = {} }) {
  const figure = ([what, value]) => html("div", {}, html("dt", {}, what), html("dd", {}, value));
  return html(
    "li",
    { class: cause ? "affected" : trouble && "broken" },
    html("span", { class: "wire", "aria-hidden": "true" }, trouble && !cause ? "✕" : null),
    html(
      "div",
      { class: "box" },
      html("h3", {}, plain(name), detail ? html("small", {}, " ", plain(detail)) : null),
      state ? html("p", { class: "state" }, state) : null,
      cause ? html("p", { class: "cause" }, mark("affected"), ` affected by ${plain(cause)}`) : null,
      error ? html("p", { class: "error" }, plain(error)) : null,
      Object.keys(figures).length > 0 ? html("dl", {}, Object.entries(figures).map(figure)) : null,
    ),
  );
}

/** The spool usage and forecast. */
function spool({ spool, forecast, now_ms }) {
  const used = forecast.used_bytes;
  const share = `${Math.min(100, (100 * used) / spool.limit_bytes).toFixed(0)}%`;
  const { holds_seconds } = forecast;
  return [
    html("p", {}, `spool ${share} full: ${size(used)} of ${size(spool.limit_bytes)}`),
    svg("svg", { class: "bar", "aria-hidden": "true" }, svg("rect", { width: share, height: "100%" })),
    used < spool.limit_bytes / 10 && !isFilling(forecast) ? null : html("p", {}, fullWhen(forecast, now_ms)),
    holds_seconds == null ? null : html("p", {}, `total capacity: ${capacity(holds_seconds)} of metrics`),
  ];
}

/** A spool that lasts more than 30 days is not filling up. */
const isFilling = ({ full_seconds }) => full_seconds != null && full_seconds <= 30 * 86_400;

function fullWhen(forecast, now_ms) {
  const { full_since_ms, full_seconds } = forecast;
  if (full_since_ms != null) return `full since ${moment(full_since_ms, now_ms)}`;
  return isFilling(forecast) ? `full in ${capacity(full_seconds)} at this rate` : "not filling up";
}
