// Collapses a graph: decides which vertices get their own box and which share one. Only vertices of the same group,
// column, kind and level share a box, so a healthy box never hides a problem.

import { LEVELS, byName, grouped, isTrouble } from "./graph.js";

/** A mesh with more nodes than this starts collapsed. */
const OPEN_MAX = 20;
/** With more regions than this, all healthy regions merge into one group. */
const REGIONS_MAX = 12;
/** A collapsed group names this many noteworthy nodes per column. The others share one box per level. */
const NAMED_MAX = 3;
/** The minimum number of vertices in a shared box. */
const SHARED_MIN = 3;

/**
 * Returns the `groups` with their `boxes`, and the `arrows` between boxes. A box has `members`, and an arrow has
 * `ways`. `chosen` maps a group id to whether the user has expanded or collapsed it.
 */
export function fold({ places, ways }, chosen) {
  const isLarge = places.filter((place) => !place.isDatabase).length > OPEN_MAX;
  const groups = groupsOf(places).map((group) => {
    const shares = sharesOf(group.members);
    const [canFold, isOpen] = [shares.length < group.members.length, chosen.get(group.id) ?? !isLarge];
    const boxes = (isOpen ? group.members.map((place) => [place]) : shares).map((members) => boxOf(members, group));
    return { ...group, canFold, isOpen, hasFrame: canFold || group.isRegion, boxes: boxes.sort(inOrder(isLarge)) };
  });
  return { groups: groups.sort(inOrder(isLarge)), arrows: arrowsOf(ways, groups) };
}

/** A small mesh keeps its order. A large mesh may not fit the screen, so its problems come first. */
function inOrder(isLarge) {
  const urgency = (it) => (isLarge && isTrouble(it) ? LEVELS.indexOf(it.level) : LEVELS.length);
  const isShared = (it) => it.column != null && it.members.length > 1;
  return (one, other) => urgency(one) - urgency(other) || isShared(one) - isShared(other) || byName(one, other);
}

/** Vertices without a region form one group per column and kind. */
function groupsOf(places) {
  const regions = grouped(places.filter(({ region }) => region != null), ({ region }) => region);
  const calm = new Set([...regions.keys()].filter((region) => !regions.get(region).some(isTrouble)));
  const isMerged = (region) => regions.size > REGIONS_MAX && calm.size > 1 && calm.has(region);
  const home = ({ region, column, kind, isDatabase }) => {
    if (isDatabase) return { id: `databases ${column}`, name: "databases" };
    if (region == null) return { id: `column ${column} ${kind}`, name: `${kind}s` };
    if (isMerged(region)) return { id: "calm", name: `${calm.size} regions`, isRegion: true };
    return { id: `region ${region}`, name: region, isRegion: true };
  };
  const level = (members) => LEVELS.find((it) => members.some((place) => place.level === it));
  return [...grouped(places, (place) => home(place).id).values()].map((members) => ({ ...home(members[0]), members, level: level(members) }));
}

/** The members of each box in a collapsed group. */
function sharesOf(members) {
  const remarkable = members.filter((place) => isTrouble(place) || ["paused", "draining", "connecting"].includes(place.state));
  const named = [...grouped(remarkable, ({ column }) => column).values()].flatMap((all) => all.slice(0, NAMED_MAX));
  const others = grouped(members.filter((place) => !named.includes(place)), ({ column, kind, level }) => `${column} ${kind} ${level}`);
  const alone = (all) => all.map((place) => [place]);
  return [...alone(named), ...[...others.values()].flatMap((all) => (all.length < SHARED_MIN ? alone(all) : [all]))];
}

function boxOf(members, group) {
  const [{ id, name, column, kind, level }] = members;
  return { id: members.length > 1 ? `${group.id} ${column} ${kind} ${level}` : id, groupId: group.id, name, column, level, members };
}

function arrowsOf(ways, groups) {
  const homes = new Map(groups.flatMap(({ boxes }) => boxes).flatMap((box) => box.members.map((place) => [place, box])));
  const bundles = grouped(ways, ({ from, to, isFetch }) => JSON.stringify([homes.get(from).id, homes.get(to).id, isFetch]));
  const arrow = (all) => ({ from: homes.get(all[0].from), to: homes.get(all[0].to), isFetch: all[0].isFetch, ways: all });
  return [...bundles.values()].map(arrow).sort((one, other) => byName(one.to, other.to));
}
