//! Compares two versions of a topology: what a change drops, leaves behind, refuses or reroutes, and which nodes need a
//! restart. The spool decides by the same rules which link takes over a backlog; a test of the agent compares them.

mod backlogs;
mod clients;
#[cfg(test)]
mod every_key;
mod limits;
mod places;
mod settings;

use std::collections::{HashMap, HashSet};
use std::path::Path;

use crate::check::machines::Machine;
use crate::model::{Agent, Consumer, Mesh, MeshView, Paths, untagged};
use crate::route::{Hop, Hops, Stop, Way};

pub use limits::{Bound, Limit};

/// Stands for the node of an effect that concerns the whole mesh.
const ALL: &str = "(all)";

/// One effect of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The kind of effect.
    pub effect: Effect,
    /// The node that it concerns.
    pub node: String,
    /// Describes the effect and the remedy: lower case, no full stop.
    pub text: String,
    /// The limit that causes it, if it is one of a spool.
    pub limit: Option<Limit>,
}

/// The kind of an effect, with the worst first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// A limit deletes metrics that it kept before.
    Drop,
    /// Metrics that wait stay behind.
    Orphan,
    /// Clients that got in before are refused, or have to wait.
    Refuse,
    /// Metrics take another way.
    Reroute,
    /// Something else changes that an operator should know, or has to prepare.
    Note,
    /// The node is gone.
    Stop,
    /// The node is new.
    Start,
    /// Only a restart applies the change.
    Restart,
    /// A reload applies the change.
    Reload,
}

/// Everything that changes between two versions of a topology, with the worst first.
pub fn plan(old: &Mesh, new: &Mesh) -> Vec<Change> {
    let mut changes = Changes(Vec::new());
    let (gets_ring, loses_ring) = (consumers_with_ring_in(new, old), consumers_with_ring_in(old, new));
    let of_other_kind = &gets_ring | &loses_ring;
    changes.reroutes(old, new, &of_other_kind);
    let (old_paths, new_paths) = (Paths::of(old), Paths::of(new));
    let is_common_same = old.common_view() == new.common_view();
    let spools: HashMap<_, _> = new.agents.iter().map(|agent| (spool_place(agent), agent)).collect();
    for agent in &old.agents {
        match new_paths.agent(&agent.name) {
            Some(now) => changes.agent((&old_paths, agent), (&new_paths, now), is_common_same),
            None if loses_ring.contains(&*agent.name) => changes.ring_is_gone(agent),
            None => changes.agent_is_gone((old, agent), new, spools.get(&spool_place(agent)).copied()),
        }
    }
    for agent in new.agents.iter().filter(|agent| old_paths.agent(&agent.name).is_none()) {
        if gets_ring.contains(&*agent.name) {
            changes.ring_is_new(agent);
        } else {
            changes.add(
                Effect::Start,
                &agent.name,
                format!("is new: systemctl enable --now {}", agent.unit()),
            );
        }
    }
    changes.consumers(old, new, is_common_same, &of_other_kind);
    changes.queues(old, new);
    changes.brokers(old, new);
    changes.firewall(old, new);
    changes.monitoring(old, new);
    changes.other_pages(old, new);
    let Changes(mut changes) = changes;
    changes.sort_by_key(|change| change.effect);
    changes
}

struct Changes(Vec<Change>);

impl Changes {
    fn add(&mut self, effect: Effect, node: &str, text: impl Into<String>) {
        self.0.push(Change { effect, node: node.to_owned(), text: text.into(), limit: None });
    }

