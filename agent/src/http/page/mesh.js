// The page of the whole mesh. The node has judged and sorted everything in `/mesh.json`; this only shows it.

import { ask, keepAsking } from "./asking.js";
import { at, html, show } from "./elements.js";
import { mark, problems, producers } from "./lists.js";
import { count, duration, plain, rate, second } from "./words.js";

/** The node asks the others for up to 10 s, and may wait for 3 s before. */
const PATIENCE = 15_000;
/** The page lists so many of each, until somebody wants all. Then it still fits on a wall. */
const FIRST = { problems: 3, nodes: 60 };
/** Metrics that wait for less than this, in seconds, are just on their way. */
const ON_THEIR_WAY = 60;

/** The last answer. */
let mesh;
/** The lists that are shown whole. */
const whole = new Set();

function showAll() {
  const { problem_count, now_ms, nodes } = mesh;
  document.title = `${problem_count > 0 ? `(${problem_count}) ` : ""}mesh ${plain(mesh.mesh)} · Packetboat`;
  show(at("name"), `mesh ${plain(mesh.mesh)}`);
  show(at("identity"), tally(nodes));
  show(at("other"), `seen from ${plain(mesh.seen_from)}`);
  show(at("time"), `packetboat ${plain(mesh.version)} (${plain(mesh.revision)}), ${second(now_ms)} UTC`);
  show(at("problems"), problem_count > 0 ? [problems({ problems: first("problems"), now_ms }), more("problems", problem_count)] : calm(nodes));
  show(at("regions"), regions(nodes));
  show(at("nodes"), html("ul", {}, first("nodes").map(tile)), more("nodes", nodes.length));
  show(at("producers"), producers(mesh.producers));
}

const first = (list) => (whole.has(list) ? mesh[list] : mesh[list].slice(0, FIRST[list]));

function more(list, all) {
  if (all <= FIRST[list]) return null;
  const text = whole.has(list) ? `show only the worst ${FIRST[list]}` : `${count(all)} ${list} in all: show more`;
  return html("button", { type: "button", value: list, "aria-expanded": whole.has(list) }, text);
}

/** `2 critical, 1 unknown, 6 ok` */
function tally(nodes) {
  const counts = new Map();
  for (const { level } of nodes) counts.set(level, (counts.get(level) ?? 0) + 1);
  return [...counts].map(([level, nodes]) => `${count(nodes)} ${level}`).join(", ");
}

/** It claims nothing about the nodes that cannot be seen, and reminds of those that somebody has halted. */
function calm(nodes) {
  const having = (state) => nodes.filter((node) => node.state === state);
  const unseen = having("unknown").length;
  const halted = (state) => {
    const all = having(state);
    return all.length > 0 && (all.length === 1 ? `${plain(all[0].name)} is ${state}` : `${count(all.length)} nodes are ${state}`);
  };
  const notes = [unseen > 0 && `${count(unseen)} of ${count(nodes.length)} nodes cannot be seen from here`, halted("paused"), halted("draining")];
  const note = notes.filter(Boolean).join("; ");
  return html("p", { class: "calm" }, note ? ["✓ No problem in sight ", html("small", {}, note)] : "✓ All is well");
}

/** The nodes come worst first, and so do their regions. */
function regions(nodes) {
  const all = new Map();
  for (const node of nodes.filter(({ region }) => region != null)) {
    if (!all.has(node.region)) all.set(node.region, []);
    all.get(node.region).push(node);
  }
  const region = ([name, members]) => {
    const [{ level }] = members;
    const waiting = members.reduce((sum, node) => sum + (isBehind(node) ? node.waiting_metrics : 0), 0);
    const note = tally(members) + (waiting > 0 ? `; ${count(waiting)} wait` : "");
    return html("li", { class: level }, mark(level), " ", html("b", {}, plain(name)), " ", html("small", {}, note));
  };
  return all.size > 0 ? html("ul", {}, [...all].map(region)) : null;
}

function isBehind({ waiting_metrics, oldest_seconds, level }) {
  return waiting_metrics > 0 && (oldest_seconds >= ON_THEIR_WAY || level !== "ok");
}

function tile(node) {
  const { name, kind, region, level, state, what, links, queues, draining_since_ms } = node;
  const notes = [kind, region, draining_since_ms != null && state !== "draining" && "draining", node.waiting_metrics === 0 && "no backlog"];
  return html(
    "li",
    { class: level },
    html("h2", {}, html("span", {}, plain(name)), " ", html("span", { class: "state" }, mark(level), ` ${state}`)),
    html("p", { class: "kind" }, notes.filter(Boolean).map(plain).join(" · ")),
    what ? html("p", { class: "what" }, plain(what)) : null,
    figures(ofSpool(node)),
    queues.map(queue),
    html("ul", { class: "links" }, links.length > 0 ? links.map(link) : planned(node)),
  );
}

function ofSpool({ waiting_metrics, oldest_seconds, full_seconds }) {
  const time = (seconds) => (seconds == null ? null : duration(seconds * 1000));
  return { waiting: waiting_metrics > 0 ? count(waiting_metrics) : null, oldest: time(oldest_seconds), "full in": time(full_seconds) };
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
  const drains = isUp && drain_seconds >= ON_THEIR_WAY ? `, drained in ${duration(drain_seconds * 1000)}` : "";
  const waits = waiting_metrics > 0 ? `, ${count(waiting_metrics)} wait` : "";
  const how = isUp ? rate(metrics_per_second) + drains : `${plain(state)} ${duration(state_seconds * 1000)}${waits}`;
  return way(fetches, node && database ? `${node} to ${database}` : node || name, how, isUp || state === "paused" ? null : "broken");
}

/** The links of a node that does not tell them itself. */
function planned({ fetches_from, sends_to }) {
  return [fetches_from.map((node) => way(true, node, "")), sends_to.map((node) => way(false, node, ""))];
}

function way(fetches, node, how, kind) {
  return html("li", { class: kind }, html("span", {}, `${fetches ? "from" : "to"} ${plain(node)}`), " ", html("span", {}, how));
}

document.addEventListener("click", ({ target }) => {
  if (target.localName !== "button") return;
  if (!whole.delete(target.value)) whole.add(target.value);
  showAll();
});
await keepAsking(async () => {
  mesh = await ask("mesh.json");
  showAll();
  return { name: mesh.seen_from, version: mesh.version, now_ms: mesh.now_ms };
}, PATIENCE);
