//! A central broker recovers from an outage, and all agents in the mesh reconnect at once.

use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, graphite_output};
use tests::faults::proxy::FaultProxy;
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
const FRESH_POINTS: usize = 20;
/// The consumer's rate limit in lines per second. Draining one agent's backlog takes two seconds.
const MAX_RATE: usize = 2_000;
const BACKLOG_POINTS: usize = 2 * MAX_RATE;
/// The broker passes on fresh metrics first if its queue has priorities.
const PRIORITY_HEADERS: &str = "headers: { send: { x-max-priority: 5 }, subscribe: { x-max-priority: 5 } }";

#[test]
fn fresh_metrics_of_every_agent_pass_the_backlogs_of_all_others() {
    let agents: Vec<String> = (0..short_or_full(10, 50))
        .map(|number| format!("agent-{number}"))
        .collect();
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let sink = MockGraphite::standalone();
    let mut deployment = Deployment::new("fleet", &["graphite"]);
    for agent in &agents {
        deployment.add_node(agent);
    }
    let proxy = FaultProxy::new(broker.address());

    let max_rate = format!("max_rate: {MAX_RATE}/s");
    let mut builder = deployment
        .topology()
        .with_self_metrics()
        .queue(&unique_queue("fleet"))
        .broker("eu", proxy.address(), &[PRIORITY_HEADERS])
        .broker("eu-inside", broker.address(), &[PRIORITY_HEADERS])
        .consumer("graphite", "eu-inside", &[&graphite_output(sink.address()), &max_rate]);
    for agent in &agents {
        builder = builder.agent(agent, &["forward: { to: eu }"]);
    }
    let topology = builder.write();

    proxy.disconnect();
    let points_per_agent = BACKLOG_POINTS + FRESH_POINTS;
    let points = TestPoints::new("fleet", 100, agents.len() * points_per_agent);
    let mut fleet: Vec<PacketboatProcess> = Vec::new();
    for (number, agent) in agents.iter().enumerate() {
        fleet.push(deployment.start_agent(agent, &topology));
        send_plaintext(
            deployment.node(agent).graphite_address(),
            &points,
            number * points_per_agent..number * points_per_agent + BACKLOG_POINTS,
        )
        .unwrap();
    }

    // All metrics that are queued at startup count as backlog.
    for agent in &mut fleet {
        assert!(agent.terminate(WAIT_TIMEOUT).success());
        agent.restart();
    }
    for agent in &mut fleet {
        agent.wait_until_ready();
    }

    proxy.restore();
    // An agent's reconnect backoff may last longer than the consumer needs to drain all other backlogs.
    for agent in &fleet {
        poll_until(WAIT_TIMEOUT, "a link that is up", || {
            let link = agent.status()["links"][0].clone();
            ok_if(link["state"] == "up", link)
        });
    }

    let _consumer = deployment.start_consumer("graphite", &topology);
    poll_until(WAIT_TIMEOUT, "the first metrics at the sink", || {
        let lines = sink.ledger().distinct_count();
        ok_if(lines > 0, lines)
    });

    for (number, agent) in agents.iter().enumerate() {
        send_plaintext(
            deployment.node(agent).graphite_address(),
            &points,
            number * points_per_agent + BACKLOG_POINTS..(number + 1) * points_per_agent,
        )
        .unwrap();
    }

    let missing = |numbers| sink.ledger().compare(&points, numbers).missing.len();
    poll_until(WAIT_TIMEOUT, "the fresh metrics of all agents", || {
        let fresh =
            (1..=agents.len()).map(|next| next * points_per_agent - FRESH_POINTS..next * points_per_agent);
        let missing: usize = fresh.map(missing).sum();
        ok_if(missing == 0, missing)
    });

    let backlog = missing(points.all());
    assert!(backlog > points.count() / 4, "the backlogs went first: {backlog} of {} wait", points.count());
    poll_until(WAIT_TIMEOUT, "all metrics", || {
        let missing = missing(points.all());
        ok_if(missing == 0, missing)
    });
}
