// Builds a graph from `/mesh.json`: a vertex (`place`) for each node and database, and an edge (`way`) for each pair
// that metrics flow between. Edges come from the topology, so a dead node keeps its edges. Their statistics come from
// the links that the nodes report.

/** Worst first. An `affected` component only suffers from a fault elsewhere. */
export const LEVELS = ["critical", "warning", "affected", "unknown", "ok"];

/** Whether a link is failing. A pause is intentional. */
export const isBroken = ({ state }) => state !== "up" && state !== "paused";

/** Whether a component is itself at fault. */
export const isTrouble = ({ level }) => level === "critical" || level === "warning";

/** Gives an affected node, database or edge its own level. */
export const withImpact = (it) => (it.affected ? { ...it, level: "affected", condition: "affected" } : it);

/** `places` keep the order of `nodes`, and have an `id` and a `column`. `ways` lead `from` one place `to` another. */
export function graphOf({ nodes, databases, edges }) {
  const places = new Map(nodes.map((node) => [`node ${node.name}`, { ...node, id: `node ${node.name}` }]));
  const place = (id, rest) => places.get(id) ?? places.set(id, { id, links: [], queues: [], complete: [], ...rest }).get(id);
  const node = (name) => place(`node ${name}`, { name, kind: "node", level: "unknown", condition: "unknown" });
  const ratedDatabases = new Map(databases.map((it) => [`${it.kind} ${it.name}`, withImpact({ ...it, condition: it.level })]));
  const database = ({ kind, name }) => {
    const id = `${kind} ${name}`;
    return place(id, { name, kind, level: "unknown", condition: "unknown", isDatabase: true, ...ratedDatabases.get(id) });
  };
  const ways = nodes.flatMap((it) => waysOf(node(it.name), node, database)).filter(({ from, to }) => from !== to);
  const all = [...places.values()];
  setColumns(all, ways);
  setRatings(ways, edges);
  setRelays(all, ways);
  return { places: all, ways };
}

/** A relay also holds the metrics of other sites. Only a site with one link has the same backlog as that link. */
function setRelays(places, ways) {
  const receivers = new Set(ways.map(({ to }) => to));
  for (const place of places) {
    place.isRelay = receivers.has(place);
    place.hasOneBacklog = place.backlog != null && !place.isRelay && place.links.length <= 1;
  }
}

/** Gives each way the survey's `rating` of its edge, if there is one. */
function setRatings(ways, edges) {
  const key = (...parts) => JSON.stringify(parts);
  const ratings = new Map(edges.map((edge) => [key(edge.node, edge.remote.name, edge.fetches), withImpact(edge)]));
  for (const way of ways) {
    const remote = way.isFetch ? way.from : way.to;
    way.rating = ratings.get(key(way.owner.name, remote.name, way.isFetch));
  }
}

/** The edges whose connections `owner` opens, including links that are missing from the surveyor's topology. */
function waysOf(owner, node, database) {
  const ways = new Map();
  const way = (other, isFetch) => {
    const [from, to, key] = isFetch ? [other, owner, `from ${other.id}`] : [owner, other, `to ${other.id}`];
    return ways.get(key) ?? ways.set(key, { from, to, owner, isFetch, links: [] }).get(key);
  };
  for (const name of owner.fetches_from) way(node(name), true);
  for (const name of owner.sends_to) way(node(name), false);
  for (const it of owner.writes_to) way(database(it), false);
  for (const link of owner.links) {
    for (const name of nodesOf(link, owner)) way(node(name), link.fetches).links.push(link);
    if (link.database) way(database(databaseOf(link, owner)), false).links.push(link);
  }
  return [...ways.values()];
}

/** The last name in a long failover list may be truncated. */
function nodesOf({ node }, { sends_to, fetches_from }) {
  const names = node.split(",").filter(Boolean);
  const known = names.filter((name) => sends_to.includes(name) || fetches_from.includes(name));
  return known.length > 0 ? known : names;
}

/** A ring's name contains only the address of its first shard. */
function databaseOf({ database, database_name, name }, { writes_to }) {
  const all = writes_to.filter(({ kind }) => kind === database);
  return (
    all.find((it) => it.name === database_name) ??
    all.find((it) => it.name.includes("in a ring")) ??
    all[0] ?? { kind: database, name: database_name ?? name }
  );
}

/** Longest-path layering: each vertex is placed to the right of all its sources. A cycle gets one back edge. */
function setColumns(places, ways) {
  const [into, outOf] = [grouped(ways, ({ to }) => to), grouped(ways, ({ from }) => from)];
  const visit = (place) => {
    if (place.column == null) {
      place.column = -1;
      place.column = 1 + Math.max(-1, ...(into.get(place) ?? []).map(({ from }) => visit(from)));
    }
    return place.column;
  };
  // Nodes arrive sorted by health, which must not affect the layout.
  places.toSorted(byName).forEach(visit);
  // A vertex without sources moves next to its nearest next hop.
  for (const [place, own] of outOf) {
    if (!into.has(place)) place.column = Math.min(...own.map(({ to }) => to.column)) - 1;
  }
}

const collator = new Intl.Collator("en", { numeric: true });

export const byName = (one, other) => collator.compare(one.name, other.name);

/** A map from each key to its items. Older phones lack `Map.groupBy`. */
export function grouped(items, keyOf) {
  const groups = new Map();
  for (const item of items) {
    const key = keyOf(item);
    if (!groups.has(key)) groups.set(key, []);
    groups.get(key).push(item);
  }
  return groups;
}
