//! Tests `packetboat topology convert`. An agent with the converted file routes each name to the same shards as the
//! real relay.

mod aggregator;
mod generated;

use std::fs;
use std::path::Path;
use std::process::Output;

use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::servers::carbon::relay::{CarbonRelayProcess, MockShards, send_and_wait_for_close};

const NAME_TEMPLATES: [&str; 14] = [
    "web.#.load",
    "webs.#.load",
    "db1.#",
    "db3.#",
    "app.#.debug",
    "web.#.debug",
    "servers.s#.cpu.user",
    "servers.s#.cpus",
    "servers.s#.x.cpu.user",
    "old.#",
    "app.old.#",
    "app.#.count",
    "web.#;env=prod",
    ".other..#/50%(x).",
];
const NAMES_PER_TEMPLATE: usize = 50;

fn run_convert(file: &Path, flags: &[&str]) -> Output {
    run_packetboat(&[&["topology", "convert", file.to_str().unwrap()], flags].concat())
}

fn stderr_text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Starts the agent of a converted topology.
fn start_converted_agent(text: &str, http: &TestPort, scratch: &ScratchDir) -> PacketboatProcess {
    let text = format!("self_metrics: off\n{text}")
        .replace("127.0.0.1:9613", &http.address().to_string())
        .replace("/var/lib/packetboat", scratch.path().to_str().unwrap());
    PacketboatProcess::start_agent("edge", &scratch.write("topology.yaml", &text), http.address(), scratch)
}

