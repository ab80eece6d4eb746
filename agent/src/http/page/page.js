// The node page. Polls the node's state every few seconds and renders it.

import { ask, keepAsking } from "./asking.js";
import { at, show } from "./elements.js";
import { graphs, timeOf } from "./history.js";
import { deadLetters, incidents, problems, producers } from "./lists.js";
import { picture } from "./picture.js";
import { siteTable, sitesOf } from "./sites.js";
import { moment, plain, second } from "./words.js";

/** The page is marked as out of date if a response takes longer than this, in ms. */
const PATIENCE = 5000;
/** The history has one point per minute. */
const HISTORY_EVERY = 60_000;

/** The last responses. */
let known;
let showsAllSites = false;

async function refresh() {
  const asked = performance.now();
  const status = await ask("status.json");
  const refused = status.spool.rejects + status.spool.rejects_trimmed;
  const isRecent = known?.history.points.length > 1 && asked - known.historyAt < HISTORY_EVERY;
  known = {
    status,
    refused,
    history: isRecent ? known.history : await ask("history.json"),
    historyAt: isRecent ? known.historyAt : asked,
    letters: known?.refused === refused ? known.letters : await ask("dead-letters.json"),
  };
  showAll(known);
  return status;
}

function showAll({ status, letters }) {
  const { name, kind, mesh, version, revision, now_ms } = status;
  const urgent = status.problems.filter(({ severity }) => severity !== "info").length;
  document.title = `${urgent > 0 ? `(${urgent}) ` : ""}${plain(name)} · Packetboat`;
  show(at("name"), plain(name));
  show(at("identity"), `${kind} of mesh ${plain(mesh)}, packetboat ${plain(version)} (${plain(revision)})`);
  show(at("time"), second(now_ms));
  show(at("problems"), problems(status));
  const sites = sitesOf(status);
  show(at("picture"), picture(status, sites));
  show(at("sites"), siteTable(sites, status, showsAllSites));
  show(at("producers"), producers(status.producers));
  show(at("events"), incidents(status));
  show(at("letters"), deadLetters(letters, status));
  showHistory();
}

function showHistory() {
  const { history, status } = known;
  // A graph needs at least two points.
  at("history").hidden = history.points.length < 2;
  if (at("history").hidden) return;
  const cursor = at("cursor").value / at("cursor").max;
  const time = timeOf(history, status, at("span").value, cursor);
  show(at("moment"), cursor === 1 ? "now" : moment(time.at, time.until));
  show(at("graphs"), graphs(history, status, time));
}

function moveCursor(share) {
  at("cursor").value = share * at("cursor").max;
  showHistory();
}

at("sites").addEventListener("click", ({ target }) => {
  if (!target.matches("button")) return;
  showsAllSites = !showsAllSites;
  showAll(known);
});
at("span").addEventListener("change", showHistory);
at("cursor").addEventListener("input", showHistory);
at("graphs").addEventListener("pointermove", ({ target, clientX }) => {
  const plot = target.closest(".plot")?.getBoundingClientRect();
  if (plot) moveCursor((clientX - plot.left) / plot.width);
});
at("graphs").addEventListener("pointerleave", () => moveCursor(1));
await keepAsking(refresh, PATIENCE);
