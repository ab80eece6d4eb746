//! Rules at each node of a chain: an agent, the agent that it forwards to, and a consumer.

use std::time::Duration;

use tests::mesh_agent_fixture::MeshAgentFixture;
use tests::packetboat::{Packetboat, command};
use tests::points::now_seconds;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::sink::Sink;
use tests::stomp::Stomp;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn each_node_applies_its_rules_and_counts_no_loss() {
    let (edge, hub) = (MeshAgentFixture::new("edge"), MeshAgentFixture::new("hub"));
    let (scratch, sink, http) = (Scratch::new("rules"), Sink::alone(), Port::free());
    let at_edge =
        "rules: [{ keep: debug.alive }, { drop: debug.** }, { rename: 'old.*.**', to: 'new.$2.$1' }]";
    let at_hub = "rules: [{ drop: new.secret.* }, { rename: 'new.**', to: 'eu.$1' }]";
    let text = format!(
        "mesh: test\nself_metrics: off\nagents:\n{}{}consumers:\n  drain:\n    from: hub\n    graphite: ['{}']\n    \
         listen: {{ http: '{}' }}\n    rules: [{{ drop: '**.last' }}, {{ rename: plain, to: simple }}]\n",
        edge.entry(&scratch, &["forward: { to: hub }", at_edge]),
        hub.entry(&scratch, &["serve: true", at_hub]),
        sink.address(),
        http.address(),
    );
    let topology = scratch.write("topology.yaml", &text);
    let [at_hub, at_edge] = [&hub, &edge].map(|agent| agent.start(&topology, &scratch));
    let consumer = Packetboat::consumer("drain", &topology, http.address(), &scratch);

    // Each node drops one whole batch, and one metric of a mixed one.
    let (now, mut producer) = (now_seconds(), Stomp::connect(edge.stomp(), &[]).unwrap());
    let dropped = ["debug.x", "old.a.secret", "a.last"];
    let mixed = [&dropped[..], &["debug.alive", "old.web1.cpu.idle;dc=us", "plain"]].concat();
    for (names, sent) in dropped.chunks(1).chain([&mixed[..]]).zip(1..) {
        let lines: String = names.iter().map(|name| format!("{name} 1 {now}\n")).collect();
        producer.send("/queue/graphite", lines.as_bytes()).unwrap();
        let taken = || [&at_edge, &at_hub, &consumer].map(dropped_by_rules).iter().sum::<f64>();
        until(LIMIT, "the drop", || when(taken() >= f64::from(sent), taken()));
    }
    let ledger = sink.ledger();
    until(LIMIT, "the kept metrics", || when(ledger.distinct() >= 3, ledger.distinct()));
    let arrived = ["debug.alive", "eu.cpu.idle.web1;dc=us", "simple"].map(|name| ledger.times(name, now));
    assert_eq!((arrived, ledger.lines()), ([1; 3], 3));
    for node in [&at_edge, &at_hub, &consumer] {
        assert_eq!(dropped_by_rules(node), 2.0);
        assert_eq!(node.metrics().sum("packetboat_dropped_metrics_total").unwrap_or(0.0), 0.0);
    }
    until(LIMIT, "an audit without a gap", || {
        let audit = command(&["audit", "-t", topology.to_str().unwrap()]);
        when(audit.status.success(), format!("{audit:?}"))
    });
}

fn dropped_by_rules(node: &Packetboat) -> f64 {
    let rules = node.status()["rules"].as_array().cloned().unwrap_or_default();
    rules.iter().filter(|rule| rule["action"] == "drop").filter_map(|rule| rule["metrics"].as_f64()).sum()
}
