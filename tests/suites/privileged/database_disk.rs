//! Real databases whose disk is full.

use std::fs::File;
use std::io::Write as _;
use std::time::Duration;

use tests::clients::load::send;
use tests::deployment::node::{NodeFixture, drained};
use tests::deployment::running_agent::Edge;
use tests::faults::small_disk::Disk;
use tests::points::now_seconds;
use tests::scratch::Scratch;
use tests::servers::carbon::packaged::{lines, missing, new_metrics};
use tests::servers::carbon::{Carbon, settings_of_manual};
use tests::servers::remote_write::{Database, Kind, Samples, arrived};
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(180);

fn topology(scratch: &Scratch, agent: &NodeFixture, database: &Database) -> std::path::PathBuf {
    let forward =
        format!("forward: {{ name: {}, to: 'prometheus+http://{}' }}", database.kind(), database.address());
    let text = format!("mesh: test\nself_metrics: off\nagents:\n{}", agent.entry(scratch, &[&forward]));
    scratch.write("topology.yaml", &text)
}

/// Each database receives every sample once its disk has free space, and retains them across a restart. Prometheus must
/// be restarted first, because it would lose the samples that it accepts after a failed write.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn a_full_disk_of_a_database_loses_nothing() {
    for kind in Kind::all() {
        let scratch = Scratch::new("full");
        let agent = NodeFixture::new("edge");
        let disk = Disk::of_mib(300);
        let mut database = Database::start_on(kind, &disk);
        let is_prometheus = matches!(kind, Kind::Prometheus | Kind::Prometheus3);
        let edge = agent.start(&topology(&scratch, &agent, &database), &scratch);

        let start_time = now_seconds();
        let mut second = 0;
        let mut expected = Samples::new();
        let mut send_more = || {
            let time = start_time + second;
            second += 1;

            // With this many series, Prometheus writes a truncated WAL record.
            let series_count = if is_prometheus { 2000 } else { 10 };
            let mut names: Vec<String> =
                (0..series_count).map(|number| format!("of_second_{time}_and_number_{number}")).collect();
            names.push("always".to_owned());

            let text: String = names.iter().map(|name| format!("{name} 1 {time}\n")).collect();
            send(agent.graphite(), &text);
            for name in names {
                expected.entry(name).or_default().insert(time * 1000, 1.0);
            }
        };
        send_more();
        drained(&edge, &kind.to_string());

        // This writer is idle while the disk is full.
        let idle_scratch = Scratch::new("full-other");
        let idle_node = NodeFixture::new("other");
        let idle_agent = idle_node.start(&topology(&idle_scratch, &idle_node, &database), &idle_scratch);
        send(idle_node.graphite(), "other 1\n");
        drained(&idle_agent, &kind.to_string());

        if is_prometheus {
            disk.fill();
        } else {
            // VictoriaMetrics stops ingesting in time only if it has enough space to flush its in-memory samples.
            let filler = File::create(disk.path().join("filler")).unwrap();
            (&filler).write_all(&vec![0; usize::try_from(disk.free_bytes()).unwrap() - 8_000_000]).unwrap();
        }
        until(LIMIT, "the link to wait", || {
            send_more();
            let error = edge.status()["links"][0]["last_error"].to_string();
            when(error.contains("restart it") || error.contains("answers 503"), error)
        });

        disk.clear();
        if is_prometheus {
            until(LIMIT, "the other link to wait, too", || {
                send(idle_node.graphite(), &format!("other.{} 1\n", now_seconds()));
                let error = idle_agent.status()["links"][0]["last_error"].to_string();
                when(error.contains("restart it"), error)
            });
            database.restart();
        }

        arrived(&database, &expected);
        database.restart();
        arrived(&database, &expected);
        assert_eq!(edge.metrics().sum("packetboat_rejected_metrics_total").unwrap_or(0.0), 0.0);
    }
}

/// Carbon rejects some metrics, restarts, and runs out of disk space. Only the rejected metrics are lost.
#[test]
fn carbon_keeps_metrics_through_bad_ones_a_restart_and_a_full_disk() {
    let disk = Disk::of_mib(64);
    let mut carbon = Carbon::start_packaged(disk.path(), &settings_of_manual());
    let edge = Edge::before_graphite(carbon.address());
    let points = new_metrics("kept", 20);
    let wait_until_written = |carbon: &Carbon, points: &[(String, i64, f64)]| {
        until(LIMIT, "every value in whisper", || {
            let missing = missing(&carbon.whisper(), points);
            when(missing == 0, format!("{missing} of {} missing", points.len()))
        });
    };

    let (first, rest) = points.split_at(20);
    let time = first[0].1;
    let bad_lines =
        format!("{} 1 {time}\ntag;none 1 {time}\ntag;a=~b 1 {time}\n..a..b 1 {time}\n", "x".repeat(300));
    send(edge.graphite(), &(bad_lines + &lines(first)));
    edge.drained();
    wait_until_written(&carbon, first);

    carbon.stop();
    let (second, third) = rest.split_at(20);
    send(edge.graphite(), &lines(second));
    carbon.restart();
    edge.drained();
    wait_until_written(&carbon, second);

    // The whisper files are already allocated.
    disk.fill();
    send(edge.graphite(), &lines(third));
    edge.drained();
    wait_until_written(&carbon, third);
}
