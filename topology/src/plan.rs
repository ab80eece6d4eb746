//! Compares two versions of a topology. Reports what the change drops, orphans, rejects or reroutes, and which nodes
//! need a restart. The spool uses the same rules to decide which link inherits a backlog; an agent test checks that the
//! two agree.

mod backlogs;
mod change;
mod clients;
#[cfg(test)]
mod every_key;
mod places;
mod settings;

use std::collections::{HashMap, HashSet};
use std::path::Path;

use crate::model::{Entry, Machine, Mesh, MeshView, Node, Paths};
use crate::route::{Hop, Hops, Stop};
use change::Effect::{Orphan, Reload, Reroute, Restart, Start};
use change::{ALL, Changes, Effects};

pub use change::{Bound, Change, Effect, Limit};

/// All changes between two versions of a topology, most severe first.
pub fn plan(old: &Mesh, new: &Mesh) -> Vec<Change> {
    let mut changes = Changes::default();
    let new_units: HashMap<_, _> = new.nodes().map(|node| (node.unit(), node)).collect();
    let pairs: Vec<_> = old.nodes().map(|node| (node, new_units.get(&node.unit()).copied())).collect();
    let changes_kind = |(before, now): &&(Node<'_>, Option<Node<'_>>)| {
        now.is_some_and(|now| spool_place(now).is_some() != spool_place(*before).is_some())
    };
    reroutes(&mut changes, old, new, &pairs.iter().filter(changes_kind).map(|(node, _)| node.name).collect());
    let paths = [old, new].map(Paths::of);
    let is_common_same = old.common_view() == new.common_view();
    let spools: HashMap<_, _> = new.nodes().filter_map(|node| Some((spool_place(node)?, node))).collect();
    for &(before, now) in &pairs {
        let effects = &mut changes.of(before.name);
        let stop = format!("systemctl disable --now {}", before.unit());
        if let Some(now) = now {
            node(effects, &paths, before, now, is_common_same);
        } else if let Some(&heir) = spool_place(before).and_then(|place| spools.get(&place)) {
            effects.add(Effect::Stop, format!("`{}` takes over its spool: {stop}", heir.name));
            successor(&mut changes.of(heir.name), &paths, before, heir);
        } else {
            effects.add(Effect::Stop, format!("is removed: {stop}"));
            if let Some((_, dir)) = spool_place(before) {
                let fix = "let it drain before you stop the agent";
                effects.add(Orphan, format!("its backlog stays in {}; {fix}", dir.display()));
            }
        }
    }
    let old_units: HashSet<_> = old.nodes().map(|node| node.unit()).collect();
    for node in new.nodes().filter(|node| !old_units.contains(&node.unit())) {
        changes.of(node.name).add(Start, format!("is new: systemctl enable --now {}", node.unit()));
    }
    clients::queues(&mut changes.of(ALL), old, new);
    places::brokers(&mut changes, old, new);
    settings::acks(&mut changes, old, new);
    places::firewall(&mut changes, old, new);
    places::monitoring(&mut changes.of(ALL), old, new);
    let told = changes.0.iter().filter(|change| matches!(change.effect, Start | Restart | Reload));
    if told.count() < new.nodes().count() && old != new {
        changes
            .of(ALL)
            .add(Reload, "reload all other nodes too, or they will warn that the file has changed");
    }
    changes.0.sort_by_key(|change| change.effect);
    changes.0
}

/// Compares a node that exists in both versions. A consumer is treated as an agent in any version where it has a ring.
fn node(
    effects: &mut Effects<'_>,
    paths: &[Paths<'_>; 2],
    before: Node<'_>,
    now: Node<'_>,
    is_common_same: bool,
) {
    let unit = now.unit();
    let mut keys = Vec::from_iter((before.listen != now.listen).then_some("listen"));
    match [before, now].map(|node| spool_place(node).map(|(_, dir)| dir)) {
        [None, Some(dir)] => {
            effects.add(Reroute, format!("metrics: now to a ring, with backlogs in {}", dir.display()));
            return effects.add(Restart, format!("ring added: systemctl restart {unit}"));
        }
        [Some(dir), None] => {
            let dir = dir.display();
            effects.add(Orphan, format!("its shard backlogs stay in {dir}; let them drain first"));
            return effects.add(Restart, format!("ring removed: systemctl restart {unit}"));
        }
        [old_dir, new_dir] => {
            places::host(effects, [before.host, now.host], &unit, old_dir);
            if let Some((from, to)) = old_dir.zip(new_dir).filter(|(from, to)| from != to) {
                let fix = format!("while the agent is stopped, move that directory to {}", to.display());
                effects.add(Orphan, format!("its backlog stays in {}; {fix}", from.display()));
                keys.push("spool.dir");
            }
        }
    }
    successor(effects, paths, before, now);
    let surroundings = |paths: &Paths<'_>| paths.add_surroundings(now.name, MeshView::default());
    if !keys.is_empty() {
        effects.add(Restart, format!("{} changed: systemctl restart {unit}", keys.join(" and ")));
    } else if before.entry != now.entry
        || !is_common_same
        || surroundings(&paths[0]) != surroundings(&paths[1])
    {
        effects.add(Reload, format!("systemctl reload {unit}"));
    }
}

/// Compares a node with the node that inherits its spool and clients.
fn successor(effects: &mut Effects<'_>, [old, new]: &[Paths<'_>; 2], before: Node<'_>, now: Node<'_>) {
    match (before.entry, now.entry) {
        (Entry::Agent(old_agent), Entry::Agent(agent)) => {
            backlogs::compare(effects, (old.mesh(), old_agent), (new.mesh(), agent));
            if old_agent != agent {
                backlogs::spool_limit(effects, old_agent, agent);
                clients::listeners(effects, before, now);
                clients::compare(effects, old_agent, agent);
                settings::agent(effects, old_agent, agent);
            }
        }
        (Entry::Consumer(old_consumer), Entry::Consumer(consumer)) => {
            clients::listeners(effects, before, now);
            settings::consumer(effects, old_consumer, consumer);
        }
        _ => {}
    }
}

