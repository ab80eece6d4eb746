//! A loop through a program that the topology does not show is reported.

use std::time::Duration;

use tests::deployment::{Deployment, forward_to_graphite};
use tests::faults::proxy::FaultProxy;
use tests::wait::{ok_if, poll_until};

#[test]
#[ignore = "waits for the first self-metrics; tests/run includes it"]
fn a_loop_through_another_program_is_reported() {
    let deployment = Deployment::new("loop", &["edge"]);
    let proxy = FaultProxy::new(deployment.node("edge").graphite_address());
    let link = forward_to_graphite("out", proxy.address());
    let topology = deployment
        .topology()
        .with_self_metrics()
        .agent("edge", &[&link])
        .write();
    let agent = deployment.start_agent("edge", &topology);

    poll_until(Duration::from_secs(180), "the report of the loop", || {
        let problem = agent.status()["problems"][0].clone();
        ok_if(problem["kind"] == "forwarding_loop" && problem["severity"] == "critical", problem)
    });
}
