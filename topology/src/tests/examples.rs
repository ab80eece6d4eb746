//! Tests that each shipped topology does what its comments promise.

use std::net::SocketAddr;
use std::path::Path;

use super::examples;
use crate::Topology;
use crate::model::{
    Agent, Broker, ClientLimits, DatabaseUpstream, Endpoint, GraphiteConfirmMode, GraphiteUpstream, Link,
    LinkEncoding, LinkPacing, LinkQueueMapping, ListenProtocol, ListenSettings, Mesh, MeshGraph,
    NamePrefixes, OverflowPolicy, PasscodeHashSetting, QueueSettings, SenderWarningExemptions, SpoolSettings,
    StompUpstream, Upstream,
};

fn load_example(name: &str) -> Mesh {
    Topology::load(&examples()[name]).unwrap_or_else(|errors| panic!("{errors}"))
}

fn endpoint(host: &str, port: u16) -> Endpoint {
    Endpoint { host: host.to_owned(), port }
}

#[test]
fn every_example_is_tested_below() {
    let names: Vec<_> = examples().into_keys().collect();
    let expected = [
        "catalogue.yaml",
        "direct.yaml",
        "dmz.yaml",
        "failover-agents.yaml",
        "failover.yaml",
        "mesh.yaml",
        "smallest.yaml",
        "world.yaml",
    ];
    assert_eq!(names, expected);
}

fn uncomment_example(line: &str) -> String {
    let (indent, rest) = line.split_at(line.len() - line.trim_start().len());
    match rest.strip_prefix('#') {
        Some(example) if example.starts_with(|char| char != ' ') => format!("{indent}{example}\n"),
        _ => format!("{line}\n"),
    }
}

/// Checks the catalogue both unchanged and with all examples uncommented. An example has no space after its `#`.
#[test]
fn the_catalogue_is_valid_with_all_its_examples() {
    let text = std::fs::read_to_string(&examples()["catalogue.yaml"]).unwrap();
    let text_with_examples: String = text.lines().map(uncomment_example).collect();
    let section_sizes = |text: &str| {
        let mesh = Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"));
        (mesh.queues.len(), mesh.brokers.len(), mesh.agents.len(), mesh.consumers.len())
    };

    assert_eq!(section_sizes(&text), (1, 1, 1, 0));
    assert_eq!(section_sizes(&text_with_examples), (2, 2, 5, 2));
}

/// An upgrade replaces the unmodified file, so the agent must keep its ports, spool and link.
#[test]
fn the_packaged_topology_has_the_agent_of_the_catalogue() {
    let packaged = Topology::parse(crate::starter::PACKAGED_EXAMPLE).unwrap();
    assert_eq!(packaged.agents, load_example("catalogue.yaml").agents);
}

#[test]
fn the_mesh_example_has_only_agents_and_protects_every_listener() {
    let mesh = load_example("mesh.yaml");
    assert_eq!(
        mesh.queues.iter().map(|queue| &*queue.name).collect::<Vec<_>>(),
        ["/queue/graphite", "/queue/billing"]
    );
    assert_eq!(mesh.brokers.len(), 0);
    assert_eq!(mesh.queues[1].max_size_bytes, Some(1 << 30));

    let us = mesh.agent("us-east").unwrap();
    let Upstream::Stomp(hub) = &us.forward[0].upstream else {
        panic!()
    };
    assert_eq!(hub.endpoints, [endpoint("packetboat-1.eu.example.net", 61614)]);
    let tls = hub.tls.as_ref().unwrap();
    assert_eq!(tls.ca.as_deref(), Some(Path::new("/etc/packetboat/ca.pem")));
    assert_eq!(tls.identity.as_ref().unwrap().cert, Path::new("/etc/packetboat/us-east.pem"));
    assert_eq!(us.forward[0].queues.len(), 2);
    assert_eq!(us.forward[0].encoding, LinkEncoding::Zstd);
    assert_eq!(us.users[0].prefixes, ["us.shop.", "us.web."]);
    assert!(
        matches!(&us.users[0].passcode, Some(PasscodeHashSetting::Text(hash)) if hash.ends_with("qetpuY"))
    );

    let dmz = mesh.agent("dmz-web").unwrap();
    assert!(dmz.forward.is_empty() && dmz.serve && !us.serve);
    assert_eq!(dmz.users[1].node.as_deref(), Some("eu-hub"));

    let hub = mesh.agent("eu-hub").unwrap();
    let collects: Vec<_> = hub
        .collect
        .iter()
        .map(|collect| (&*collect.name, &*collect.from, &*collect.queue))
        .collect();
    assert_eq!(
        collects,
        [("dmz-web", "dmz-web", "/queue/graphite"), ("dmz-billing", "dmz-web", "/queue/billing")]
    );

    let peers: Vec<_> = MeshGraph::from_mesh(&mesh)
        .peers_connecting_to("eu-hub")
        .into_iter()
        .map(|peer| (peer.name, peer.origins))
        .collect();
    let peer = |name: &str, origins: &[&str]| {
        (name.to_owned(), origins.iter().map(|&origin| origin.to_owned()).collect::<Vec<_>>())
    };
    assert_eq!(
        peers,
        [peer("graphite-billing", &[]), peer("graphite-eu", &[]), peer("us-east", &["us-east"])]
    );
    assert_eq!(
        MeshGraph::from_mesh(&mesh).origins_passing_through("eu-hub"),
        ["dmz-web", "eu-hub", "us-east"]
    );

    let graphite = mesh.consumer("graphite-eu").unwrap();
    assert!(graphite.broker.is_agent && graphite.listen.plain_address(ListenProtocol::Status).is_none());
    assert_eq!(
        graphite
            .listen
            .tls_address(ListenProtocol::Status)
            .map(|address| address.port()),
        Some(9614)
    );
    assert!(graphite.tls.is_some());

    let billing = mesh.consumer("graphite-billing").unwrap();
    assert_eq!(billing.queue, "/queue/billing");
    assert_eq!(billing.broker.login.as_deref(), Some("accounting"));
}

