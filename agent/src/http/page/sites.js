// The table of the sites whose metrics pass through this node, worst first.

import { html } from "./elements.js";
import { byName, grouped } from "./graph.js";
import { mark, moreButton } from "./lists.js";
import { causeOf, collectLinkOf, condition, networkFigures } from "./picture.js";
import { accuracyOf, count, duration, plain, rate } from "./words.js";

/** The number of rows until the user expands the table. */
const FIRST_ROWS = 8;
/** A site reports at least once per minute. An older report, in ms, no longer describes its backlog. */
const MAX_REPORT_AGE = 70_000;

/** The agents that send to the node with this `/status.json`, and the other sites whose metrics it writes. */
export function sitesOf(status) {
  const peers = new Map(status.neighbours.map((it) => [it.name, it]));
  const watermarks = grouped(status.complete.filter(({ is_copy }) => !is_copy), ({ origin }) => origin);
  const backlogs = grouped(status.site_backlogs, ({ origin }) => origin);
  const site = (name) => {
    const [peer, own] = [peers.get(name), watermarks.get(name)];
    // An unknown watermark counts as the earliest.
    const watermark = own?.toSorted((one, other) => (one.until_ms ?? 0) - (other.until_ms ?? 0))[0];
    const backlog = own ? backlogs.get(name)?.toSorted((one, other) => other.metrics - one.metrics)[0] : reportedBacklog(peer, status);
    return { name, backlog, watermark, ...stateOf(name, peer, watermark, status) };
  };
  const names = new Set([...peers.keys(), ...watermarks.keys()]);
  names.delete(status.name);
  return [...names].map(site).sort((one, other) => urgency(one) - urgency(other) || byName(one, other));
}

/** Broken sites come first, then those that suffer from a fault elsewhere, are late, or have an unknown backlog. */
function urgency({ trouble, cause, isLate, backlog }) {
  if (trouble) return cause ? 1 : 0;
  if (isLate) return 2;
  return backlog?.source === "measured" ? 4 : 3;
}

/** A node that only relays a site's metrics knows what waits at that site. */
function reportedBacklog({ name, backlog_metrics, backlog_oldest_ms, last_seen_ms }, { estimates, now_ms }) {
  const estimate = estimates.find(({ node }) => node === name);
  if (estimate) return { metrics: estimate.waiting_metrics, source: "estimated" };
  if (backlog_metrics == null || now_ms - last_seen_ms > MAX_REPORT_AGE) return null;
  return { metrics: backlog_metrics, oldest_seconds: (now_ms - (backlog_oldest_ms ?? now_ms)) / 1000, source: "measured" };
}

function stateOf(name, peer, watermark, status) {
  const { now_ms } = status;
  const link = status.kind === "agent" && peer && collectLinkOf(name, status);
  if (link && link.state !== "up") return condition(link, status);
  if (peer?.silent_since_ms != null) {
    return { trouble: true, cause: causeOf(`node ${name}`, status), state: `silent for ${duration(now_ms - peer.silent_since_ms)}` };
  }
  if (watermark?.state === "stalled") return { trouble: true, cause: causeOf(`site ${name}`, status), state: "stalled" };
  if (watermark?.state === "behind" || watermark?.state === "unverified") return { isLate: true, state: watermark.state };
  if (!peer) return { state: watermark.state };

  const heard = peer.backlog_metrics == null ? "nothing heard yet" : `heard ${duration(now_ms - peer.last_seen_ms)} ago`;
  return { state: [heard, ...Object.entries(link ? networkFigures(link) : {}).map((figure) => figure.join(" "))].join(", ") };
}

/** The table. Only a node that writes to a database knows the rates and watermarks. */
export function siteTable(sites, { now_ms }, showsAll) {
  if (sites.length === 0) return null;
  const isWriter = sites.some(({ watermark }) => watermark);
  const row = ({ name, state, trouble, cause, error, backlog, watermark }) => {
    const figure = (value, format) => html("td", {}, value == null ? "–" : accuracyOf(backlog) + format(value));
    const notes = [state, cause && `affected by ${cause}`, error].filter(Boolean).map(plain).join("; ");
    return html(
      "tr",
      { class: cause ? "affected" : trouble ? "broken" : null },
      html("th", { scope: "row" }, plain(name), " ", html("small", {}, trouble ? [mark(cause ? "affected" : "critical"), " "] : null, notes)),
      backlog ? figure(backlog.metrics, count) : html("td", {}, "unknown"),
      figure(backlog?.metrics > 0 ? backlog.oldest_seconds : null, (seconds) => duration(seconds * 1000)),
      isWriter ? figure(backlog?.metrics_per_second, rate) : null,
      isWriter ? html("td", {}, watermark?.until_ms == null ? "unknown" : `${duration(now_ms - watermark.until_ms)} ago`) : null,
    );
  };
  const headings = ["site", "waiting", "oldest", ...(isWriter ? ["accepts", "delivered until"] : [])];
  const shown = showsAll ? sites : sites.slice(0, FIRST_ROWS);
  const hasEstimate = shown.some(({ backlog }) => backlog && accuracyOf(backlog));
  return [
    html("h2", {}, "Sites", hasEstimate ? html("small", {}, " ~ estimated from the site's last report") : null),
    html("table", {}, html("thead", {}, html("tr", {}, headings.map((it) => html("th", { scope: "col" }, it)))), html("tbody", {}, shown.map(row))),
    moreButton("sites", sites.length, FIRST_ROWS, showsAll),
  ];
}