/// Compares the next hops of each stop that exists in both versions.
fn reroutes(changes: &mut Changes, old: &Mesh, new: &Mesh, of_other_kind: &HashSet<&str>) {
    let [old_hops, new_hops] = [old, new].map(Hops::of);
    let staying = &(&nodes(old) & &nodes(new)) - of_other_kind;
    let agents: HashSet<&str> = new.agents.iter().map(|agent| &*agent.name).collect();
    let mut seen = HashSet::new();
    for stop in new.hops().chain(old.hops()).map(|hop| hop.from) {
        let node = stop.to_string();
        if !staying.contains(&*node) || old_hops.is_same_from(&stop, &new_hops) || !seen.insert(stop.clone())
        {
            continue;
        }
        let queue = match stop {
            Stop::Queue { queue, .. } if new.queues.len() > 1 || queue != new.queue => format!(" of {queue}"),
            _ => String::new(),
        };
        let hops = new_hops.all_from(&stop).iter().chain(old_hops.all_from(&stop));
        for (metrics, sample) in kinds_of_metrics(hops) {
            let [before, now] = [&old_hops, &new_hops].map(|hops| targets(&hops.next(&stop, &sample)));
            if before != now {
                let effect = if now == NOWHERE && !agents.contains(&*node) { Orphan } else { Reroute };
                changes.of(&node).add(effect, format!("{metrics}{queue}: now {now}, previously {before}"));
            }
        }
    }
}

/// The classes of metrics that may be routed differently from one stop: one per `match` pattern, and one for the rest.
/// Each comes with an example name.
fn kinds_of_metrics<'a>(hops: impl Iterator<Item = &'a Hop<'a>>) -> Vec<(String, String)> {
    let mut seen = HashSet::new();
    let patterns: Vec<_> = hops.flat_map(Hop::patterns).filter(|it| seen.insert(it.as_str())).collect();
    let mut kinds: Vec<_> = patterns.iter().map(|it| (format!("`{it}`"), it.sample())).collect();
    let others = if kinds.is_empty() { "metrics" } else { "other metrics" };
    // A pattern constrains the content or the number of segments, so try names of different lengths.
    let mut samples = (1..=SEGMENTS_MAX).map(|count| vec!["~"; count].join("."));
    let sample = samples.find(|sample| !patterns.iter().any(|pattern| pattern.matches(sample)));
    kinds.extend(sample.map(|sample| (others.to_owned(), sample)));
    kinds
}

/// Maximum number of segments in an example name.
const SEGMENTS_MAX: usize = 10;
const NOWHERE: &str = "to no node";

/// Describes the destinations of the hops.
fn targets(hops: &[Hop<'_>]) -> String {
    let place = |stop: &Stop<'_>| match stop {
        Stop::DeadLetters { node, .. } => format!("the dead letters of {node}"),
        _ => stop.to_string(),
    };
    let hop = |hop: &Hop<'_>| hop.to.iter().map(place).collect::<Vec<_>>().join(" or ");
    let all: Vec<_> = hops.iter().map(hop).collect();
    if all.is_empty() { NOWHERE.to_owned() } else { format!("to {}", all.join(" and ")) }
}

/// The names of all nodes.
fn nodes(mesh: &Mesh) -> HashSet<&str> {
    let brokers = mesh.brokers.iter().map(|broker| &*broker.name);
    brokers.chain(mesh.nodes().map(|node| node.name)).collect()
}

