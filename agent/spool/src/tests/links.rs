//! Spools whose links come from a topology.

use topology::Topology;
use topology::model::{BacklogId, MetricLinkRouter, RoutableLink};

use super::*;

/// A spool of 16 MiB with one link per queue and entry of `forward`. Links may lead to the agents `a` and `b`.
pub(super) fn config_from_topology(dir: &Path, queues: &str, forward: &str) -> SpoolConfig {
    let text = format!(
        "mesh: m
{queues}
agents:
  edge: {{ {forward}, host: edge.example.net }}
  a: {{ host: a.example.net, open: true, listen: {{ stomp: 0.0.0.0:61613 }} }}
  b: {{ host: b.example.net, open: true, listen: {{ stomp: 0.0.0.0:61613 }} }}"
    );
    let mesh = Topology::parse(&text).unwrap_or_else(|errors| panic!("{text}\n{errors}"));

    let mut queue_configs = Vec::new();
    let mut links = Vec::new();
    let mut link_sets = Vec::new();
    for (queue, declared_queue) in mesh.context_for_node("edge").queues.iter().enumerate() {
        let first = links.len();
        links.extend(
            mesh.agent("edge")
                .unwrap()
                .forward
                .iter()
                .map(|link| SpoolLinkConfig {
                    name: BacklogId::for_link(&link.name, &declared_queue.name, &mesh.queue).to_string(),
                    filter: link.filter.clone(),
                    ring: link.ring.clone(),
                    fresh_first: link.pacing.fresh_first,
                    ..SpoolLinkConfig::default()
                }),
        );

        for set in build_routes(&links, first).link_sets() {
            link_sets.push(LinkSet { queue, links: set.iter().copied().map(LinkIndex).collect() });
        }
        queue_configs.push(SpoolQueueConfig { name: declared_queue.name.clone(), reject_at_bytes: None });
    }

    SpoolConfig {
        queues: queue_configs,
        links,
        link_sets,
        max_size_bytes: Some(16 << 20),
        ..one_link_config(dir)
    }
}

/// The routes to the links from index `first` onward.
fn build_routes(links: &[SpoolLinkConfig], first: usize) -> MetricLinkRouter {
    let mut queue_links = Vec::new();
    for (link, config) in links.iter().enumerate().skip(first) {
        queue_links.push(RoutableLink {
            index: link,
            filter: config.filter.clone(),
            ring: config.ring.clone(),
        });
    }
    MetricLinkRouter::new(&queue_links)
}

/// The name and line count of each backlog that is not empty.
fn backlogs(spool: &Spool) -> Vec<(String, i64)> {
    let links = spool.report().unwrap().links.into_iter();
    links
        .map(|link| (link.name, link.backlog.lines))
        .filter(|(_, lines)| *lines > 0)
        .collect()
}

#[test]
fn a_salvage_gives_each_shard_its_own_metrics() {
    for filter in ["", "match: web.**"] {
        let dir = tempfile::tempdir().unwrap();
        let forward =
            format!("forward: [{{ graphite: {{ ring: [x, y, z], replicas: 2 }}, {filter} }}, {{ to: a }}]");
        let mut spool = Spool::open(config_from_topology(dir.path(), "", &forward), WallTime(0)).unwrap();

        let routes = build_routes(&spool.store.config.links, 0);
        let mut batches = vec![String::new(); spool.store.config.link_sets.len()];
        for name in (0..100).map(|number| format!("web.m{number}")) {
            for (link_set, _) in routes.link_sets_for_name(name.as_bytes()) {
                batches[link_set] += &format!("{name} 1 1\n");
            }
        }
        for (link_set, lines) in batches.iter().enumerate() {
            ingest(&mut spool, &raw_batch(lines).seal(link_set));
        }
        let before = backlogs(&spool);

        faults::corrupt_table(&spool, dir.path(), "delivery");
        begin_salvage(&mut spool);
        finish_salvage(&mut spool);

        // A link outside the ring may also get the shards' batches.
        let compared_links = if filter.is_empty() { ..3 } else { ..before.len() };
        assert_eq!(backlogs(&spool)[compared_links], before[compared_links]);
        assert_eq!(spool.losses(WallTime(0)).unwrap().len(), 0);
    }
}