    /// Compares an agent that both versions have.
    fn agent(
        &mut self,
        (old, before): (&Paths<'_>, &Agent),
        (new, now): (&Paths<'_>, &Agent),
        is_common_same: bool,
    ) {
        let (name, unit) = (&now.name, now.unit());
        let (hosts, dir) =
            ([before.host.as_deref(), now.host.as_deref()], before.spool.dir.display().to_string());
        self.host(name, hosts, &unit, Some(dir));
        let surroundings = |paths: &Paths<'_>| paths.add_surroundings(name, MeshView::default());
        let (listens, dir) = (before.listen != now.listen, before.spool.dir != now.spool.dir);
        if dir {
            let (from, to) = (before.spool.dir.display(), now.spool.dir.display());
            let text = format!(
                "its backlog stays in {from}; while the agent is stopped, move that directory to {to}"
            );
            self.add(Effect::Orphan, name, text);
        }
        self.successor((old.mesh(), before), (new.mesh(), now));
        if listens || dir {
            let keys = [("listen", listens), ("spool.dir", dir)];
            let keys: Vec<_> = keys.iter().filter(|(_, differs)| *differs).map(|(key, _)| *key).collect();
            let text = format!("another {}: systemctl restart {unit}", keys.join(" and "));
            self.add(Effect::Restart, name, text);
        } else if before != now || !is_common_same || surroundings(old) != surroundings(new) {
            self.add(Effect::Reload, name, format!("systemctl reload {unit}"));
        }
    }

    /// Compares an agent with the one that has its spool afterwards.
    fn successor(&mut self, before: (&Mesh, &Agent), now: (&Mesh, &Agent)) {
        self.backlogs(before, now);
        if before.1 != now.1 {
            self.spool_limit(before.1, now.1);
            self.clients(before.1, now.1);
            self.agent_settings(before.1, now.1);
        }
    }

    /// The page `/mesh` of each node lists all others.
    fn other_pages(&mut self, old: &Mesh, new: &Mesh) {
        let told =
            self.0.iter().filter(|it| matches!(it.effect, Effect::Start | Effect::Restart | Effect::Reload));
        if told.count() < new.agents.len() + new.consumers.len() && old.roster() != new.roster() {
            self.add(Effect::Reload, ALL, "every other node needs a reload only for its page /mesh");
        }
    }

    /// An agent that the new version does not have. `heir` is the agent with a new name that uses its spool.
    fn agent_is_gone(&mut self, (old, agent): (&Mesh, &Agent), new: &Mesh, heir: Option<&Agent>) {
        let (name, dir) = (&agent.name, agent.spool.dir.display());
        let stop = format!("systemctl disable --now {}", agent.unit());
        match heir {
            Some(heir) => {
                self.add(Effect::Stop, name, format!("`{}` takes over its spool: {stop}", heir.name));
                self.successor((old, agent), (new, heir));
            }
            None => {
                self.add(Effect::Stop, name, format!("is gone: {stop}"));
                let text = format!("its backlog stays in {dir}; let it drain before you stop the agent");
                self.add(Effect::Orphan, name, text);
            }
        }
    }

    fn ring_is_new(&mut self, consumer: &Agent) {
        let (name, dir) = (&consumer.name, consumer.spool.dir.display());
        self.add(Effect::Reroute, name, format!("metrics: now to a ring, with backlogs in {dir}"));
        self.add(Effect::Restart, name, format!("a ring: systemctl restart {}", consumer.unit()));
    }

    fn ring_is_gone(&mut self, consumer: &Agent) {
        let (name, dir) = (&consumer.name, consumer.spool.dir.display());
        self.add(
            Effect::Orphan,
            name,
            format!("the backlogs of its ring stay in {dir}; let them drain first"),
        );
        self.add(Effect::Restart, name, format!("no ring: systemctl restart {}", consumer.unit()));
    }

    /// Compares the consumers without a ring. Those `of_other_kind` have a ring in one version.
    fn consumers(&mut self, old: &Mesh, new: &Mesh, is_common_same: bool, of_other_kind: &HashSet<&str>) {
        let is_same_kind = |consumer: &&Consumer| !of_other_kind.contains(&*consumer.name);
        let unit = |consumer: &Consumer| format!("packetboat-consumer@{}", consumer.name);
        let [old_consumers, new_consumers]: [HashMap<_, _>; 2] =
            [old, new].map(|mesh| mesh.consumers.iter().map(|consumer| (&consumer.name, consumer)).collect());
        for consumer in old.consumers.iter().filter(is_same_kind) {
            let name = &consumer.name;
            if let Some(now) = new_consumers.get(name) {
                self.host(name, [consumer.host.as_deref(), now.host.as_deref()], &unit(now), None);
                self.listeners(name, (&consumer.listen, &consumer.tls), (&now.listen, &now.tls));
                self.consumer_settings(consumer, now);
            }
            match new_consumers.get(name).copied() {
                None => self.add(
                    Effect::Stop,
                    name,
                    format!("is gone: systemctl disable --now {}", unit(consumer)),
                ),
                Some(now) if now.listen != consumer.listen => {
                    self.add(
                        Effect::Restart,
                        name,
                        format!("another listen: systemctl restart {}", unit(now)),
                    );
                }
                Some(now) if now != consumer || !is_common_same => {
                    self.add(Effect::Reload, name, format!("systemctl reload {}", unit(now)));
                }
                Some(_) => {}
            }
        }
        for consumer in
            new.consumers.iter().filter(is_same_kind).filter(|now| !old_consumers.contains_key(&now.name))
        {
            self.add(
                Effect::Start,
                &consumer.name,
                format!("is new: systemctl enable --now {}", unit(consumer)),
            );
        }
    }

    /// Compares the next hops of each place that both versions have.
    fn reroutes(&mut self, old: &Mesh, new: &Mesh, of_other_kind: &HashSet<&str>) {
        let (old_hops, new_hops) = (Hops::of(old, untagged), Hops::of(new, untagged));
        let (old_nodes, new_nodes) = (nodes(old), nodes(new));
        let agents: HashSet<&str> = new.agents.iter().map(|agent| &*agent.name).collect();
        let mut seen = HashSet::new();
        let stops = new.hops().chain(old.hops()).map(|hop| hop.from);
        for stop in stops.filter(|stop| !old_hops.is_same_from(stop, &new_hops) && seen.insert(stop.clone()))
        {
            let (node, stop) = (stop.to_string(), &stop);
            if !old_nodes.contains(&*node) || !new_nodes.contains(&*node) || of_other_kind.contains(&*node) {
                continue;
            }
            let queue = match stop {
                Stop::Queue { queue, .. } if new.queues.len() > 1 || *queue != new.queue => {
                    format!(" of {queue}")
                }
                _ => String::new(),
            };
            for (metrics, sample) in
                kinds_of_metrics(new_hops.all_from(stop).iter().chain(old_hops.all_from(stop)))
            {
                let [before, now] = [&old_hops, &new_hops].map(|hops| targets(&hops.next(stop, &sample)));
                if before != now {
                    let text = format!("{metrics}{queue}: now {now}, before {before}");
                    let is_stranded = now == NOWHERE && !agents.contains(&*node);
                    self.add(if is_stranded { Effect::Orphan } else { Effect::Reroute }, &node, text);
                }
            }
        }
    }
}

/// The metrics that may take different ways from one place: those of each `match`, and all others. Each comes with the
/// name of such a metric.
fn kinds_of_metrics<'a>(hops: impl Iterator<Item = &'a Hop<'a>>) -> Vec<(String, String)> {
    let mut kinds: Vec<(String, String)> = Vec::new();
    let links = hops.filter_map(|hop| if let Way::Link(link) = hop.way { Some(link) } else { None });
    let patterns: Vec<_> = links.flat_map(|link| &link.patterns).collect();
    let mut seen = HashSet::new();
    for pattern in patterns.iter().filter(|pattern| seen.insert(pattern.as_str())) {
        kinds.push((format!("`{pattern}`"), pattern.sample()));
    }
    let others = if kinds.is_empty() { "metrics" } else { "other metrics" };
    // A pattern fixes some segments, or their number.
    let mut samples = (1..=SEGMENTS_MAX).map(|count| vec!["~"; count].join("."));
    let sample = samples.find(|sample| !patterns.iter().any(|pattern| pattern.matches(sample)));
    kinds.extend(sample.map(|sample| (others.to_owned(), sample)));
    kinds
}

/// A sample of a metric has at most so many segments.
const SEGMENTS_MAX: usize = 10;
const NOWHERE: &str = "to no node";

/// The places that the hops lead to.
fn targets(hops: &[Hop<'_>]) -> String {
    let place = |stop: &Stop<'_>| match stop {
        Stop::DeadLetters { node, .. } => format!("the dead letters of {node}"),
        _ => stop.to_string(),
    };
    let hop = |hop: &Hop<'_>| hop.to.iter().map(place).collect::<Vec<_>>().join(" or ");
    let all: Vec<_> = hops.iter().map(hop).collect();
    if all.is_empty() { NOWHERE.to_owned() } else { format!("to {}", all.join(" and ")) }
}

/// The consumers that have a ring in `one` version, where they count as agents, and none in the `other`.
fn consumers_with_ring_in<'m>(one: &'m Mesh, other: &Mesh) -> HashSet<&'m str> {
    let with_ring = one.agents.iter().filter(|agent| agent.is_consumer).map(|agent| &*agent.name);
    with_ring.filter(|name| other.consumers.iter().any(|consumer| consumer.name == *name)).collect()
}