#[test]
fn the_failover_agents_example_has_pairs() {
    let mesh = load_example("failover-agents.yaml");

    for name in ["us-1", "us-2"] {
        let link = &mesh.agent(name).unwrap().forward[0];
        let Upstream::Stomp(eu) = &link.upstream else { panic!() };
        assert_eq!(
            eu.endpoints,
            [endpoint("packetboat-1.eu.example.net", 61614), endpoint("packetboat-2.eu.example.net", 61614)]
        );
        assert_eq!(link.name, "eu");
        assert!(eu.prefer_first);
        assert!(eu.is_agent);
    }

    for name in ["eu-1", "eu-2"] {
        let Upstream::Stomp(eu) = &mesh.agent(name).unwrap().forward[0].upstream else {
            panic!()
        };
        assert_eq!(eu.endpoints.len(), 2);
        assert!(eu.prefer_first);
        assert!(eu.tls.as_ref().is_some_and(|tls| tls.identity.is_none()));
        let peers: Vec<_> = MeshGraph::from_mesh(&mesh)
            .peers_connecting_to(name)
            .into_iter()
            .map(|peer| peer.name)
            .collect();
        assert_eq!(peers, ["us-1", "us-2"]);
    }

    assert_eq!(mesh.consumers[1].broker, mesh.brokers[0].stomp);
}

#[test]
fn the_smallest_example_uses_the_defaults() {
    let loopback = |port| SocketAddr::from(([127, 0, 0, 1], port));
    let eu = StompUpstream {
        endpoints: vec![endpoint("mq1.eu.example.net", 61614)],
        vhost: "/".to_owned(),
        login: None,
        passcode_file: None,
        send_headers: Vec::new(),
        subscribe_headers: Vec::new(),
        tls: Some(crate::model::TlsClientSettings::default()),
        prefer_first: false,
        is_agent: false,
        is_external: false,
        proxy: None,
    };

    let link = Link {
        name: "eu".to_owned(),
        to: vec!["eu".to_owned()],
        upstream: Upstream::Stomp(eu.clone()),
        filter: Default::default(),
        ring: None,
        queues: [LinkQueueMapping {
            queue: "/queue/graphite".to_owned(),
            destination: "/queue/graphite".to_owned(),
        }]
        .into(),
        encoding: LinkEncoding::Plain,
        is_encoding_explicit: false,
        max_size_bytes: None,
        when_full: OverflowPolicy::Refuse,
        pacing: LinkPacing { fresh_first: true, ..LinkPacing::default() },
        max_bits_per_second: None,
        max_age: None,
        hold: None,
        is_hold_explicit: false,
        negotiates_acks: true,
        leads_to_remote_write: false,
        leads_only_to_remote_write: false,
        leads_only_to_graphite: false,
    };

    let edge = Agent {
        prefixes: NamePrefixes::default(),
        aggregates: Vec::new(),
        aggregate_memory_bytes: None,
        name: "edge".to_owned(),
        region: None,
        host: None,
        expected_senders: SenderWarningExemptions::default(),
        listen: ListenSettings {
            is_udp_disabled: false,
            ports: [
                (ListenProtocol::Stomp, 61613),
                (ListenProtocol::Graphite, 2003),
                (ListenProtocol::Status, 9613),
            ]
            .map(|(protocol, port)| (protocol.without_tls(), loopback(port)))
            .into(),
            unix: None,
        },
        tls: None,
        client_tls: Default::default(),
        users: Vec::new(),
        limits: ClientLimits::default(),
        collect: Vec::new(),
        poll: Vec::new(),
        otlp: Default::default(),
        serve: false,
        rules: Vec::new(),
        is_consumer: false,
        spool: SpoolSettings {
            dir: "/var/lib/packetboat/edge".into(),
            max_size_bytes: None,
            when_full: OverflowPolicy::Refuse,
            commit_interval: None,
        },
        forward: vec![link],
    };

    let expected = Mesh {
        name: "acme".to_owned(),
        queue: "/queue/graphite".to_owned(),
        self_metrics: true,
        queues: vec![QueueSettings {
            name: "/queue/graphite".to_owned(),
            max_size_bytes: None,
            when_full: OverflowPolicy::Refuse,
        }],
        brokers: vec![Broker {
            verifies_senders: false,
            name: "eu".to_owned(),
            stomp: eu,
            management: None,
            acks: None,
        }],
        agents: vec![edge],
        consumers: Vec::new(),
    };

    assert_eq!(load_example("smallest.yaml"), expected);
}

