//! A central broker recovers from an outage, and all agents in the mesh reconnect at once.

use std::time::Duration;

use tests::clients::load::plaintext;
use tests::deployment::node::NodeFixture;
use tests::faults::proxy::Proxy;
use tests::mocks::graphite::Sink;
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, failover_entry, fresh_queue, passcode_file};
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(180);
const FRESH: usize = 20;
/// The consumer's rate limit in lines per second. Draining one agent's backlog takes two seconds.
const MAX_RATE: usize = 2_000;
const BACKLOG: usize = 2 * MAX_RATE;
/// The broker passes on fresh metrics first if its queue has priorities.
const HEADERS: &str = "    headers: { send: { x-max-priority: 5 }, subscribe: { x-max-priority: 5 } }\n";

#[test]
fn fresh_metrics_of_every_agent_pass_the_backlogs_of_all_others() {
    let names = (0..short_or_full(10, 50)).map(|number| &*format!("agent-{number}").leak());
    let agents: Vec<NodeFixture> = names.map(NodeFixture::new).collect();
    let broker = Broker::shared(Kind::RabbitMq);
    let sink = Sink::alone();
    let scratch = Scratch::new("fleet");
    let proxy = Proxy::before(broker.address());
    let http = Port::free();

    let passcode = passcode_file(&scratch);
    let mut text = format!("mesh: test\nqueue: {}\nbrokers:\n", fresh_queue("fleet"));
    text += &(failover_entry("eu", &[proxy.address()], &passcode) + HEADERS);
    text += &(failover_entry("eu-inside", &[broker.address()], &passcode) + HEADERS);
    text += "agents:\n";
    text.extend(agents.iter().map(|agent| agent.entry(&scratch, &["forward: { to: eu }"])));
    text += &format!(
        "consumers:\n  graphite:\n    from: eu-inside\n    graphite: [\"{}\"]\n    max_rate: {MAX_RATE}/s\n    \
         listen: {{ http: \"{}\" }}\n",
        sink.address(),
        http.address()
    );
    let topology = scratch.write("topology.yaml", &text);

    proxy.cut();
    let points_per_agent = BACKLOG + FRESH;
    let points = Points::new("fleet", 100, agents.len() * points_per_agent);
    let mut fleet: Vec<Packetboat> = Vec::new();
    for (number, agent) in agents.iter().enumerate() {
        fleet.push(agent.start(&topology, &scratch));
        plaintext(agent.graphite(), &points, number * points_per_agent..number * points_per_agent + BACKLOG)
            .unwrap();
    }

    // All metrics that are queued at startup count as backlog.
    for agent in &mut fleet {
        assert!(agent.terminate(LIMIT).success());
        agent.restart();
    }
    for agent in &mut fleet {
        agent.ready();
    }

    proxy.restore();
    // An agent's reconnect backoff may last longer than the consumer needs to drain all other backlogs.
    for agent in &fleet {
        until(LIMIT, "a link that is up", || {
            let link = agent.status()["links"][0].clone();
            when(link["state"] == "up", link)
        });
    }

    let _consumer = Packetboat::consumer("graphite", &topology, http.address(), &scratch);
    until(LIMIT, "the first metrics at the sink", || {
        let lines = sink.ledger().distinct();
        when(lines > 0, lines)
    });

    for (number, agent) in agents.iter().enumerate() {
        plaintext(
            agent.graphite(),
            &points,
            number * points_per_agent + BACKLOG..(number + 1) * points_per_agent,
        )
        .unwrap();
    }

    let missing = |numbers| sink.ledger().compare(&points, numbers).missing.len();
    until(LIMIT, "the fresh metrics of all agents", || {
        let fresh = (1..=agents.len()).map(|next| next * points_per_agent - FRESH..next * points_per_agent);
        let missing: usize = fresh.map(missing).sum();
        when(missing == 0, missing)
    });

    let backlog = missing(points.all());
    assert!(backlog > points.count() / 4, "the backlogs went first: {backlog} of {} wait", points.count());
    until(LIMIT, "all metrics", || {
        let missing = missing(points.all());
        when(missing == 0, missing)
    });
}
