// Polls the node, and shows a prominent banner when the page is out of date. At most one request is in flight.

import { at, html, show } from "./elements.js";
import { duration, plain, second } from "./words.js";

/** The delay between a response and the next request, in ms. */
const PAUSE = 5000;
/** The request timeout, in ms. */
const LIMIT = 60_000;

/** Fetches the JSON at `path` from this node. */
export async function ask(path) {
  // All open pages may share a cached response for two seconds.
  const headers = { "cache-control": "max-age=2" };
  const answer = await fetch(path, { cache: "no-store", headers, signal: AbortSignal.timeout(LIMIT) });
  if (!answer.ok) throw new Error((await answer.text()).trim());
  return answer.json();
}

/**
 * Calls `refresh` forever. `refresh` renders the new state, and returns the node's `name`, `version` and `now_ms`. If
 * it fails or takes longer than `patience` ms, the page shows the banner.
 */
export async function keepAsking(refresh, patience) {
  /** The result and time of the last successful `refresh`. */
  let known, knownAt;
  /** The deadline for the next response, and the last error. The wall clock keeps running while a laptop sleeps. */
  let [lateAt, failure] = [Date.now() + patience, null];

  function showSilence() {
    const isSilent = failure != null || Date.now() > lateAt;
    at("silence").hidden = !isSilent;
    document.body.classList.toggle("silent", isSilent);
    if (!isSilent) return;
    const name = known ? plain(known.name) : "The node";
    // A hidden page does not poll, so the node is not at fault.
    const fault = document.hidden && failure == null ? "has not been polled" : "has not responded";
    document.title = `${name} ${fault} · Packetboat`;
    const since = known ? ` since ${second(known.now_ms)}` : "";
    const lasted = known ? `, for ${duration(Date.now() - knownAt)}` : "";
    show(
      at("silence"),
      // A screen reader announces the message once, without the ticking duration.
      html("strong", {}, `${name} ${fault}${since}`, html("span", { "aria-hidden": "true" }, lasted)),
      html("span", {}, `This page is out of date. It shows the last known state and keeps retrying. ${plain(failure ?? "")}`),
    );
  }

  setInterval(showSilence, 1000);
  for (;;) {
    // Pause polling while the page is hidden.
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