#[test]
fn the_failover_example_has_a_pair_of_brokers_and_a_consumer() {
    let mesh = load_example("failover.yaml");

    let Upstream::Stomp(eu) = &mesh.agent("us-east").unwrap().forward[0].upstream else {
        panic!()
    };
    assert_eq!(eu.endpoints, [endpoint("mq1.eu.example.net", 61614), endpoint("mq2.eu.example.net", 61614)]);
    assert_eq!(eu.login.as_deref(), Some("packetboat"));
    assert_eq!(eu.passcode_file.as_deref(), Some(Path::new("/etc/packetboat/eu.passcode")));
    assert_eq!(eu.send_headers, [("x-queue-type".to_owned(), "quorum".to_owned())]);

    let consumer = mesh.consumer("graphite-eu").unwrap();
    assert_eq!(consumer.broker, *eu);
    assert_eq!(consumer.queue, "/queue/graphite");
    assert_eq!(
        consumer.listen.plain_address(ListenProtocol::Status),
        Some(SocketAddr::from(([127, 0, 0, 1], 9614)))
    );
}

#[test]
fn the_direct_example_sends_straight_to_graphite() {
    let mesh = load_example("direct.yaml");
    let expected = GraphiteUpstream {
        replay_window: Some(std::time::Duration::from_secs(600)),
        web: None,
        spread: crate::model::LoadBalancing::Failover,
        endpoints: vec![endpoint("graphite.example.net", 2003)],
        connections: 2,
        confirm: GraphiteConfirmMode::HalfClose,
    };

    let link = &mesh.agent("edge").unwrap().forward[0];
    assert_eq!(link.upstream, Upstream::Database(DatabaseUpstream::Graphite(expected)));
    assert_eq!(link.name, "graphite");
}

#[test]
fn the_dmz_example_forwards_through_the_agent_at_the_edge() {
    let mesh = load_example("dmz.yaml");

    let Upstream::Stomp(edge) = &mesh.agent("dmz-web").unwrap().forward[0].upstream else {
        panic!()
    };
    assert_eq!(edge.endpoints, [endpoint("packetboat-1.eu.example.net", 61613)]);

    let security = &mesh.agent("eu-edge").unwrap().forward[0];
    assert!(security.filter.patterns[1].matches("db1.sshd.logins.failed"));
    assert_eq!(security.max_size_bytes, Some(1 << 30));
    assert_eq!(security.when_full, OverflowPolicy::DropOldest);
}

#[test]
fn the_world_example_merges_its_anchors() {
    let mesh = load_example("world.yaml");

    let second = mesh.agent("us-east-2").unwrap();
    assert_eq!(second.host.as_deref(), Some("packetboat-2.us.example.net"));
    assert_eq!(second.spool.dir, Path::new("/var/lib/packetboat/us-east-2"));
    assert_eq!(second.forward, mesh.agent("us-east-1").unwrap().forward);

    let Upstream::Stomp(eu) = &second.forward[1].upstream else {
        panic!()
    };
    assert_eq!(eu.login.as_deref(), Some("packetboat-us"));
    assert_eq!(eu.endpoints[2], endpoint("2001:db8:e::61", 61614));
    assert_eq!(eu.endpoints[2].to_string(), "[2001:db8:e::61]:61614");
    assert_eq!(mesh.consumers.len(), 4);
}
