//! Tests `packetboat topology convert`. An agent with the converted file routes each name to the same shards as the
//! real relay.

mod aggregator;
mod generated;

use std::fs;
use std::path::Path;
use std::process::Output;

use tests::packetboat::{Packetboat, command};
use tests::points::now_seconds;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::carbon::relay::{Relay, Shards, send};

const NAMES: [&str; 14] = [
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
const EACH: usize = 50;

fn convert(file: &Path, flags: &[&str]) -> Output {
    command(&[&["topology", "convert", file.to_str().unwrap()], flags].concat())
}

fn report(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Starts the agent of a converted topology.
fn start(text: &str, http: &Port, scratch: &Scratch) -> Packetboat {
    let text = format!("self_metrics: off\n{text}")
        .replace("127.0.0.1:9613", &http.address().to_string())
        .replace("/var/lib/packetboat", scratch.path().to_str().unwrap());
    Packetboat::agent("edge", &scratch.write("topology.yaml", &text), http.address(), scratch)
}

/// Sends the same names through `relay`, and through an agent with its converted `file`. The shards receive `copies`
/// lines per pass over [`NAMES`].
fn agent_replaces(relay: &Relay, file: &str, shards: &Shards, copies: usize) {
    let scratch = Scratch::new("convert");
    let http = Port::free();
    let port = Port::free();

    let now = now_seconds();
    let mut lines = String::new();
    for number in 0..EACH {
        for template in NAMES {
            let name = template.replace('#', &number.to_string());
            lines += &format!("{name} 1 {now}\n");
        }
    }

    send(relay.address(), &lines);
    let relay_placement = shards.take(copies * EACH);

    let output = convert(&relay.file(file), &[]);
    assert!(output.status.success(), "{}", report(&output));
    let text = String::from_utf8(output.stdout).unwrap();
    let topology = text.replace(&format!("\"{}\"", relay.address()), &port.address().to_string());
    let _agent = start(&topology, &http, &scratch);

    send(port.address(), &lines);
    assert_eq!(shards.take(copies * EACH), relay_placement, "{text}");
}

#[test]
fn an_agent_routes_like_carbon_c_relay() {
    let shards = Shards::on(&[1, 2, 3, 4, 5, 6]);
    let &[web, db, all, a, b, c] = shards.addresses() else { panic!() };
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
    agent_replaces(&Relay::c(&text, ""), "relay.conf", &shards, 3 + 3 + 7 * 3);
}

#[test]
fn an_agent_drops_what_carbon_c_relay_sends_nowhere() {
    let shards = Shards::on(&[1, 2]);
    let &[web, app] = shards.addresses() else { panic!() };
    let text = format!(
        r"cluster web forward {web}; cluster app forward {app}; match ^webs?\. send to web; match ^app\. send to app;"
    );
    agent_replaces(&Relay::c(&text, ""), "relay.conf", &shards, 4 + 3);
}

#[test]
fn an_agent_routes_like_the_rules_of_carbon_relay() {
    let shards = Shards::on(&[1, 2, 3, 4]);
    let &[web, db, a, b] = shards.addresses() else { panic!() };
    let rules = format!(
        "[default]\ndefault = true\ndestinations = {a}:a, {b}\n[web]\npattern = ^web\\.\ndestinations = {web}, 127.0.0.9:1\n\
         [db]\npattern = ^db[0-9]\\.|\\.(debug|count)$\ndestinations = {db}\n"
    );

    for file in ["relay-rules.conf", "carbon.conf"] {
        let relay = Relay::carbon(&format!("DESTINATIONS = {web}, {db}, {a}:a, {b}"), &rules);
        agent_replaces(&relay, file, &shards, 3 + 4 + 7 * 2);
    }
}

#[test]
fn an_agent_hashes_like_carbon_relay() {
    let shards = Shards::on(&[1, 1, 2]);
    let &[a, b, c] = shards.addresses() else { panic!() };
    let settings = format!(
        "RELAY_METHOD = consistent-hashing\nREPLICATION_FACTOR = 2\nDESTINATIONS = {a}:a, {b}:b, {c}"
    );
    agent_replaces(&Relay::carbon(&settings, ""), "carbon.conf", &shards, 2 * NAMES.len());
}

#[test]
fn the_file_is_written_although_a_part_has_no_translation() {
    let scratch = Scratch::new("convert");
    scratch.write("a.cluster", "cluster g forward graphite;\n");
    let text = format!(
        "include {}/*.cluster;\nmatch (a)\\1 send to blackhole;\nmatch * send to g;\n",
        scratch.path().display()
    );
    let file = scratch.write("relay.conf", &text);
    let topology = scratch.write("topology.yaml", "mine");
    let target = topology.to_str().unwrap();

    assert!(report(&convert(&file, &["-o", target])).contains("already exists; overwrite it with --force"));

    let output = convert(&file, &["-o", target, "--force"]);
    assert_eq!(output.status.code(), Some(1));
    let note = "relay.conf:2: not translated: `(a)\\1` is omitted: backreferences are not supported";
    assert!(report(&output).contains(note), "{}", report(&output));
    assert!(fs::read_to_string(&topology).unwrap().contains(note));
    assert_eq!(fs::read_to_string(format!("{target}.old")).unwrap(), "mine");
    assert!(command(&["topology", "check", target]).status.success());
}

#[test]
fn running_relays_make_the_same_copies() {
    let shards = Shards::on(&[1, 2, 3]);
    let &[a, b, c] = shards.addresses() else { panic!() };

    let text = format!(
        r"cluster copy forward {a}; cluster any any_of {b} {c}; match ^db[0-9]+ send to copy;
rewrite ^(web|webs) into \^1; match * send to any;"
    );
    agent_replaces(&Relay::c(&text, ""), "relay.conf", &shards, 2 + NAMES.len());

    let rules = format!(
        "[copy]\npattern = ^DB\\d|env=\ncontinue = true\ndestinations = {a}\n[all]\ndefault = true\ndestinations = {b}"
    );
    agent_replaces(
        &Relay::carbon(&format!("DESTINATIONS = {a}, {b}"), &rules),
        "carbon.conf",
        &shards,
        3 + NAMES.len(),
    );
}

#[test]
fn verify_names_each_difference_of_an_edited_topology() {
    let scratch = Scratch::new("verify");
    let file = scratch
        .write("relay.conf", "cluster c forward 127.0.0.1:1; rewrite ^old into new; match * send to c;");
    let text = String::from_utf8(convert(&file, &[]).stdout).unwrap().replace("to: new", "to: other");
    let names = scratch.write("names", "old.a\nweb.a 1 2\n");
    let edited = scratch.write("edited.yaml", &text);

    let output =
        convert(&file, &["--verify", names.to_str().unwrap(), "--against", edited.to_str().unwrap()]);

    assert_eq!(output.status.code(), Some(1));
    assert_eq!(
        String::from_utf8(output.stdout).unwrap(),
        "old.a\trelay: 127.0.0.1:1 as new.a\tedge: 127.0.0.1:1 as other.a\n\
         edge: 1 of 2 names have the same destinations and new names as with `carbon-c-relay -t`\n"
    );
}