/// Sends the same names through `relay`, and through an agent with its converted `file`. The shards receive `copies`
/// lines per pass over [`NAME_TEMPLATES`].
fn assert_agent_routes_like_relay(
    relay: &CarbonRelayProcess,
    file: &str,
    shards: &MockShards,
    copies: usize,
) {
    let scratch = ScratchDir::new("convert");
    let http = TestPort::reserve();
    let port = TestPort::reserve();

    let now = now_seconds();
    let mut lines = String::new();
    for number in 0..NAMES_PER_TEMPLATE {
        for template in NAME_TEMPLATES {
            let name = template.replace('#', &number.to_string());
            lines += &format!("{name} 1 {now}\n");
        }
    }

    send_and_wait_for_close(relay.address(), &lines);
    let relay_placement = shards.wait_for_placement(copies * NAMES_PER_TEMPLATE);

    let output = run_convert(&relay.file(file), &[]);
    assert!(output.status.success(), "{}", stderr_text(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    let topology = text.replace(&format!("\"{}\"", relay.address()), &port.address().to_string());
    let _agent = start_converted_agent(&topology, &http, &scratch);

    send_and_wait_for_close(port.address(), &lines);
    assert_eq!(shards.wait_for_placement(copies * NAMES_PER_TEMPLATE), relay_placement, "{text}");
}

#[test]
fn an_agent_routes_like_carbon_c_relay() {
    let shards = MockShards::start(&[1, 2, 3, 4, 5, 6]);
    let &[web, db, all, a, b, c] = shards.addresses() else {
        panic!()
    };
    let text = format!(
        r"cluster web forward {web}; cluster db any_of {db}; cluster all forward {all};
cluster ring carbon_ch replication 2 {a}=a {b}=b {c};
match ^web\. send to web stop;
match \.debug$ send to blackhole;
rewrite ^servers\.([^.]+)\.(cpu|disk)\. into \2.\1.;
rewrite ^old\. into db2.;
match ^db[12]\. ^cpu\. send to db stop;
match * send to ring;
match * send to all stop;
match ^other\. send to web;
"
    );

    // Three names go to web, three to db, and one is dropped. Seven have three copies each.
    assert_agent_routes_like_relay(
        &CarbonRelayProcess::start_carbon_c_relay(&text, ""),
        "relay.conf",
        &shards,
        3 + 3 + 7 * 3,
    );
}

#[test]
fn an_agent_drops_what_carbon_c_relay_sends_nowhere() {
    let shards = MockShards::start(&[1, 2]);
    let &[web, app] = shards.addresses() else { panic!() };
    let text = format!(
        r"cluster web forward {web}; cluster app forward {app}; match ^webs?\. send to web; match ^app\. send to app;"
    );
    assert_agent_routes_like_relay(
        &CarbonRelayProcess::start_carbon_c_relay(&text, ""),
        "relay.conf",
        &shards,
        4 + 3,
    );
}

#[test]
fn an_agent_routes_like_the_rules_of_carbon_relay() {
    let shards = MockShards::start(&[1, 2, 3, 4]);
    let &[web, db, a, b] = shards.addresses() else { panic!() };
    let rules = format!(
        "[default]\ndefault = true\ndestinations = {a}:a, {b}\n[web]\npattern = ^web\\.\ndestinations = {web}, 127.0.0.9:1\n\
         [db]\npattern = ^db[0-9]\\.|\\.(debug|count)$\ndestinations = {db}\n"
    );

    for file in ["relay-rules.conf", "carbon.conf"] {
        let relay = CarbonRelayProcess::start_carbon_relay(
            &format!("DESTINATIONS = {web}, {db}, {a}:a, {b}"),
            &rules,
        );
        assert_agent_routes_like_relay(&relay, file, &shards, 3 + 4 + 7 * 2);
    }
}

#[test]
fn an_agent_hashes_like_carbon_relay() {
    let shards = MockShards::start(&[1, 1, 2]);
    let &[a, b, c] = shards.addresses() else { panic!() };
    let settings = format!(
        "RELAY_METHOD = consistent-hashing\nREPLICATION_FACTOR = 2\nDESTINATIONS = {a}:a, {b}:b, {c}"
    );
    assert_agent_routes_like_relay(
        &CarbonRelayProcess::start_carbon_relay(&settings, ""),
        "carbon.conf",
        &shards,
        2 * NAME_TEMPLATES.len(),
    );
}

#[test]
fn the_file_is_written_although_a_part_has_no_translation() {
    let scratch = ScratchDir::new("convert");
    scratch.write("a.cluster", "cluster g forward graphite;\n");
    let text = format!(
        "include {}/*.cluster;\nmatch (a)\\1 send to blackhole;\nmatch * send to g;\n",
        scratch.path().display()
    );
    let file = scratch.write("relay.conf", &text);
    let topology = scratch.write("topology.yaml", "mine");
    let target = topology.to_str().unwrap();

    assert!(
        stderr_text(&run_convert(&file, &["-o", target]))
            .contains("already exists; overwrite it with --force")
    );

    let output = run_convert(&file, &["-o", target, "--force"]);
    assert_eq!(output.status.code(), Some(1));
    let note = "relay.conf:2: not translated: `(a)\\1` is omitted: backreferences are not supported";
    assert!(stderr_text(&output).contains(note), "{}", stderr_text(&output));
    assert!(fs::read_to_string(&topology).unwrap().contains(note));
    assert_eq!(fs::read_to_string(format!("{target}.old")).unwrap(), "mine");
    assert!(run_packetboat(&["topology", "check", target]).status.success());
}

#[test]
fn running_relays_make_the_same_copies() {
    let shards = MockShards::start(&[1, 2, 3]);
    let &[a, b, c] = shards.addresses() else { panic!() };

    let text = format!(
        r"cluster copy forward {a}; cluster any any_of {b} {c}; match ^db[0-9]+ send to copy;
rewrite ^(web|webs) into \^1; match * send to any;"
    );
    assert_agent_routes_like_relay(
        &CarbonRelayProcess::start_carbon_c_relay(&text, ""),
        "relay.conf",
        &shards,
        2 + NAME_TEMPLATES.len(),
    );

    let rules = format!(
        "[copy]\npattern = ^DB\\d|env=\ncontinue = true\ndestinations = {a}\n[all]\ndefault = true\ndestinations = {b}"
    );
    assert_agent_routes_like_relay(
        &CarbonRelayProcess::start_carbon_relay(&format!("DESTINATIONS = {a}, {b}"), &rules),
        "carbon.conf",
        &shards,
        3 + NAME_TEMPLATES.len(),
    );
}

#[test]
fn verify_names_each_difference_of_an_edited_topology() {
    let scratch = ScratchDir::new("verify");
    let file = scratch
        .write("relay.conf", "cluster c forward 127.0.0.1:1; rewrite ^old into new; match * send to c;");
    let text = String::from_utf8(run_convert(&file, &[]).stdout)
        .unwrap()
        .replace("to: new", "to: other");
    let names = scratch.write("names", "old.a\nweb.a 1 2\n");
    let edited = scratch.write("edited.yaml", &text);

    let output =
        run_convert(&file, &["--verify", names.to_str().unwrap(), "--against", edited.to_str().unwrap()]);

    assert_eq!(output.status.code(), Some(1));
    assert_eq!(
        String::from_utf8(output.stdout).unwrap(),
        "old.a\trelay: 127.0.0.1:1 as new.a\tedge: 127.0.0.1:1 as other.a\n\
         edge: 1 of 2 names have the same destinations and new names as with `carbon-c-relay -t`\n"
    );
}

#[test]
fn verify_fails_if_the_agent_would_rename_stored_names() {
    let scratch = ScratchDir::new("verify");
    let file = scratch.write("relay.conf", "cluster c forward 127.0.0.1:1; match * send to c;");
    let names = scratch.write("names", "./api/%2Fcart.wsp\n");
    let names = names.to_str().unwrap();

    let output = run_convert(&file, &["--verify", names]);
    assert_eq!(output.status.code(), Some(1));
    assert_eq!(
        String::from_utf8(output.stdout).unwrap(),
        "api.%2Fcart\trelay: 127.0.0.1:1\tedge: 127.0.0.1:1 as api._2Fcart\n\
         edge: 0 of 1 names have the same destinations and new names as with `carbon-c-relay -t`\n"
    );

    let text = String::from_utf8(run_convert(&file, &[]).stdout).unwrap();
    let edited = scratch.write("edited.yaml", &text.replace("{ clean:", "{ allow: '%', clean:"));
    let output = run_convert(&file, &["--verify", names, "--against", edited.to_str().unwrap()]);
    assert!(output.status.success(), "{}", stderr_text(&output));
}
