// The labels of the boxes, arrows and frames in the diagram. No label reads "ok": a healthy box only shows its
// watermark, or else its kind.

import { LEVELS, grouped, isBroken, isTrouble } from "./graph.js";
import { MARKS } from "./lists.js";
import { shortener } from "./names.js";
import { accuracyOf, brief, capacity, count, duration, plain, rate } from "./words.js";

/** Labels a collapsed graph: each box and arrow gets two `lines` and a `hint`, and each group a `title`. */
export function captioned({ groups, arrows }) {
  const fetched = new Set(arrows.filter(({ isFetch }) => isFetch).map(({ from }) => from));
  const places = groups.flatMap(({ members }) => members);
  const databaseCount = places.filter(({ isDatabase }) => isDatabase).length;
  const short = shortener([...places, ...groups].map(({ name }) => name));
  for (const group of groups) {
    group.title = titleOf(group, short);
    for (const box of group.boxes) Object.assign(box, ofBox(box, fetched.has(box), databaseCount, short));
  }
  for (const arrow of arrows) Object.assign(arrow, ofArrow(arrow));
  return { groups, arrows };
}

function titleOf({ name, members, canFold, isOpen }, short) {
  const troubles = [...grouped(members.filter(isTrouble), ({ level }) => level)].map(([level, all]) => ` ${MARKS[level]} ${all.length}`);
  return canFold ? `${isOpen ? "−" : "+"} ${short(name)} (${members.length})${troubles.join("")}` : short(name);
}

/** A small `aside` may follow the first line, and a large `figure` and a small `tail` the second. */
function ofBox({ members, level }, isFetched, databaseCount, short) {
  const [{ name, kind, what, isDatabase, estimate }] = members;
  const conditions = new Set(members.map(({ condition }) => condition));
  const state = conditions.size === 1 ? members[0].condition : level;
  const remark = state !== "ok" && (level === "ok" ? state : `${MARKS[level]} ${state}`);
  const backlog = joined(siteBacklogOf(members), queuedIn(members, isFetched));
  const isAlone = members.length === 1;
  const title = isAlone ? short(name) : `${count(members.length)} ${isDatabase ? "databases" : `${kind}s`}`;
  const hint = isAlone ? plain(joined(name, kind, remark && state, what)) : joined(title, remark && state, "collapsed");
  const figure = completeOf(members);
  if (level === "affected") {
    const causes = [...new Set(members.map(({ cause_text }) => plain(cause_text)))];
    const cause = causes.length > 1 ? `${causes.length} faults` : shortCause(members[0], databaseCount, short);
    return {
      lines: [title, `${MARKS.affected} affected by ${cause}`],
      aside: joined(backlog, isAlone && estimate && timeLeftOf(estimate)),
      tail: figure && `delivered ${figure}`,
      hint: joined(isAlone ? plain(name) : title, isAlone ? kind : "collapsed", `affected by ${causes.join(", ")}`),
    };
  }
  if (isAlone && estimate) return { lines: [title, joined(backlog, timeLeftOf(estimate))], aside: remark, hint };
  if (figure) return { lines: [title, "delivered"], aside: joined(remark, backlog), figure, tail: !remark && capacityOf(members), hint };
  const details = joined(isAlone && isDatabase && remark && kind, remark || (isAlone ? kind : "collapsed"), backlog);
  return { lines: [title, details], aside: !remark && capacityOf(members), hint };
}

/** The name of a cause, short enough for a box. The only database of a mesh needs no address. */
function shortCause({ cause, cause_text }, databaseCount, short) {
  if (cause.kind === "path") return cause.to == null ? `path beyond ${short(cause.name)}` : `path to ${short(cause.to)}`;
  if (cause.kind === "database" && databaseCount === 1) return short(cause_text.replace(cause.name, "").trim() || cause.name);
  return short(cause.kind === "mesh" ? cause_text : cause.name);
}

/** The age of the earliest watermark among `members`, if all watermarks are known. */
function completeOf(members) {
  const ages = members.flatMap(({ complete }) => complete.filter(({ is_copy }) => !is_copy)).map(({ behind_seconds }) => behind_seconds);
  return ages.length > 0 && !ages.includes(null) && `${duration(Math.max(...ages) * 1000)} ago`;
}

/** How long the smallest spool among `members` would last in an outage. */
function capacityOf(members) {
  const seconds = members.map(({ holds_seconds }) => holds_seconds).filter((it) => it != null);
  return seconds.length > 0 && `would last ${capacity(Math.min(...seconds))}`;
}

/** The estimated time until a site that cannot be heard reaches the limit of its spool, or its link's `max_age` or `max_size`. */
function timeLeftOf({ full_seconds, limit, is_minimum }) {
  if (full_seconds == null) return null;
  if (full_seconds === 0) return `${is_minimum ? "possibly" : "probably"} ${limit ? `at ${limit}` : "full"}`;

  const time = capacity(full_seconds);
  return time.startsWith("over") ? `lasts ${time}` : `${limit ?? "full"} in ${is_minimum ? "≥" : "~"}${time}`;
}

