// Asks the node again and again, and says loudly when the page is out of date. There is never more than one request at a time.

import { at, html, show } from "./elements.js";
import { duration, plain, second } from "./words.js";

/** The time between an answer and the next request, in ms. */
const PAUSE = 5000;
/** After this time, a request is given up, and the next one may begin. */
const LIMIT = 60_000;

/** The JSON at `path` of this node. */
export async function ask(path) {
  // All open pages may share an answer for two seconds.
  const headers = { "cache-control": "max-age=2" };
  const answer = await fetch(path, { cache: "no-store", headers, signal: AbortSignal.timeout(LIMIT) });
  if (!answer.ok) throw new Error((await answer.text()).trim());
  return answer.json();
}

/**
 * Calls `refresh` for ever. It shows a new state, and returns the node's `name`, `version` and `now_ms`. If it fails, or takes
 * longer than `patience` ms, the page says so.
 */
export async function keepAsking(refresh, patience) {
  /** What the last good `refresh` returned, and when. */
  let known, knownAt;
  /** When the next answer is late, and why the last request failed. The wall clock goes on while a laptop sleeps. */
  let [lateAt, failure] = [Date.now() + patience, null];

  function showSilence() {
    const isSilent = failure != null || Date.now() > lateAt;
    at("silence").hidden = !isSilent;
    document.body.classList.toggle("silent", isSilent);
    if (!isSilent) return;
    const name = known ? plain(known.name) : "The node";
    // A hidden page does not ask, and its node is not to blame.
    const fault = document.hidden && failure == null ? "was not asked" : "does not answer";
    document.title = `${name} ${fault} · Packetboat`;
    const since = known ? ` since ${second(known.now_ms)} UTC` : "";
    const lasted = known ? `, for ${duration(Date.now() - knownAt)}` : "";
    show(
      at("silence"),
      // A screen reader reads the first words once, and not the seconds.
      html("strong", {}, `${name} ${fault}${since}`, html("span", { "aria-hidden": "true" }, lasted)),
      html("span", {}, `This page is out of date. It shows the last known state, and keeps asking. ${plain(failure ?? "")}`),
    );
  }

  setInterval(showSilence, 1000);
  for (;;) {
    // Nobody looks at a hidden page.
    if (document.hidden) await new Promise((resume) => document.addEventListener("visibilitychange", resume, { once: true }));
    try {
      const node = await refresh();
      // A new release may come with a new page.
      if (known && known.version !== node.version) location.reload();
      [known, knownAt, lateAt, failure] = [node, Date.now(), Date.now() + PAUSE + patience, null];
    } catch (error) {
      failure = error.message;
    }
    showSilence();
    await new Promise((resume) => setTimeout(resume, PAUSE));
  }
}
