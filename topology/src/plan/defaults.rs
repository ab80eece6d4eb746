//! Describes the defaults that a topology relies on, and that differ from those of 0.6.0. An upgrade changes them
//! although the file stays the same.

use crate::model::{DatabaseUpstream, Mesh, MeshGraph};

/// One sentence for each such default in `mesh`, with the key that restores the old behaviour.
pub fn describe_new_defaults(mesh: &Mesh) -> Vec<&'static str> {
    let graph = MeshGraph::from_mesh(mesh);
    let links = || mesh.agents.iter().flat_map(|agent| &agent.forward);
    let is_graphite = |database: &DatabaseUpstream| database.graphite().is_some();

    let negotiates_acks = links().any(|link| graph.negotiates_with_readers(link));
    let negotiates_encoding = links().any(|link| {
        !link.is_encoding_explicit
            && link
                .queues
                .iter()
                .any(|queue| graph.expects_acks(link, &queue.destination))
    });
    let holds_on_links =
        links().any(|link| !link.is_hold_explicit && link.upstream.database().is_some_and(is_graphite));
    let holds_in_consumers = mesh
        .consumers
        .iter()
        .any(|consumer| consumer.hold.is_some() && is_graphite(&consumer.database));

    let defaults = [
        (
            negotiates_acks,
            "links to a broker ask for end-to-end acknowledgements, and hold their metrics for 6h; `acks: broker` \
             turns that off",
        ),
        (
            negotiates_encoding,
            "links with end-to-end acknowledgements send columnar messages; `encoding: plain` turns that off",
        ),
        (
            holds_on_links,
            "links to Graphite hold their metrics for 6h, and replay them; `hold: off` turns that off",
        ),
        (
            holds_in_consumers,
            "consumers hold on disk what no agent can replay, and replay it; `hold: off` turns that off",
        ),
    ];
    defaults
        .into_iter()
        .filter_map(|(is_relied_on, text)| is_relied_on.then_some(text))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Topology;

    #[test]
    fn only_the_defaults_in_use_are_described() {
        let describe = |broker_keys: &str, consumer_keys: &str| {
            let text = format!(
                "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://eu], {broker_keys} }} }}\nagents: {{ us: {{ forward: {{ to: eu }} }} }}\n\
                 consumers: {{ c: {{ from: eu, graphite: [g], {consumer_keys} }} }}"
            );
            describe_new_defaults(&Topology::parse(&text).unwrap())
        };

        assert_eq!(describe("", "").len(), 3);
        assert_eq!(describe("acks: end-to-end", "hold: off"), describe("", "")[1..2]);
        assert_eq!(describe("acks: broker", "hold: off"), [""; 0]);
    }
}