/** What the sites among `members` have accepted and is not yet in the database. A relay need not be a site. */
function siteBacklogOf(members) {
  const sites = members.filter(({ kind, isRelay, backlog }) => kind === "agent" && (!isRelay || backlog?.metrics > 0));
  const backlogs = sites.map(({ backlog }) => backlog).filter(Boolean);
  if (sites.length === 0) return null;
  if (backlogs.length === 0) return "backlog unknown";

  const accuracy = backlogs.length < sites.length ? "≥" : (backlogs.map(accuracyOf).find(Boolean) ?? "");
  return `${accuracy}${brief(sum(backlogs, "metrics"))} ${members.some(({ isRelay }) => isRelay) ? "own " : ""}waiting`;
}

/** The messages in a broker, or the metrics in a relay whose arrows have no link that would report them. */
function queuedIn(members, isFetched) {
  const relays = members.filter(({ isRelay, links }) => isRelay && (isFetched || links.length === 0));
  const queued = sum(relays, "waiting_metrics") + sum(members.flatMap(({ queues }) => queues), "messages");
  return queued > 0 && `${brief(queued)} queued`;
}

function ofArrow({ from, to, ways }) {
  const links = [...new Set(ways.flatMap((way) => (isSpare(way) ? [] : way.links)))];
  const { level, state } = conditionOf(links, ways);
  // The rate is a moving average, which decays slowly after a link stops. A stalled link may still trickle.
  const measured = sum(links.filter((link) => ["up", "stalled"].includes(link.state)), "metrics_per_second");
  // A site that cannot be queried reports the rate at which it accepts metrics.
  const heard = ways.filter(({ links, from, owner }) => links.length === 0 && from === owner && !from.isRelay && from.backlog?.source === "measured").map((way) => way.from.backlog);
  const perSecond = measured + sum(heard, "metrics_per_second");
  const flow = links.length + heard.length > 0 && (heard.length > 0 ? "~" : "") + (perSecond < 1000 ? rate(perSecond) : `${brief(perSecond)}/s`);
  const bound = ways.some((way) => way.links.length === 0) ? "≥" : "";
  const isInBox = from.members.every(({ hasOneBacklog }) => hasOneBacklog);
  const backlog = !isInBox && links.some((link) => link.waiting_metrics != null) && `${bound}${brief(sum(links, "waiting_metrics"))} waiting`;
  const note = links.some(isFailover) && "failover";
  const lines = level === "ok" && state === "up" ? [joined(state, flow), joined(backlog, note)] : [joined(state, note), joined(flow, backlog)];
  const cause = level === "affected" && ways.find(({ rating }) => rating?.affected).rating.cause_text;
  return { level, lines, hint: `${from.lines[0]} to ${to.lines[0]}: ${joined(...lines, cause && `affected by ${plain(cause)}`)}` };
}

const isFailover = ({ node }) => node.includes(",");

/** A failover link does not report which node it uses. If it is up, it is not using a dead node. */
function isSpare({ to, links }) {
  return to.state === "dead" && links.length > 0 && links.every((link) => isFailover(link) && !isBroken(link));
}

/** The level of an arrow is the survey's verdict, and its state is what the links report. */
function conditionOf(links, ways) {
  if (ways.every(isSpare)) return { level: "unknown", state: "idle" };

  const rated = LEVELS.find((level) => ways.some(({ rating }) => (rating?.level ?? "unknown") === level));
  const marked = (level, state) => ({ level, state: `${MARKS[level]} ${state}` });
  if (links.some(isBroken) && ways.every(isIdleSide)) return marked("affected", "idle");
  if (rated === "affected" || isTrouble({ level: rated })) {
    if (links.length > 0) return marked(rated, stateOf(links));
    return marked(rated, ways.every(({ owner }) => owner.level === "critical") ? "down" : rated);
  }

  if (links.length === 0) return rated === "ok" ? { level: "ok", state: "up" } : marked("unknown", "unknown");
  if (!links.some(isBroken)) return { level: "ok", state: stateOf(links) };

  // A link may be down for a few seconds before it counts as a problem.
  return marked("warning", stateOf(links));
}

/** Whether a consumer's edge only waits for its other side. The consumer reports one link state for both. */
function isIdleSide({ owner, rating }) {
  if (owner.kind !== "consumer" || !rating?.affected) return false;
  const atFault = rating.cause.to ?? rating.cause.name;
  return atFault !== rating.remote.name && atFault !== owner.name;
}

function stateOf(links) {
  const broken = links.filter(isBroken);
  const halted = broken.length > 0 ? broken : links.filter(({ state }) => state === "paused");
  if (halted.length === 0) return "up";
  const word = halted.every(({ state }) => state === halted[0].state) ? plain(halted[0].state) : "down";
  return links.length > 1 ? `${halted.length} of ${links.length} ${word}` : `${word} ${duration(halted[0].state_seconds * 1000)}`;
}

/** `2 critical, 1 unknown, 6 ok` */
export function tally(nodes) {
  const levels = grouped(nodes, ({ level }) => level);
  return LEVELS.filter((level) => levels.has(level)).map((level) => `${count(levels.get(level).length)} ${level}`).join(", ");
}

const sum = (all, key) => all.reduce((total, it) => total + (it[key] ?? 0), 0);

const joined = (...parts) => parts.filter(Boolean).join(" · ");
