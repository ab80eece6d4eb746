//! The Nagios plugin that follows a watermark, against carbon and graphite-web. The tests write the watermarks
//! themselves, so that an outage takes no time.

mod icinga;

use std::fmt::Write as _;
use std::process::Command;

use tests::clients::load::send_lines;
use tests::manual::REPOSITORY_ROOT;
use tests::packetboat::run_packetboat;
use tests::scratch::ScratchDir;
use tests::servers::carbon::CarbonCache;
use tests::servers::carbon::web::GraphiteWebServer;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(60);
const OK: i32 = 0;
const CRITICAL: i32 = 2;
const UNKNOWN: i32 = 3;

fn plugin_command() -> Command {
    Command::new(format!("{REPOSITORY_ROOT}/deploy/nagios/check_graphite_watermark.py"))
}

/// A Graphite with the metrics of the site `us`. Times are in seconds before the start of the test.
struct SiteInGraphite {
    web: GraphiteWebServer,
    carbon: CarbonCache,
    scratch: ScratchDir,
    started_at: i64,
}

impl SiteInGraphite {
    fn start() -> Self {
        let carbon = CarbonCache::start();
        Self {
            web: GraphiteWebServer::start(&carbon),
            carbon,
            scratch: ScratchDir::new("watermark-check"),
            started_at: forwarder::Clock::system().now_seconds(),
        }
    }

    /// Writes a value per second from `oldest` to `newest`, and waits until whisper has the last one.
    fn write(&self, name: &str, value: i64, oldest: i64, newest: i64) {
        let mut lines = String::new();
        for age in (newest..=oldest).rev() {
            writeln!(lines, "{name} {value} {}", self.started_at - age).unwrap();
        }
        send_lines(self.carbon.address(), &lines);

        poll_until(WAIT_TIMEOUT, name, || {
            let stored = self.carbon.whisper().value(name, self.started_at - newest);
            ok_if(stored == Some(value as f64), format!("{stored:?}"))
        });
    }

    fn set_watermark(&self, writer: &str, database: &str, age: i64) {
        let name = format!("carbon.packetboat.{writer}.complete_until.{database}.us");
        self.write(&name, self.started_at - age, 5, 5);
    }

    fn join_consumer_group(&self, writer: &str) {
        self.write(&format!("carbon.packetboat.{writer}.covers_all_writers.eu"), 1, 5, 5);
    }

    /// Runs the plugin, and asserts its exit status and a part of its output. Returns the output.
    #[track_caller]
    fn assert_check(&self, options: &str, status: i32, text: &str) -> String {
        let output = plugin_command()
            .args(["--url", &self.web.url(), "--site", "us", "--target", "us.*.load", "--state-file"])
            .arg(self.scratch.path().join("state.json"))
            .args(options.split_whitespace())
            .output()
            .unwrap();

        let stdout = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.code() == Some(status) && stdout.contains(text), "{}: {stdout}", output.status);
        stdout
    }
}

#[test]
fn a_breach_and_a_dead_host_during_a_cut_are_reported_and_nothing_else() {
    const OPTIONS: &str = "--critical 10 --silent 2m --max-lag 10m";
    let site = SiteInGraphite::start();
    for host in ["healthy", "busy", "dead"] {
        site.write(&format!("us.{host}.load"), 1, 3000, 1200);
    }
    site.join_consumer_group("c1");
    site.set_watermark("c1", "eu", 1200);
    site.assert_check(OPTIONS, UNKNOWN, "site us is behind by 20 min: 3 series within limits");

    // Fresh metrics arrive before the backlog. So does the watermark of the site's local copy.
    site.write("us.healthy.load", 1, 20, 10);
    site.set_watermark("us", "local", 10);
    site.assert_check(OPTIONS, UNKNOWN, "site us is behind by 20 min: 3 series within limits");

    site.write("us.healthy.load", 1, 1199, 21);
    site.write("us.busy.load", 1, 1199, 10);
    site.write("us.busy.load", 50, 1000, 931);
    site.write("us.dead.load", 1, 1199, 1100);
    site.set_watermark("c1", "eu", 100);
    let output = site.assert_check(OPTIONS, CRITICAL, "us.busy.load was 50 at ");
    assert!(
        output.contains("(70 points until ") && output.contains("us.dead.load is silent since "),
        "{output}"
    );
    assert!(!output.contains("healthy") && !output.contains("behind"), "{output}");

    // A result stands until there are new points, and a point is evaluated only once.
    site.assert_check(OPTIONS, CRITICAL, "us.busy.load was 50 at ");
    site.write("us.dead.load", 1, 500, 10);
    site.set_watermark("c1", "eu", 10);
    site.assert_check(OPTIONS, OK, "3 series within limits");
}

#[test]
fn a_stopped_writer_holds_the_check_back_unless_it_is_in_a_consumer_group() {
    let site = SiteInGraphite::start();
    site.write("us.web.load", 1, 3000, 10);
    site.set_watermark("stopped", "eu", 1200);
    site.set_watermark("running", "eu", 10);
    site.assert_check("-c 10 --max-lag 10m", UNKNOWN, "from carbon.packetboat.stopped.complete_until.eu.us");

    site.join_consumer_group("stopped");
    site.join_consumer_group("running");
    site.assert_check("-c 10 --max-lag 10m", OK, "1 series within limits");
}

