//! Whole-file tests, with inputs ranging from garbage to nearly valid topologies.

mod examples;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use proptest::prelude::*;

use super::*;
use crate::model::Agent;

/// Checks the errors for `text`, as an operator sees them.
#[track_caller]
pub(crate) fn assert_errors(text: &str, expected: &str) {
    let errors = Topology::parse(text).expect_err("no error was found").to_string();
    assert_eq!(errors, expected, "\n--- found:\n{errors}\n--- expected:\n{expected}\n--- in:\n{text}");
}

/// Checks the errors for an agent `a` on line 4, in a mesh `m` with a broker `eu`.
#[track_caller]
pub(crate) fn assert_agent_errors(settings: &str, expected: &str) {
    assert_errors(&topology_with_agent(settings), expected);
}

/// The model of the same agent.
#[track_caller]
pub(crate) fn parse_agent(settings: &str) -> Agent {
    match Topology::parse(&topology_with_agent(settings)) {
        Ok(mesh) => mesh.agent("a").expect("it is called `a`").clone(),
        Err(errors) => panic!("{errors}"),
    }
}

#[track_caller]
fn first_error(text: &str) -> TopologyDiagnostic {
    Topology::parse(text).unwrap_err().errors()[0].clone()
}

fn topology_with_agent(settings: &str) -> String {
    format!("mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents:\n  a: {{ {settings} }}\n")
}

pub(crate) fn examples() -> BTreeMap<String, PathBuf> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("examples");
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    files
        .map(|path| (path.file_name().unwrap().to_string_lossy().into_owned(), path))
        .collect()
}

#[test]
fn an_empty_file_is_an_error() {
    let expected = "is empty; begin with `mesh: NAME` and an agent under `agents`";
    for text in ["", "\n\n", "# nothing yet\n"] {
        assert_eq!(first_error(text).to_string(), expected);
    }
}

#[test]
fn a_list_at_the_top_is_an_error() {
    let fix = "use a map with keys like `mesh`, `queue`, `queues`, `self_metrics`, `brokers`, `agents`, `consumers`";
    assert_errors("- mesh: m\n", &format!("line 1: is a list, but must be a map; {fix}"));
    assert_errors("mesh", &format!("line 1: is the string `mesh`, but must be a map; {fix}"));
}

#[test]
fn several_documents_are_an_error() {
    assert_errors(
        "mesh: m\n---\nmesh: n\n",
        "contains more than one YAML document; give each mesh its own file, and remove the `---` after the first key",
    );
}

#[test]
fn a_tab_is_an_error_with_its_own_remedy() {
    assert_errors(
        "mesh: m\nagents:\n\ta: {}\n",
        "line 3: cannot be read as YAML: found character that cannot start any token at line 3 column 1, while \
         scanning for the next token; indent with spaces instead of tabs",
    );
}

#[test]
fn broken_yaml_is_an_error_with_its_line() {
    assert_errors(
        "mesh: m\nagents: { a: {}\n",
        "line 3: cannot be read as YAML: did not find expected ',' or '}' at line 3 column 1, while parsing a flow \
         mapping at line 2 column 9; check indentation and brackets there, and quote strings that start with one of [ \
         { * & ! % @ `",
    );
    assert_errors(
        "mesh: !name m\n",
        "line 1: cannot be read as YAML: mesh: unsupported tag `!name` at line 1 column 7; remove the tag, or \
         quote a string that starts with `!`",
    );
}

#[test]
fn a_key_that_is_not_a_string_is_an_error() {
    let error = first_error("mesh: m\n? [a]\n: b\n");
    assert_eq!(error.line, Some(2));
    assert!(
        error
            .message
            .ends_with("expected a key that is plain text at line 2 column 3"),
        "{error}"
    );

    let error = first_error(&format!("mesh: m\n{}: b\n", "k".repeat(300)));
    assert_eq!(error.line, Some(2));
    assert_eq!(error.fix, "check for a missing `: `");
}