/// The host and directory of an agent's spool, which are unique within a mesh.
fn spool_place(node: Node<'_>) -> Option<(Machine, &Path)> {
    let Entry::Agent(agent) = node.entry else { return None };
    Some((Machine::of(node.host), &agent.spool.dir))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    const HEAD: &str = "mesh: m\nbrokers: { eu: { urls: [stomp://eu] }, us: { urls: [stomp://us] } }\n";

    /// Compares two versions of the agents and consumers of a mesh.
    #[track_caller]
    fn check(old: &str, new: &str, expected: &[&str]) {
        let [old, new] = [old, new].map(|text| {
            Topology::parse(&format!("{HEAD}{text}")).unwrap_or_else(|faults| panic!("{faults}"))
        });
        let change = |change: &Change| format!("{:?} {}: {}", change.effect, change.node, change.text);
        // `every_key` tests the others.
        let is_of_a_node = |change: &&Change| change.effect != Effect::Note && change.node != ALL;
        assert_eq!(plan(&old, &new).iter().filter(is_of_a_node).map(change).collect::<Vec<_>>(), expected);
    }

    fn agent(settings: &str) -> String {
        format!("agents: {{ a: {{ {settings} }} }}")
    }

    #[test]
    fn a_topology_without_a_change_changes_nothing() {
        let text = "agents: { a: { forward: { to: eu } } }\nconsumers: { c: { from: eu, graphite: [g] } }";
        check(text, text, &[]);
    }

    #[test]
    fn a_new_listener_and_a_new_directory_need_a_restart() {
        check(
            &agent("forward: { to: eu }"),
            &agent("forward: { to: eu }, listen: { stomp: 127.0.0.1:7 }"),
            &[
                "Refuse a: clients of `stomp` at 127.0.0.1:61613 must use a different address",
                "Refuse a: clients of `graphite` at 127.0.0.1:2003 must use a different address",
                "Refuse a: clients of `http` at 127.0.0.1:9613 must use a different address",
                "Restart a: listen changed: systemctl restart packetboat@a",
            ],
        );
        check(
            &agent("forward: { to: eu }, spool: { dir: /a }"),
            &agent("forward: { to: eu }, spool: { dir: /b }"),
            &[
                "Orphan a: its backlog stays in /a; while the agent is stopped, move that directory to /b",
                "Restart a: spool.dir changed: systemctl restart packetboat@a",
            ],
        );
        let reload = ["Reload a: systemctl reload packetboat@a"];
        check(&agent("forward: { to: eu }"), &agent("forward: { to: eu, max_rate: 5/s }"), &reload);
    }

    #[test]
    fn one_new_link_takes_over_the_backlog_of_one_that_is_gone() {
        check(
            &agent("forward: { to: eu }"),
            &agent("forward: { to: us }"),
            &[
                "Reroute a: metrics: now to us, previously to eu",
                "Reroute a: the backlog of `eu` moves to `us`",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn a_change_of_rules_that_lets_a_drop_take_more_is_a_drop() {
        let with = |rules| agent(&format!("forward: {{ to: eu }}, rules: [{rules}]"));
        let (old, reload) =
            (with("{ keep: db.a.* }, { drop: db.** }"), "Reload a: systemctl reload packetboat@a");
        check(&old, &with("{ drop: db.** }"), &["Drop a: no longer has the rule `keep db.a.*`", reload]);
        check(&old, &with("{ drop: db.** }, { keep: db.a.* }"), &["Drop a: reorders its rules", reload]);
        check(&old, &with("{ keep: db.a.* }"), &[reload]);
    }

    #[test]
    fn a_link_with_another_match_is_no_heir() {
        check(
            &agent("forward: [{ to: eu, name: auth, match: auth.** }, { to: eu }]"),
            &agent("forward: [{ to: eu, name: billing, match: billing.** }, { to: eu }]"),
            &[
                "Orphan a: no link will send the backlog of `auth`; let it drain first, or move it afterwards: \
                 packetboat spool move --dir /var/lib/packetboat/a --from auth --to LINK",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn a_backlog_without_an_heir_is_an_orphan() {
        check(
            &agent("forward: [{ to: eu }, { to: us }]"),
            &agent("forward: { to: eu }"),
            &[
                "Orphan a: no link will send the backlog of `us`; let it drain first, or move it afterwards: \
                 packetboat spool move --dir /var/lib/packetboat/a --from us --to eu",
                "Reroute a: metrics: now to eu, previously to eu and us",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn each_match_is_compared_by_itself() {
        check(
            &agent("forward: [{ to: eu, match: [a.**, b.*] }, { to: us }]"),
            &agent("forward: [{ to: eu, match: [a.**, c] }, { to: us }]"),
            &[
                "Reroute a: `c`: now to eu, previously to us",
                "Reroute a: `b.*`: now to us, previously to eu",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn metrics_that_no_pattern_matches_are_compared_too() {
        check(
            &agent("forward: [{ to: eu, match: [a.**] }, { to: eu, name: rest }]"),
            &agent("forward: [{ to: eu, match: [a.**] }, { to: us, name: rest }]"),
            &[
                "Reroute a: other metrics: now to us, previously to eu",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn a_renamed_agent_may_keep_its_spool() {
        check(
            "agents: { a: { forward: { to: eu }, spool: { dir: /a } } }",
            "agents: { b: { forward: { to: eu }, spool: { dir: /a } } }",
            &[
                "Stop a: `b` takes over its spool: systemctl disable --now packetboat@a",
                "Start b: is new: systemctl enable --now packetboat@b",
            ],
        );
        check(
            "agents: { a: { forward: { to: eu } } }",
            "agents: { b: { forward: { to: eu } } }",
            &[
                "Orphan a: its backlog stays in /var/lib/packetboat/a; let it drain before you stop the agent",
                "Stop a: is removed: systemctl disable --now packetboat@a",
                "Start b: is new: systemctl enable --now packetboat@b",
            ],
        );
    }

    #[test]
    fn a_queue_that_nobody_fetches_any_more_is_an_orphan() {
        let text = |consumer| format!("{}\nconsumers: {{ {consumer} }}", agent("forward: { to: eu }"));
        check(
            &text("c: { from: eu, graphite: [g] }"),
            &text("c: { from: us, graphite: [h] }"),
            &[
                "Orphan eu: metrics: now to no node, previously to c",
                "Reroute us: metrics: now to c, previously to no node",
                "Reroute c: metrics: now to h:2003, previously to g:2003",
                "Reload c: systemctl reload packetboat-consumer@c",
            ],
        );
    }

    #[test]
    fn other_prefixes_at_the_next_hop_are_a_reroute() {
        let text = |prefixes| {
            format!(
                "agents:
  a: {{ host: a, forward: {{ to: b, login: a, passcode_file: /p }} }}
  b: {{ host: b, listen: {{ stomp: 0.0.0.0:1 }}, users: {{ a: {{ passcode_hash_file: /h, send: /queue/graphite, role: node, {prefixes} }} }} }}"
            )
        };
        let reroute = "Reroute a: metrics: now to the dead letters of b, previously to b";
        let refuse = "Refuse b: the user `a` may send only a.*; its other lines become dead letters";
        check(
            &text(""),
            &text("prefixes: a."),
            &[refuse, reroute, "Reload b: systemctl reload packetboat@b"],
        );
    }

    #[test]
    fn a_backlog_stays_with_its_link_if_the_default_queue_gets_another_name() {
        let old = agent("forward: { to: eu }");
        let [old, new] = [old.clone(), format!("queue: /queue/new\n{old}")]
            .map(|text| Topology::parse(&format!("{HEAD}{text}")).unwrap());
        assert!(plan(&old, &new).iter().all(|change| !change.text.contains("backlog")));
    }

    /// The reload lets the new agent's batches keep their sequence numbers.
    #[test]
    fn a_collector_is_reloaded_for_a_new_agent_behind_its_broker() {
        let mesh = |more: &str| {
            let agents =
                format!("hub: {{ host: h, collect: mq }}, a: {{ host: a, forward: {{ to: mq }} }}{more}");
            Topology::parse(&format!(
                "mesh: m\nbrokers: {{ mq: {{ urls: [stomp://mq] }} }}\nagents: {{ {agents} }}"
            ))
            .unwrap()
        };
        let (old, new) = (mesh(""), mesh(", b: { host: b, forward: { to: mq } }"));
        let reloads = plan(&old, &new).into_iter().filter(|change| change.effect == Effect::Reload);
        assert_eq!(reloads.map(|change| change.node).collect::<Vec<_>>(), ["hub", ALL]);
    }

    #[test]
    fn a_consumer_that_gets_or_loses_a_ring_is_restarted() {
        let [one, ring] = ["g:2003", "{ ring: [g:2003] }"].map(|graphite| {
            let consumer = format!("consumers: {{ c: {{ from: mq, graphite: {graphite} }} }}");
            Topology::parse(&format!("mesh: m\nbrokers: {{ mq: {{ urls: [stomp://mq] }} }}\n{consumer}"))
                .unwrap()
        });
        let effects = |old, new| plan(old, new).into_iter().map(|change| change.effect).collect::<Vec<_>>();
        assert_eq!(effects(&one, &ring), [Effect::Reroute, Effect::Restart]);
        assert_eq!(effects(&ring, &one), [Effect::Orphan, Effect::Restart]);
        assert!(
            ring.consumer("c").unwrap_err().to_string().ends_with("systemctl restart packetboat-consumer@c")
        );
    }
}