#[test]
fn a_check_that_cannot_run_is_unknown_and_skips_nothing() {
    let site = SiteInGraphite::start();
    site.write("us.web.load", 50, 200, 190);
    site.assert_check("-c 10", UNKNOWN, "Graphite has no series carbon.packetboat.*.complete_until.*.us");

    site.set_watermark("c1", "eu", 10);
    site.assert_check("", UNKNOWN, "nothing to check");
    site.assert_check("-c 20:10", UNKNOWN, "is not a range");
    site.assert_check("-c 10 --target us.*.laod", UNKNOWN, "no series matches us.*.laod");
    site.assert_check("-c 10 --target nonsense(us.*.load)", UNKNOWN, "cannot query");
    site.assert_check("-c 10", CRITICAL, "us.web.load was 50 at ");
}

#[test]
fn a_new_host_and_a_sparse_series_raise_no_alarm() {
    let site = SiteInGraphite::start();
    site.join_consumer_group("c1");
    site.write("us.old.load", -1, 500, 300);
    site.write("us.new.load", -1, 20, 10);
    site.set_watermark("c1", "eu", 200);
    site.assert_check("-c -5:5 --silent 2m --max-lag 10m", OK, "1 series within limits");

    site.set_watermark("c1", "eu", 100);
    site.assert_check("-c -5:5 --max-lag 10m", OK, "1 series within limits");
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn a_breach_is_found_in_victoriametrics() {
    let database = DatabaseServer::start(DatabaseProduct::NewVictoriaMetrics);
    let scratch = ScratchDir::new("watermark-check");
    let now = forwarder::Clock::system().now_seconds();

    let mut lines = format!("carbon.packetboat.c1.complete_until.eu.us {} {}\n", now - 60, now - 60);
    for age in 60..600 {
        let value = if (200..230).contains(&age) { 50 } else { 1 };
        writeln!(lines, "us.web.load {value} {}", now - age).unwrap();
    }
    send_lines(database.graphite_address(), &lines);

    // VictoriaMetrics averages over ten seconds, so the first value above the limit can be less than 50.
    poll_until(WAIT_TIMEOUT, "the breach", || {
        let output = plugin_command()
            .args([
                "--url",
                &format!("http://{}", database.address()),
                "--site",
                "us",
                "--target",
                "us.*.load",
            ])
            .args(["--critical", "10", "--silent", "2m", "--state-file"])
            .arg(scratch.path().join("state.json"))
            .output()
            .unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        ok_if(text.starts_with("GRAPHITE CRITICAL - us.web.load was ") && !text.contains("silent"), text)
    });
}

/// Runs the plugin with `--silent` against VictoriaMetrics until its output contains `text`.
#[track_caller]
fn wait_for_silence_check(database: &DatabaseServer, target: &str, text: &str) {
    let url = format!("http://{}", database.address());
    poll_until(WAIT_TIMEOUT, text, || {
        let scratch = ScratchDir::new("watermark-check");
        let output = plugin_command()
            .args(["--url", &url, "--site", "us", "--target", target, "--silent", "3m", "--state-file"])
            .arg(scratch.path().join("state.json"))
            .output()
            .unwrap();
        let stdout = String::from_utf8(output.stdout).unwrap();
        ok_if(stdout.contains(text), stdout)
    });
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn a_long_silence_is_found_in_victoriametrics() {
    let database = DatabaseServer::start(DatabaseProduct::NewVictoriaMetrics);
    let now = forwarder::Clock::system().now_seconds();

    let mut lines = format!("carbon.packetboat.c1.complete_until.eu.us {} {}\n", now - 60, now - 60);
    for age in 60..600 {
        writeln!(lines, "us.web.load 1 {}", now - age).unwrap();
    }
    writeln!(lines, "us.dead.load 1 {}", now - 7200).unwrap();
    send_lines(database.graphite_address(), &lines);

    wait_for_silence_check(&database, "us.web.load", "OK - 1 series within limits");
    wait_for_silence_check(&database, "us.*.load", "CRITICAL - us.dead.load is silent since ");
    wait_for_silence_check(&database, "us.dead.load", "CRITICAL - us.dead.load is silent since ");
    wait_for_silence_check(&database, "scale(us.*.load,2)", "UNKNOWN - on VictoriaMetrics, --silent cannot");
}

#[test]
fn an_http_error_is_reported_with_its_response_body() {
    let database = DatabaseServer::start(DatabaseProduct::VictoriaMetrics);
    wait_for_silence_check(&database, "us.*.load", "unsupported path requested");
}

#[test]
fn the_plugin_has_the_version_of_packetboat() {
    let plugin = String::from_utf8(plugin_command().arg("--version").output().unwrap().stdout).unwrap();
    let packetboat = String::from_utf8(run_packetboat(&["--version"]).stdout).unwrap();
    assert_eq!(plugin.split_whitespace().last(), packetboat.split_whitespace().nth(1));
}