#[test]
fn top_level_extension_keys_can_hold_anchors() {
    let text = "mesh: m
x-notes: { since: 1.10, mehs: [1] }
x-agent: &agent { region: eu, open: true }
agents: { a: { <<: *agent, host: a } }";
    assert_eq!(Topology::parse(text).unwrap().agents[0].region.as_deref(), Some("eu"));

    assert_errors(
        "mesh: m\nagents: { a: { x-region: eu } }",
        "line 2: agents.a.x-region: unknown key `x-region`; did you mean `region`?",
    );
    assert_errors(
        "mesh: m\nx-headers: &headers { send: { api-version: 1.10 } }\nbrokers: { eu: { urls: [stomp://mq], headers: *headers } }\n\
         agents: { a: {} }",
        "line 2: x-headers.send.api-version: `1.10` would be read as 1.1; write 1.1 for a number, or quote it for a string",
    );
}

#[test]
fn a_merge_key_without_a_map_is_an_error() {
    let error = first_error("mesh: m\nagents: { a: { <<: 1 } }\n");

    assert!(error.message.contains("`<<` without a map"), "{error}");
    assert_eq!(error.fix, "write `<<: *name` or `<<: [*name, *other]`");
}

#[test]
fn the_keys_of_a_map_override_merged_keys() {
    let mesh = Topology::parse(
        "mesh: m
agents:
  a: &a { region: one, host: a, spool: { max_size: 1GiB } }
  b: &b { <<: *a, region: two, host: b }
  c: { <<: [*b, *a], host: c }
",
    )
    .unwrap();

    let agent = mesh.agent("c").unwrap();
    assert_eq!(agent.region.as_deref(), Some("two"));
    assert_eq!(agent.host.as_deref(), Some("c"));
    assert_eq!(agent.spool.max_size_bytes, Some(1 << 30));
}

#[test]
fn aliases_cannot_blow_up_a_small_file() {
    let mut text = String::from("a0: &a0 [x, x, x, x, x, x, x, x]\n");
    for depth in 1..12 {
        let alias = format!("*a{}", depth - 1);
        text.push_str(&format!("a{depth}: &a{depth} [{}]\n", vec![alias; 8].join(", ")));
    }

    let error = first_error(&text);

    assert_eq!(error.fix, "use fewer aliases (`*name`) of this value");
}

/// Each alias is a copy of the long text. Without a limit, this file takes 47 GB of memory.
#[test]
fn aliases_of_a_long_text_cannot_blow_up_a_small_file() {
    let text =
        format!("mesh: m\nlong: &a {}\nall: [{}]\n", "k".repeat(500_000), vec!["*a"; 95_000].join(","));

    let error = first_error(&text);

    assert!(error.message.contains("too much text"), "{error}");
    assert_eq!(error.line, Some(2));
    assert_eq!(error.fix, "use fewer aliases (`*name`) of this value");
}

#[test]
fn a_value_that_yaml_changes_is_an_error() {
    let headers = |value| {
        format!(
            "mesh: m\nbrokers:\n  eu: &eu\n    urls: [stomp://mq]\n    headers: {{ send: {{ api-version: {value} }} }}\n  \
             us: {{ <<: *eu, vhost: us }}\nagents: {{ a: {{}} }}\n"
        )
    };

    let path = "line 5: brokers.eu.headers.send.api-version";
    assert_errors(
        &headers("1.10"),
        &format!("{path}: `1.10` would be read as 1.1; write 1.1 for a number, or quote it for a string"),
    );
    assert_errors(
        &headers("0x1F"),
        &format!("{path}: `0x1F` would be read as 31; write 31 for a number, or quote it for a string"),
    );

    for value in ["'1.10'", "!!str 1.10", "1.0", "1.1", "007", "1.10.2"] {
        let mesh = Topology::parse(&headers(value)).unwrap_or_else(|errors| panic!("{errors}"));
        let expected = value.trim_start_matches("!!str ").trim_matches('\'');
        assert!(
            mesh.brokers
                .iter()
                .all(|broker| broker.stomp.send_headers[0].1 == expected),
            "{value}"
        );
    }
}

#[test]
fn a_value_of_the_wrong_type_has_only_one_error() {
    assert_agent_errors(
        "region: 1.10",
        "line 4: agents.a.region: is the number 1.1, but must be a string; put it in quotes",
    );
}

#[test]
fn deep_nesting_is_an_error() {
    for open in ["[", "{", "- ", "? ", "{a: "] {
        let errors = Topology::parse(&open.repeat(1_000)).unwrap_err();
        assert!(errors.errors()[0].message.starts_with("cannot be read as YAML"), "{errors}");
    }

    assert_errors(
        &format!("mesh: m\nagents: {}", "{a: ".repeat(100_000)),
        "line 2: 100000 brackets are unclosed; close them; a topology needs only a few levels of nesting",
    );
}

