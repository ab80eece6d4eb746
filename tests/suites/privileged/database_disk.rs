//! Real databases whose disk is full.

use std::fs::File;
use std::io::Write as _;
use std::time::Duration;

use tests::clients::load::send_lines;
use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::running_agent::RunningAgent;
use tests::faults::small_disk::SmallDisk;
use tests::points::now_seconds;
use tests::servers::carbon::packaged::{count_missing_in_whisper, format_lines, points_for_new_series};
use tests::servers::carbon::{CarbonCache, recommended_carbon_settings};
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer, SamplesBySeries, wait_for_samples};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Each database receives every sample once its disk has free space, and retains them across a restart. Prometheus must
/// be restarted first, because it would lose the samples that it accepts after a failed write.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn a_full_disk_of_a_database_loses_nothing() {
    for kind in DatabaseProduct::all() {
        let deployment = Deployment::new("full", &["edge"]);
        let agent = deployment.node("edge");
        let disk = SmallDisk::with_size_mib(300);
        let mut database = DatabaseServer::start_on_disk(kind, &disk);
        let is_prometheus = matches!(kind, DatabaseProduct::Prometheus | DatabaseProduct::Prometheus3);
        let forward = format!("forward: {{ name: {kind}, to: 'prometheus+http://{}' }}", database.address());
        let edge = deployment.start_sole_agent("edge", &[&forward]);

        let start_time = now_seconds();
        let mut second = 0;
        let mut expected = SamplesBySeries::new();
        let mut send_more = || {
            let time = start_time + second;
            second += 1;

            // With this many series, Prometheus writes a truncated WAL record.
            let series_count = if is_prometheus { 2000 } else { 10 };
            let mut names: Vec<String> = (0..series_count)
                .map(|number| format!("of_second_{time}_and_number_{number}"))
                .collect();
            names.push("always".to_owned());

            let text: String = names.iter().map(|name| format!("{name} 1 {time}\n")).collect();
            send_lines(agent.graphite_address(), &text);
            for name in names {
                expected.entry(name).or_default().insert(time * 1000, 1.0);
            }
        };
        send_more();
        wait_for_empty_backlog(&edge, &kind.to_string());

        // This writer is idle while the disk is full.
        let idle_deployment = Deployment::new("full-other", &["other"]);
        let idle_node = idle_deployment.node("other");
        let idle_agent = idle_deployment.start_sole_agent("other", &[&forward]);
        send_lines(idle_node.graphite_address(), "other 1\n");
        wait_for_empty_backlog(&idle_agent, &kind.to_string());

        if is_prometheus {
            disk.fill();
        } else {
            // VictoriaMetrics stops ingesting in time only if it has enough space to flush its in-memory samples.
            let filler = File::create(disk.path().join("filler")).unwrap();
            (&filler)
                .write_all(&vec![0; usize::try_from(disk.free_bytes()).unwrap() - 8_000_000])
                .unwrap();
        }
        poll_until(WAIT_TIMEOUT, "the link to wait", || {
            send_more();
            let error = edge.status()["links"][0]["last_error"].to_string();
            ok_if(error.contains("restart it") || error.contains("answers 503"), error)
        });

        disk.remove_filler();
        if is_prometheus {
            poll_until(WAIT_TIMEOUT, "the other link to wait, too", || {
                send_lines(idle_node.graphite_address(), &format!("other.{} 1\n", now_seconds()));
                let error = idle_agent.status()["links"][0]["last_error"].to_string();
                ok_if(error.contains("restart it"), error)
            });
            database.restart();
        }

        wait_for_samples(&database, &expected);
        database.restart();
        wait_for_samples(&database, &expected);
        assert_eq!(edge.metrics().sum("packetboat_rejected_metrics_total").unwrap_or(0.0), 0.0);
    }
}

/// Carbon rejects some metrics, restarts, and runs out of disk space. Only the rejected metrics are lost.
#[test]
fn carbon_keeps_metrics_through_bad_ones_a_restart_and_a_full_disk() {
    let disk = SmallDisk::with_size_mib(64);
    let mut carbon = CarbonCache::start_with_debian_defaults(disk.path(), &recommended_carbon_settings());
    let edge = RunningAgent::forwarding_to_graphite(carbon.address());
    let points = points_for_new_series("kept", 20);
    let wait_until_written = |carbon: &CarbonCache, points: &[(String, i64, f64)]| {
        poll_until(WAIT_TIMEOUT, "every value in whisper", || {
            let missing = count_missing_in_whisper(&carbon.whisper(), points);
            ok_if(missing == 0, format!("{missing} of {} missing", points.len()))
        });
    };

    let (first, rest) = points.split_at(20);
    let time = first[0].1;
    let bad_lines =
        format!("{} 1 {time}\ntag;none 1 {time}\ntag;a=~b 1 {time}\n..a..b 1 {time}\n", "x".repeat(300));
    send_lines(edge.graphite_address(), &(bad_lines + &format_lines(first)));
    edge.wait_for_empty_backlog();
    wait_until_written(&carbon, first);

    carbon.stop();
    let (second, third) = rest.split_at(20);
    send_lines(edge.graphite_address(), &format_lines(second));
    carbon.restart();
    edge.wait_for_empty_backlog();
    wait_until_written(&carbon, second);

    // The whisper files are already allocated.
    disk.fill();
    send_lines(edge.graphite_address(), &format_lines(third));
    edge.wait_for_empty_backlog();
    wait_until_written(&carbon, third);
}
