//! Verifies seeded random configurations against `carbon-c-relay -t` and the installed carbon's router.

use std::ops::RangeInclusive;
use std::path::Path;

use fastrand::{bool, usize};
use tests::scratch::Scratch;
use tests::short_or_full;

use super::{convert, report};

const SEGMENTS: [&str; 10] = ["web", "webs", "WEB", "db1", "db22", "cpu", "cpus", "a_b", "a/b%", "count"];
const ATOMS: [&str; 12] = [
    "web",
    "web",
    "db1",
    "cpu",
    "count",
    "(cpu|cpus)",
    "(web|db[0-9]+)",
    "[^.]+",
    "[A-Z]{2,}",
    r"\w+_b",
    ".*",
    "webs?",
];

fn pick<'t>(choices: &[&'t str]) -> &'t str {
    choices[usize(..choices.len())]
}

/// Joins a random number of parts. `make_part` receives the index of each part.
fn some(count: RangeInclusive<usize>, separator: &str, make_part: impl FnMut(usize) -> String) -> String {
    let parts: Vec<String> = (0..usize(count)).map(make_part).collect();
    parts.join(separator)
}

fn name() -> String {
    let path = some(1..=4, pick(&[".", ".", ".", ".."]), |_| pick(&SEGMENTS).to_owned());
    path + pick(&["", "", "", ".", ";z=web;a=1"])
}

fn expression() -> String {
    let atoms = some(1..=2, pick(&[r"\.", r"\.", "."]), |_| pick(&ATOMS).to_owned());
    format!("{}{atoms}{}", pick(&["^", "^", ""]), pick(&["", r"\.", "$"]))
}

fn cluster(number: usize) -> String {
    let kind = pick(&["forward", "any_of", "failover", "carbon_ch", "fnv1a_ch", "jump_fnv1a_ch"]);
    let is_ring = kind.ends_with("_ch");
    let instance = pick(&["", "=0@", "=i@", "=\"0@\""]);

    // Only clusters that forward may share a member.
    let port = if kind == "forward" { 3000 } else { 3001 + number };
    let min_members = if is_ring { 2 } else { 1 };
    let members = some(min_members..=4, " ", |member| {
        let instance =
            if is_ring { instance.replace('@', &(11 - member).to_string()) } else { String::new() };
        format!("127.0.0.{}:{port}{instance}", member + 1)
    });

    let replication = if is_ring && bool() { "replication 2" } else { "" };
    format!("cluster c{number} {kind} {replication} {members};\n")
}

fn statement() -> String {
    let send_clause =
        format!("send to {} {}", some(1..=2, " ", |_| format!("c{}", usize(..5))), pick(&["", "stop"]));
    let replacement = some(1..=3, pick(&[".", "-", ""]), |_| {
        pick(&[r"\1", r"\_1", r"\^1", r"\.1", r"\_.1", "web"]).to_owned()
    });

    match usize(..12) {
        0..3 => format!("rewrite ({}) into {replacement};", expression()),
        3 => format!("match {} send to blackhole;", expression()),
        4 => format!("match ({}) route using {replacement} {send_clause};", expression()),
        5 => format!(r"match * validate ^[-0-9.]+\ [0-9]+$ else drop {send_clause};"),
        _ => format!("match {} {send_clause};", some(1..=2, " ", |_| expression())),
    }
}

fn verify(seed: u64, scratch: &Scratch, file: &Path, program: &str) {
    let names = scratch.write("names", &some(400..=400, "\n", |_| name()));
    let output = convert(file, &["--verify", names.to_str().unwrap()]);
    let summary = String::from_utf8_lossy(&output.stdout);
    let notes = report(&output);
    let text = std::fs::read_to_string(file).unwrap();

    let agrees = summary
        == format!("edge: 400 of 400 names have the same destinations and new names as with {program}\n");
    // A few configurations drop every name.
    let is_empty = notes.contains("nothing was written") && !notes.contains("not translated");
    let has_passed = output.status.success() || notes.contains("the relay drops all these names");
    assert!(is_empty || (agrees && has_passed), "seed {seed}\n{text}\n{notes}\n{summary}");
}

#[test]
fn carbon_c_relay_agrees() {
    let scratch = Scratch::new("generated");
    for seed in 0..short_or_full(60, 600) {
        fastrand::seed(seed);
        let clusters = some(5..=5, "", cluster);
        let statements = some(2..=12, "\n", |_| statement());
        let text = format!("{clusters}{statements}\nmatch {} send to c0;\n", pick(&["*", "^web"]));

        verify(seed, &scratch, &scratch.write("relay.conf", &text), "`carbon-c-relay -t`");
    }
}

#[test]
fn carbon_relay_agrees() {
    let scratch = Scratch::new("generated");
    let shard = |number: usize| format!("127.0.0.{}:3{number}04:i{number}", 1 + number / 2);
    let shards = || some(1..=2, ", ", |_| shard(usize(..6)));

    for seed in 0..short_or_full(12, 100) {
        fastrand::seed(seed);
        let rules = some(1..=8, "", |number| {
            let start = pick(&["", "", "", r"^db\d\d|", "^(?!web)"]);
            format!(
                "[r{number}]\npattern = {start}{}\ncontinue = {}\ndestinations = {}\n",
                expression(),
                bool(),
                shards()
            )
        });
        scratch.write(
            "relay-rules.conf",
            &format!("[default]\ndefault = true\ndestinations = {}\n{rules}", shards()),
        );
        scratch.write("blacklist.conf", &some(0..=2, "\n", |_| expression()));
        scratch.write("whitelist.conf", &some(0..=5, "\n", |_| expression()));

        let flags = ["USE_WHITELIST", "TAG_RELAY_NORMALIZED", "DIVERSE_REPLICAS"]
            .map(|key| format!("{key} = {}\n", bool()));
        let text = format!(
            "[relay]\nRELAY_METHOD = {}\nROUTER_HASH_TYPE = {}\nREPLICATION_FACTOR = {}\nDESTINATIONS = {}\n{}",
            pick(&["rules", "rules", "rules", "consistent-hashing", "consistent-hashing"]),
            pick(&["carbon_ch", "fnv1a_ch"]),
            usize(1..=4),
            some(5..=6, ", ", shard),
            flags.concat()
        );

        verify(seed, &scratch, &scratch.write("carbon.conf", &text), "the router of the installed carbon");
    }
}
