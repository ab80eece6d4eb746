//! Prometheus discovers the nodes through the file that `packetboat topology targets` writes.

use std::process::Command;

use tests::packetboat::command;
use tests::ports::Port;
use tests::process::Process;
use tests::scratch::Scratch;
use tests::wait::{until, when};

use super::mesh::MonitoredMesh;
use super::{LIMIT, deploy};

#[test]
fn prometheus_follows_the_list_of_targets() {
    let mut mesh = MonitoredMesh::start();
    let scratch = Scratch::new("discovery");
    let port = Port::free();
    mesh.kill_consumer();

    let list = scratch.path().join("targets.json");
    let write_list = |extra_args: &[&str]| {
        let [topology, list] = [&mesh.topology, &list].map(|file| file.to_str().unwrap());
        let output = command(
            &[&["topology", "targets", "-t", topology, "-o", list, "--on", "localhost"], extra_args].concat(),
        );
        assert!(output.status.success(), "{output:?}");
    };
    write_list(&["--except", "graphite"]);

    let config = format!(
        "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: [{}]\n\
         scrape_configs: [{{ job_name: packetboat, file_sd_configs: [{{ files: [{}] }}] }}]\n",
        deploy("prometheus/rules.yaml").display(),
        list.display()
    );

    let mut prometheus = Process::command("prometheus");
    prometheus.arg("--config.file").arg(scratch.write("prometheus.yaml", &config));
    prometheus.arg("--storage.tsdb.path").arg(scratch.path().join("data"));
    prometheus.arg(format!("--web.listen-address={}", port.address()));
    let _prometheus = Process::spawn("prometheus", &mut prometheus, &scratch.path().join("prometheus.log"));

    let wait_for_result = |query: &str| {
        let mut promtool = Command::new("promtool");
        promtool.args(["query", "instant", &format!("http://{}", port.address()), query]);
        until(LIMIT, query, || {
            let response = promtool.output().unwrap();
            when(String::from_utf8_lossy(&response.stdout).contains("=>"), format!("{response:?}"))
        });
    };

    wait_for_result("packetboat_backlog_metrics{mesh='test', packetboat_node='edge', region='us'}");
    wait_for_result("packetboat_node_last_seen_timestamp_seconds{packetboat_node='eu', node='edge'}");
    wait_for_result("ALERTS{alertname='PacketboatLinkDown', mesh='test', node='edge', region='us'}");

    // The node that this adds has never responded.
    write_list(&[]);
    wait_for_result("ALERTS{alertname='PacketboatDown', mesh='test', node='graphite'}");
}
