//! Verifies seeded random configurations against `carbon-c-relay -t` and the installed carbon's router.

use std::ops::RangeInclusive;
use std::path::Path;

use fastrand::{bool, usize};
use tests::scratch::ScratchDir;
use tests::short_or_full;

use super::{run_convert, stderr_text};

const NAME_SEGMENTS: [&str; 10] =
    ["web", "webs", "WEB", "db1", "db22", "cpu", "cpus", "a_b", "a/b%", "count"];
const REGEX_ATOMS: [&str; 12] = [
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

fn pick_random<'t>(choices: &[&'t str]) -> &'t str {
    choices[usize(..choices.len())]
}

/// Joins a random number of parts. `make_part` receives the index of each part.
fn join_random_count(
    count: RangeInclusive<usize>,
    separator: &str,
    make_part: impl FnMut(usize) -> String,
) -> String {
    let parts: Vec<String> = (0..usize(count)).map(make_part).collect();
    parts.join(separator)
}

fn random_metric_name() -> String {
    let path = join_random_count(1..=4, pick_random(&[".", ".", ".", ".."]), |_| {
        pick_random(&NAME_SEGMENTS).to_owned()
    });
    path + pick_random(&["", "", "", ".", ";z=web;a=1"])
}

fn random_regex() -> String {
    let atoms =
        join_random_count(1..=2, pick_random(&[r"\.", r"\.", "."]), |_| pick_random(&REGEX_ATOMS).to_owned());
    format!("{}{atoms}{}", pick_random(&["^", "^", ""]), pick_random(&["", r"\.", "$"]))
}

fn random_cluster(number: usize) -> String {
    let kind = pick_random(&["forward", "any_of", "failover", "carbon_ch", "fnv1a_ch", "jump_fnv1a_ch"]);
    let is_ring = kind.ends_with("_ch");
    let instance = pick_random(&["", "=0@", "=i@", "=\"0@\""]);

    // Only clusters that forward may share a member.
    let port = if kind == "forward" { 3000 } else { 3001 + number };
    let min_members = if is_ring { 2 } else { 1 };
    let members = join_random_count(min_members..=4, " ", |member| {
        let instance = if is_ring {
            instance.replace('@', &(11 - member).to_string())
        } else {
            String::new()
        };
        format!("127.0.0.{}:{port}{instance}", member + 1)
    });

    let replication = if is_ring && bool() { "replication 2" } else { "" };
    format!("cluster c{number} {kind} {replication} {members};\n")
}

fn random_statement() -> String {
    let send_clause = format!(
        "send to {} {}",
        join_random_count(1..=2, " ", |_| format!("c{}", usize(..5))),
        pick_random(&["", "stop"])
    );
    let replacement = join_random_count(1..=3, pick_random(&[".", "-", ""]), |_| {
        pick_random(&[r"\1", r"\_1", r"\^1", r"\.1", r"\_.1", "web"]).to_owned()
    });

    match usize(..12) {
        0..3 => format!("rewrite ({}) into {replacement};", random_regex()),
        3 => format!("match {} send to blackhole;", random_regex()),
        4 => format!("match ({}) route using {replacement} {send_clause};", random_regex()),
        5 => format!(r"match * validate ^[-0-9.]+\ [0-9]+$ else drop {send_clause};"),
        _ => format!("match {} {send_clause};", join_random_count(1..=2, " ", |_| random_regex())),
    }
}

fn verify_conversion(seed: u64, scratch: &ScratchDir, file: &Path, program: &str) {
    let names = scratch
        .write("names", &join_random_count(400..=400, "\n", |_| random_metric_name() + " 1 1789012345"));
    let output = run_convert(file, &["--verify", names.to_str().unwrap()]);
    let summary = String::from_utf8_lossy(&output.stdout);
    let notes = stderr_text(&output);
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
    let scratch = ScratchDir::new("generated");
    for seed in 0..short_or_full(60, 600) {
        fastrand::seed(seed);
        let clusters = join_random_count(5..=5, "", random_cluster);
        let statements = join_random_count(2..=12, "\n", |_| random_statement());
        let text = format!("{clusters}{statements}\nmatch {} send to c0;\n", pick_random(&["*", "^web"]));

        verify_conversion(seed, &scratch, &scratch.write("relay.conf", &text), "`carbon-c-relay -t`");
    }
}

#[test]
fn carbon_relay_agrees() {
    let scratch = ScratchDir::new("generated");
    let shard = |number: usize| format!("127.0.0.{}:3{number}04:i{number}", 1 + number / 2);
    let shards = || join_random_count(1..=2, ", ", |_| shard(usize(..6)));

    for seed in 0..short_or_full(12, 100) {
        fastrand::seed(seed);
        let rules = join_random_count(1..=8, "", |number| {
            let start = pick_random(&["", "", "", r"^db\d\d|", "^(?!web)"]);
            format!(
                "[r{number}]\npattern = {start}{}\ncontinue = {}\ndestinations = {}\n",
                random_regex(),
                bool(),
                shards()
            )
        });
        scratch.write(
            "relay-rules.conf",
            &format!("[default]\ndefault = true\ndestinations = {}\n{rules}", shards()),
        );
        scratch.write("blacklist.conf", &join_random_count(0..=2, "\n", |_| random_regex()));
        scratch.write("whitelist.conf", &join_random_count(0..=5, "\n", |_| random_regex()));

        let flags = ["USE_WHITELIST", "TAG_RELAY_NORMALIZED", "DIVERSE_REPLICAS"]
            .map(|key| format!("{key} = {}\n", bool()));
        let text = format!(
            "[relay]\nRELAY_METHOD = {}\nROUTER_HASH_TYPE = {}\nREPLICATION_FACTOR = {}\nDESTINATIONS = {}\n{}",
            pick_random(&["rules", "rules", "rules", "consistent-hashing", "consistent-hashing"]),
            pick_random(&["carbon_ch", "fnv1a_ch"]),
            usize(1..=4),
            join_random_count(5..=6, ", ", shard),
            flags.concat()
        );

        verify_conversion(
            seed,
            &scratch,
            &scratch.write("carbon.conf", &text),
            "the router of the installed carbon",
        );
    }
}