/// The names of all nodes.
fn nodes(mesh: &Mesh) -> HashSet<&str> {
    let brokers = mesh.brokers.iter().map(|broker| &*broker.name);
    let agents = mesh.agents.iter().map(|agent| &*agent.name);
    brokers.chain(agents).chain(mesh.consumers.iter().map(|consumer| &*consumer.name)).collect()
}

/// Where the spool of an agent is. No two agents of a mesh have the same place.
fn spool_place(agent: &Agent) -> (Machine, &Path) {
    (Machine::of(agent.host.as_deref()), &agent.spool.dir)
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
                "Refuse a: clients of `stomp` at 127.0.0.1:61613 need another address",
                "Refuse a: clients of `graphite` at 127.0.0.1:2003 need another address",
                "Refuse a: clients of `http` at 127.0.0.1:9613 need another address",
                "Restart a: another listen: systemctl restart packetboat@a",
            ],
        );
        check(
            &agent("forward: { to: eu }, spool: { dir: /a }"),
            &agent("forward: { to: eu }, spool: { dir: /b }"),
            &[
                "Orphan a: its backlog stays in /a; while the agent is stopped, move that directory to /b",
                "Restart a: another spool.dir: systemctl restart packetboat@a",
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
                "Reroute a: metrics: now to us, before to eu",
                "Reroute a: the backlog of `eu` goes over to `us`",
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
        check(
            &old,
            &with("{ drop: db.** }, { keep: db.a.* }"),
            &["Drop a: has its rules in another order", reload],
        );
        check(&old, &with("{ keep: db.a.* }"), &[reload]);
    }

    #[test]
    fn a_link_with_another_match_is_no_heir() {
        check(
            &agent("forward: [{ to: eu, name: auth, match: auth.** }, { to: eu }]"),
            &agent("forward: [{ to: eu, name: billing, match: billing.** }, { to: eu }]"),
            &[
                "Orphan a: nothing sends the backlog of `auth` any more; let it drain first, or move it afterwards: packetboat spool \
                 move --dir /var/lib/packetboat/a --from auth --to LINK",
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
                "Orphan a: nothing sends the backlog of `us` any more; let it drain first, or move it afterwards: packetboat spool \
                 move --dir /var/lib/packetboat/a --from us --to LINK",
                "Reroute a: metrics: now to eu, before to eu and us",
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
                "Reroute a: `c`: now to eu, before to us",
                "Reroute a: `b.*`: now to us, before to eu",
                "Reload a: systemctl reload packetboat@a",
            ],
        );
    }

    #[test]
    fn metrics_that_no_pattern_takes_are_compared_too() {
        check(
            &agent("forward: [{ to: eu, match: [a.**] }, { to: eu, name: rest }]"),
            &agent("forward: [{ to: eu, match: [a.**] }, { to: us, name: rest }]"),
            &["Reroute a: other metrics: now to us, before to eu", "Reload a: systemctl reload packetboat@a"],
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
                "Stop a: is gone: systemctl disable --now packetboat@a",
                "Start b: is new: systemctl enable --now packetboat@b",
            ],
        );
    }

    #[test]
    fn a_queue_that_nobody_drains_any_more_is_an_orphan() {
        let text = |consumer| format!("{}\nconsumers: {{ {consumer} }}", agent("forward: { to: eu }"));
        check(
            &text("c: { from: eu, graphite: [g] }"),
            &text("c: { from: us, graphite: [h] }"),
            &[
                "Orphan eu: metrics: now to no node, before to c",
                "Reroute us: metrics: now to c, before to no node",
                "Reroute c: metrics: now to h:2003, before to g:2003",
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
        let reroute = "Reroute a: metrics: now to the dead letters of b, before to b";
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

    /// It lets the batches of the new agent keep their numbers.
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
