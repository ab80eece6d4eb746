//! Prometheus discovers the nodes through the file that `packetboat topology targets` writes.

use std::process::Command;

use tests::packetboat::run_packetboat;
use tests::ports::TestPort;
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

use super::mesh::MonitoredMesh;
use super::{WAIT_TIMEOUT, deploy_path};

#[test]
fn prometheus_follows_the_list_of_targets() {
    let mut mesh = MonitoredMesh::start();
    let scratch = ScratchDir::new("discovery");
    let port = TestPort::reserve();
    mesh.kill_consumer();

    let list = scratch.path().join("targets.json");
    let write_list = |extra_args: &[&str]| {
        let [topology, list] = [&mesh.topology, &list].map(|file| file.to_str().unwrap());
        let output = run_packetboat(
            &[&["topology", "targets", "-t", topology, "-o", list, "--on", "localhost"], extra_args].concat(),
        );
        assert!(output.status.success(), "{output:?}");
    };
    write_list(&["--except", "graphite"]);

    let config = format!(
        "global: {{ scrape_interval: 1s, evaluation_interval: 1s }}\nrule_files: [{}]\n\
         scrape_configs: [{{ job_name: packetboat, file_sd_configs: [{{ files: [{}] }}] }}]\n",
        deploy_path("prometheus/rules.yaml").display(),
        list.display()
    );

    let mut prometheus = ChildProcess::command("prometheus");
    prometheus
        .arg("--config.file")
        .arg(scratch.write("prometheus.yaml", &config));
    prometheus.arg("--storage.tsdb.path").arg(scratch.path().join("data"));
    prometheus.arg(format!("--web.listen-address={}", port.address()));
    let _prometheus =
        ChildProcess::spawn("prometheus", &mut prometheus, &scratch.path().join("prometheus.log"));

    let wait_for_result = |query: &str| {
        let mut promtool = Command::new("promtool");
        promtool.args(["query", "instant", &format!("http://{}", port.address()), query]);
        poll_until(WAIT_TIMEOUT, query, || {
            let response = promtool.output().unwrap();
            ok_if(String::from_utf8_lossy(&response.stdout).contains("=>"), format!("{response:?}"))
        });
    };

    wait_for_result("packetboat_backlog_metrics{mesh='test', packetboat_node='edge', region='us'}");
    wait_for_result("packetboat_node_last_seen_timestamp_seconds{packetboat_node='eu', node='edge'}");
    wait_for_result("ALERTS{alertname='PacketboatLinkDown', mesh='test', node='edge', region='us'}");

    // The node that this adds has never responded.
    write_list(&[]);
    wait_for_result("ALERTS{alertname='PacketboatDown', mesh='test', node='graphite'}");
}