#[test]
fn a_byte_order_mark_and_crlf_are_accepted() {
    let text = text::decode("\u{feff}mesh: m\r\nagents:\r\n  a: {}\r\n".as_bytes()).unwrap();
    let mesh = Topology::parse(&text).unwrap();
    assert_eq!(mesh.agents[0].name, "a");
}

#[test]
fn the_booleans_of_yaml_1_1_are_strings() {
    let text = "mesh: NO\nbrokers: { on: { urls: [stomp://mq], login: 0123 } }\n\
                agents: { 1: { region: yes, forward: { to: on } } }\n";
    let mesh = Topology::parse(text).unwrap_or_else(|errors| panic!("{errors}"));

    assert_eq!(mesh.name, "NO");
    assert_eq!(mesh.agents[0].name, "1");
    assert_eq!(mesh.agents[0].region.as_deref(), Some("yes"));
    assert_eq!(mesh.brokers[0].stomp.login.as_deref(), Some("0123"));
}

#[test]
fn a_file_that_cannot_be_read_is_an_error() {
    let dir = env!("CARGO_MANIFEST_DIR");
    let errors = Topology::load(&Path::new(dir).join("no-such.yaml")).unwrap_err();
    let fix = "specify a topology file that this user can read";
    assert_eq!(
        errors.to_string(),
        format!("{dir}/no-such.yaml: cannot be read: No such file or directory (os error 2); {fix}")
    );

    let errors = Topology::load(Path::new(dir)).unwrap_err();
    assert_eq!(errors.to_string(), format!("{dir}: cannot be read: Is a directory (os error 21); {fix}"));
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn five_thousand_agents_with_tls_and_users_fit() {
    let mut agents = String::new();
    let mut users = String::new();
    for number in 0..5000 {
        agents += &format!(
            "  site-{number}:
    region: eu
    host: packetboat.site-{number}.example.net
    listen: {{ stomp: 127.0.0.1:61613, graphite: 127.0.0.1:2003, https: 0.0.0.0:9614 }}
    tls: {{ cert: /etc/packetboat/host.pem, key: /etc/packetboat/host.key, client_ca: /etc/packetboat/ca.pem }}
    spool: {{ max_size: 2GiB, when_full: drop_oldest }}
    forward: [{{ to: hub, max_age: 7d }}, {{ name: own, to: 'graphite://127.0.0.1:2103', max_size: 1GiB }}]\n"
        );
        users += &format!(
            "      site-{number}: {{ certificate: packetboat.site-{number}.example.net, send: /queue/graphite, role: node }}\n"
        );
    }
    let hub = "  hub:\n    host: hub\n    listen: { stomp+tls: 0.0.0.0:1 }\n    tls: { cert: /c, key: /k, client_ca: /ca }";
    let text = format!("mesh: m\nagents:\n{agents}{hub}\n    users:\n{users}");

    let mesh = Topology::parse(&text).unwrap_or_else(|errors| panic!("{}", errors.errors()[0]));

    assert_eq!(mesh.context_for_node("hub").complete_origins.len(), 5000);
    assert_eq!(plan::plan_changes(&mesh, &mesh), []);
}

#[test]
fn an_endless_file_is_an_error() {
    let errors = Topology::load(Path::new("/dev/zero")).unwrap_err();
    let expected = "/dev/zero: is larger than 8 MiB; check that this is the right file, or split the mesh";
    assert_eq!(errors.to_string(), expected);

    let errors = Topology::parse(&" ".repeat(8 * 1024 * 1024 + 1)).unwrap_err();
    assert!(errors.to_string().starts_with("is larger than 8 MiB"));
}

#[test]
fn a_file_that_is_not_utf8_is_an_error() {
    let path = std::env::temp_dir().join(format!("packetboat-topology-{}.yaml", std::process::id()));
    fs::write(&path, b"mesh: m\nregion: K\xf6ln\n").unwrap();

    let errors = Topology::load(&path).unwrap_err();
    fs::remove_file(&path).unwrap();

    assert_eq!(
        errors.to_string(),
        format!("{}:2: is not valid UTF-8; save the file as UTF-8", path.display())
    );
}

/// The agent prints one line per error, in file order.
#[test]
fn all_errors_are_found_at_once() {
    let text = "mesh: acme
brokers:
  eu: { urls: [stomp://mq], vhots: / }
agents:
  us-east:
    spool: { dir: spool, max_size: 20 }
    listen: { stomp: 0.0.0.0:61613, picle: 0.0.0.0:2004 }
    forward:
      - to: eu-hb
      - { to: us-west, name: us-west }
  us-west:
    listen: { stomp: 127.0.0.1:61613 }
    forward: { to: us-east }
mesh: emca
";

    let errors = Topology::parse(text)
        .unwrap_err()
        .with_file(Path::new("topology.yaml"));

    let expected = [
        "3: brokers.eu.vhots: unknown key `vhots`; did you mean `vhost`?",
        "6: agents.us-east.spool.dir: `spool` is a relative path; use an absolute path (`~` and `$` are not expanded)",
        "6: agents.us-east.spool.max_size: `20` is a size without a unit; use an integer followed by KiB, MiB, GiB or \
         TiB (kB, MB, GB, TB), such as 4GiB",
        "7: agents.us-east.listen.picle: unknown key `picle`; did you mean `pickle`?",
        "7: agents.us-east.listen.stomp: 0.0.0.0:61613 is reachable from other hosts without authentication; listen \
         on 127.0.0.1, add `users` to `us-east`, or set `open: [stomp]` for `us-east`",
        "9: agents.us-east.forward[0].to: unknown broker or agent `eu-hb`; did you mean `eu`?",
        "12: agents.us-west.listen.stomp: port 61613 is already used by agents.us-east.listen.stomp on line 7; nodes \
         without `host` are assumed to share a host; give one of them a different port, or set `host` on each node",
        "13: agents.us-west.forward.to: creates a routing loop: us-east -> us-west -> us-east; point one of these \
         agents at a broker or Graphite instead",
        "13: agents.us-west.forward.to: the address of agent `us-east` is unknown; give `us-east` a `host` that other \
         nodes can reach",
        "14: mesh: is already defined on line 1; remove the duplicate",
    ];
    let expected: Vec<_> = expected.iter().map(|line| format!("topology.yaml:{line}")).collect();
    assert_eq!(errors.to_string().lines().collect::<Vec<_>>(), expected);
}

/// Generates nearly valid topologies by replacing a random part of an example.
fn nearly_valid_topology() -> impl Strategy<Value = String> {
    let texts: Vec<_> = examples()
        .values()
        .map(|path| fs::read_to_string(path).unwrap())
        .collect();
    let replacement =
        "[a-z:{}\\[\\]&*!|>,#%@`~?<= \\-\n\t\"'0-9./]{0,12}|\\PC{0,4}|<<: \\*a|---\n|\\.\\.\\.\n";
    let position = any::<prop::sample::Index>();

    (prop::sample::select(texts), position, 0..60_usize, replacement).prop_map(
        |(text, position, length, replacement)| {
            let begin = text.floor_char_boundary(position.index(text.len()));
            let end = text.floor_char_boundary((begin + length).min(text.len()));
            format!("{}{replacement}{}", &text[..begin], &text[end..])
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(1500)))]

    #[test]
    fn any_text_is_parsed_without_a_panic(text in "\\PC*") {
        drop(Topology::parse(&text));
    }

    #[test]
    fn any_text_like_yaml_is_parsed_without_a_panic(text in "[ab:{}\\[\\]\\-&*!|>,#?%<~. \n\t\"']{0,80}") {
        drop(Topology::parse(&text));
    }

    /// Each error has a message and a remedy.
    #[test]
    fn a_broken_topology_is_parsed_without_a_panic(text in nearly_valid_topology()) {
        if let Err(errors) = Topology::parse(&text) {
            prop_assert!(!errors.errors().is_empty());
            for error in errors.errors() {
                prop_assert!(!error.message.is_empty() && !error.fix.is_empty());
                prop_assert!(error.line.is_none_or(|line| line >= 1 && line <= text.lines().count() + 1));
            }
        }
    }
}

#[test]
fn a_queue_that_is_spelled_in_two_ways_closes_a_loop() {
    let text = "mesh: m
brokers: { mq: { urls: [stomp://mq] } }
agents: { hub: { collect: mq, forward: { name: back, to: mq, queue: /amq/queue/graphite } } }";

    let errors = Topology::parse(text).unwrap_err().to_string();
    assert!(errors.contains("creates a routing loop: hub -> mq -> hub"), "{errors}");
}
