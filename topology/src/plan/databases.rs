//! Finds the databases that move or are added. Both lack metrics that the sites may still hold.

use std::collections::{BTreeMap, BTreeSet};

use super::change::NodeChangeRecorder;
use super::change::TopologyChangeEffect::{Move, Note};
use crate::model::{AgentOrConsumer, DatabaseUpstream, NodeSettingsRef};

/// The databases of a node, by the name of their link. A ring has one entry per shard.
type Databases<'m> = BTreeMap<&'m str, Vec<&'m DatabaseUpstream>>;

pub(super) fn report_moves_and_additions(
    effects: &mut NodeChangeRecorder<'_>,
    old_node: NodeSettingsRef<'_>,
    new_node: NodeSettingsRef<'_>,
) {
    let old = databases_of(old_node);
    let new = databases_of(new_node);
    if old.is_empty() {
        return;
    }

    for (link, upstreams) in &new {
        let kind = upstreams[0].kind_name();
        let old_addresses = addresses_of_kind(old.values().flatten(), kind);
        let own_addresses = addresses_of_kind(upstreams.iter(), kind);
        let added = &own_addresses - &old_addresses;
        let removed = &old_addresses - &addresses_of_kind(new.values().flatten(), kind);

        let mut command = format!("packetboat replay --node {}", new_node.name);
        if new.len() > 1 || upstreams[0].graphite().is_none() {
            command += &format!(" --database {link}");
        }
        let run = format!("run this once all nodes have the change: {command}");

        if !added.is_empty() && !removed.is_empty() {
            let from = join(removed);
            let to = join(added);
            let mut text = format!("{kind} moves from {from} to {to}");
            if upstreams[0]
                .graphite()
                .is_some_and(|graphite| graphite.replay_window.is_some())
            {
                text += ", which gets the latest deliveries again";
            }
            effects
                .add(Move, format!("{text}. If it has an older copy of the data, {run} --from TIME_OF_COPY"));
        } else if added == own_addresses {
            let to = join(added);
            effects.add(Note, format!("starts writing to {kind} at {to}. To backfill it, {run} --from 3h"));
        }
    }
}

fn databases_of(node: NodeSettingsRef<'_>) -> Databases<'_> {
    let mut databases = Databases::new();
    match node.definition {
        AgentOrConsumer::Consumer(consumer) => {
            databases.insert(&consumer.name, vec![&consumer.database]);
        }
        AgentOrConsumer::Agent(agent) => {
            for link in &agent.forward {
                if let Some(database) = link.upstream.database() {
                    databases.entry(link.declared_name()).or_default().push(database);
                }
            }
        }
    }
    databases
}

fn addresses_of_kind<'m>(
    upstreams: impl Iterator<Item = &'m &'m DatabaseUpstream>,
    kind: &str,
) -> BTreeSet<String> {
    upstreams
        .filter(|upstream| upstream.kind_name() == kind)
        .flat_map(|upstream| upstream.endpoints())
        .map(ToString::to_string)
        .collect()
}

fn join(addresses: BTreeSet<String>) -> String {
    Vec::from_iter(addresses).join(", ")
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::plan::plan_changes;

    #[test]
    fn a_new_address_or_database_comes_with_its_replay_command() {
        let both = "to: ['graphite://g', 'prometheus+http://p']";
        for (old, new, expected) in [
            ("graphite: g", "graphite: h", Some(("move", "--node c --from TIME_OF_COPY"))),
            ("graphite: g", "graphite: [g, h]", None),
            ("graphite: [g, h]", "graphite: g", None),
            ("graphite: g", both, Some(("note", "--database p_80 --from 3h"))),
            (both, &both.replace("//g", "//h"), Some(("move", "--database h_2003 --from TIME_OF_COPY"))),
            (both, "graphite: g", None),
        ] {
            let [old_mesh, new_mesh] = [old, new].map(|keys| {
                let text = format!(
                    "mesh: m\nbrokers: {{ mq: {{ urls: [stomp://mq] }} }}\nconsumers: {{ c: {{ from: mq, {keys} }} }}"
                );
                Topology::parse(&text).unwrap()
            });

            let mut changes = plan_changes(&old_mesh, &new_mesh);
            changes.retain(|change| change.description.contains("packetboat replay"));
            assert_eq!(changes.len(), usize::from(expected.is_some()), "{new}: {changes:?}");
            if let Some((effect, arguments)) = expected {
                assert_eq!(changes[0].effect.to_string(), effect);
                assert!(changes[0].description.ends_with(arguments), "{changes:?}");
            }
        }
    }
}
