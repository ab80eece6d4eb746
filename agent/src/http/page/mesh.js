// The mesh page. Renders `/mesh.json`, which the node has already rated and sorted, and handles user input.

import { ask, keepAsking } from "./asking.js";
import { captioned, tally } from "./captions.js";
import { card, databaseCard } from "./cards.js";
import { drawing } from "./drawing.js";
import { at, html, show } from "./elements.js";
import { fold } from "./folding.js";
import { graphOf, isBroken, isTrouble, withImpact } from "./graph.js";
import { incidents, moreButton, problems, producers } from "./lists.js";
import { count, plain, second } from "./words.js";

/** A survey takes up to 10 s, and may be delayed by 3 s. */
const PATIENCE = 15_000;
/** The initial length of each list, until the user expands it. */
const FIRST = { problems: 3, nodes: 60 };

/** The last response and its graph. */
let mesh, graph;
/** The id of the vertex whose card is open. */
let selected;
/** The lists that are expanded. */
const whole = new Set();
/** The expanded state of each group that the user has toggled. */
const chosen = new Map();

function showAll() {
  const { problem_count, now_ms, nodes } = mesh;
  document.title = `${problem_count > 0 ? `(${problem_count}) ` : ""}mesh ${plain(mesh.mesh)} · Packetboat`;
  show(at("name"), `mesh ${plain(mesh.mesh)}`);
  const faultyPaths = mesh.edges.filter((edge) => isTrouble(edge) && !edge.affected);
  show(at("identity"), tally([...graph.places, ...faultyPaths]));
  show(at("other"), `seen from ${plain(mesh.seen_from)}`);
  show(at("time"), `packetboat ${plain(mesh.version)} (${plain(mesh.revision)}), ${second(now_ms)}`);
  show(at("problems"), problem_count > 0 ? [problems({ problems: first("problems"), now_ms }), more("problems", problem_count)] : calm(nodes));
  show(at("nodes"), html("div", { class: "cards" }, first("nodes").map((node) => card(graph.places.find(({ id }) => id === `node ${node.name}`)))), more("nodes", nodes.length));
  show(at("events"), incidents(mesh));
  show(at("producers"), producers(mesh.producers));
  showDrawing();
  showCard();
}

function showDrawing(focused = document.activeElement?.dataset.key) {
  const rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
  const { top, width } = at("drawing").getBoundingClientRect();
  const room = { width, height: innerHeight - (top + scrollY) - 2.5 * rem, scale: rem / 12 };
  show(at("drawing"), drawing(captioned(fold(graph, chosen)), room));
  focusOn(focused);
}

function focusOn(key) {
  [...at("drawing").querySelectorAll("[data-key]")].find((it) => it.dataset.key === key)?.focus({ preventScroll: true });
}

function showCard() {
  const place = graph.places.find(({ id }) => id === selected);
  if (!place) at("dialog").close();
  else show(at("card"), place.isDatabase ? databaseCard(place, graph.ways.filter(({ to }) => to === place)) : card(place));
}

const first = (list) => (whole.has(list) ? mesh[list] : mesh[list].slice(0, FIRST[list]));

const more = (list, total) => moreButton(list, total, FIRST[list], whole.has(list));

/** The summary when there are no problems. It points out unobservable, paused and draining nodes. */
function calm(nodes) {
  const having = (state) => nodes.filter((node) => node.state === state);
  const are = (all, state) => all.length > 0 && (all.length === 1 ? `${plain(all[0].name)} is ${state}` : `${count(all.length)} nodes are ${state}`);
  const unseen = having("unknown").length;
  const notes = [unseen > 0 && `${count(unseen)} of ${count(nodes.length)} nodes cannot be seen from here`, ...["paused", "draining"].map((state) => are(having(state), state))];
  const note = notes.filter(Boolean).join("; ");
  // A link may be down for a few seconds before it counts as a problem.
  const connecting = are(nodes.filter((node) => node.state === "connecting" || node.links.some(isBroken)), "connecting");
  const isBlind = having("unknown").some(({ kind }) => kind !== "broker");
  // So may a site be silent.
  const silent = are(nodes.filter(({ backlog }) => backlog?.source === "estimated" && backlog.oldest_seconds >= 45), "overdue");
  const verdict = connecting || (silent && `? ${silent}`) || (isBlind && "? State unknown") || (note ? "✓ No known problems" : "✓ All nodes healthy");
  return html("p", { class: "calm" }, verdict, note ? [" ", html("small", {}, note)] : null);
}

/** Expands or collapses a group, or opens a detail card. */
function press(target) {
  const button = target.closest("[data-key]");
  if (!button) return;
  const { key, group } = button.dataset;
  if (group != null) {
    chosen.set(group, button.getAttribute("aria-expanded") === "false");
    showDrawing(group);
  } else {
    selected = key;
    showCard();
    at("dialog").showModal();
  }
}

at("drawing").addEventListener("click", ({ target }) => press(target));
at("drawing").addEventListener("keydown", (event) => {
  if (event.key !== "Enter" && event.key !== " ") return;
  event.preventDefault();
  press(event.target);
});
at("dialog").addEventListener("click", ({ target }) => target.matches("dialog, #close") && at("dialog").close());
at("dialog").addEventListener("close", () => focusOn(selected));
document.addEventListener("click", ({ target }) => {
  if (!target.matches("button[value]")) return;
  if (!whole.delete(target.value)) whole.add(target.value);
  showAll();
});
addEventListener("resize", () => graph && showDrawing());
await keepAsking(async () => {
  const answer = await ask("mesh.json");
  mesh = { ...answer, nodes: answer.nodes.map(withImpact) };
  graph = graphOf(mesh);
  showAll();
  return { name: mesh.seen_from, version: mesh.version, now_ms: mesh.now_ms };
}, PATIENCE);
