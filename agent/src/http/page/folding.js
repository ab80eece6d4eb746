// Decides which places of a graph get a box of their own, and which share one. Only places of the same group, column,
// kind and level share a box, so trouble never hides in a calm one.

import { LEVELS, byName, grouped, isTrouble } from "./graph.js";

/** A mesh with more nodes than this starts folded. */
const OPEN_MAX = 20;
/** With more regions than this, all calm ones become one group. */
const REGIONS_MAX = 12;
/** A folded group names so many remarkable nodes in each column. The others share a box of their level. */
const NAMED_MAX = 3;
/** Fewer places than this do not share a box. */
const SHARED_MIN = 3;

/**
 * The `groups` with their `boxes`, and the `arrows` between boxes. A box has `members`, and an arrow has `ways`.
 * `chosen` tells by the id of a group whether the reader has opened or folded it.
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

/** A small mesh keeps its order. A large one may not fit the screen, so its trouble comes first. */
function inOrder(isLarge) {
  const urgency = (it) => (isLarge && isTrouble(it) ? LEVELS.indexOf(it.level) : LEVELS.length);
  const isShared = (it) => it.column != null && it.members.length > 1;
  return (one, other) => urgency(one) - urgency(other) || isShared(one) - isShared(other) || byName(one, other);
}

/** Places without a region form one group in each column. */
function groupsOf(places) {
  const regions = grouped(places.filter(({ region }) => region != null), ({ region }) => region);
  const calm = new Set([...regions.keys()].filter((region) => !regions.get(region).some(isTrouble)));
  const isMerged = (region) => regions.size > REGIONS_MAX && calm.size > 1 && calm.has(region);
  const home = ({ region, column, isDatabase }) => {
    if (isDatabase) return { id: `databases ${column}`, name: "databases" };
    if (region == null) return { id: `column ${column}`, name: "no region" };
    if (isMerged(region)) return { id: "calm", name: `${calm.size} regions`, isRegion: true };
    return { id: `region ${region}`, name: region, isRegion: true };
  };
  const level = (members) => LEVELS.find((it) => members.some((place) => place.level === it));
  return [...grouped(places, (place) => home(place).id).values()].map((members) => ({ ...home(members[0]), members, level: level(members) }));
}

/** The members of each box of a folded group. */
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
