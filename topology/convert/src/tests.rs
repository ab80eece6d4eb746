use std::collections::BTreeMap;

use proptest::prelude::*;
use proptest::sample::select;

use super::expression::RegexDialect::{Go, Posix, Python, PythonIgnoreCase};
use super::*;

impl RelayHostEnvironment for &[(&str, &str)] {
    fn read_file(&self, file: &Path) -> io::Result<String> {
        match self.iter().find(|(name, _)| Path::new(name) == file) {
            Some(&(_, text)) => Ok(text.to_owned()),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn list_directory(&self, directory: &Path) -> Vec<String> {
        let entries = self
            .iter()
            .filter_map(|(name, _)| Path::new(name).strip_prefix(directory).ok());
        entries.map(|name| name.display().to_string()).collect()
    }

    fn resolve_host(&self, name: &str) -> Vec<IpAddr> {
        if name == "pool" {
            vec![[127, 0, 0, 2].into(), [127, 0, 0, 3].into()]
        } else {
            Vec::new()
        }
    }
}

/// Converts the first of these files. They exist only in memory, so an installed relay cannot be queried about them.
pub(super) fn convert_files(files: &[(&str, &str)]) -> Result<RelayConversion, String> {
    let options = RelayConversionOptions { mesh: "m", agent: "a", spool_dir: Path::new("/s/a") };
    let (main_file, _) = files[0];

    let mut conversion = convert_relay_config(Path::new(main_file), &files, options)?;
    for (_, relay) in &mut conversion.agents {
        relay.installed_relay = None;
    }
    Ok(conversion)
}

fn convert_to_mesh(text: &str) -> topology::Mesh {
    Topology::parse(&convert_files(&[("f", text)]).unwrap().topology_yaml.unwrap()).unwrap()
}

/// Checks that the topology contains `parts`, ignoring whitespace and quotes, and that exactly the `untranslated_lines`
/// are not translated.
pub(super) fn assert_conversion(files: &[(&str, &str)], parts: &[&str], untranslated_lines: &[usize]) {
    let RelayConversion { topology_yaml: text, notes, .. } = convert_files(files).unwrap();
    let text = text.unwrap();

    let normalized_text = text
        .replace(['"', '\''], "")
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ");
    for part in parts {
        assert!(normalized_text.contains(part), "`{part}` is not in\n{text}");
    }

    let lines: Vec<usize> = notes
        .iter()
        .filter(|note| note.is_untranslated)
        .map(|note| note.location.line)
        .collect();
    assert_eq!(lines, untranslated_lines, "{text}");
}

#[test]
fn each_dialect_keeps_its_meaning() {
    for (source, dialect, expected) in [
        (r"^web\..*$", Posix, "web.**"),
        (r".*\.count$", Posix, "**.count"),
        (r"^(.+)$", PythonIgnoreCase, "**"),
        (r"^a.b\d{,2}", Posix, "regex ^a.bd{0,2}"),
        (r"(?:a)\d", Posix, "regex (?:a)[0-9]"),
        (r"[^\.][][:digit:]&a-c-]", Posix, r"regex [^\\.][\][:digit:]\&a-c\-]"),
        (r"^web\.", Go, "web.**"),
        (r"[\d-.]{x}\Q+\E\<", Go, r"regex+tags [[0-9]\-.]\{x}\+<"),
        (r"count\Z", Python, "regex+tags count$"),
        (r"^web\.", PythonIgnoreCase, r"regex (?i)^web\."),
        (r"^a\.(?!b\.).*", Python, r#"a.**, unless: ["a.b.**"]"#),
        (r"^((?!b).)*$", Python, r#"**, unless: ["regex+tags b"]"#),
        (r"^(?!b)a|c", Python, ""),
        (r"(a)\1", Posix, ""),
    ] {
        let condition = RelayConversionDraft::default().translate_condition(
            &RelayConfigLocation::new(Path::new("f"), 1),
            source,
            dialect,
        );
        let actual = condition
            .map(|condition| format!("{}{}", condition.first_pattern(), condition.format_unless_key()));
        assert_eq!(actual.unwrap_or_default(), expected);
    }
}

#[test]
fn a_rewrite_replaces_the_longest_match_or_has_a_note() {
    for (rewrite, expected) in [
        (r"^(cpu|cpus) into \^1", "regex ^(cpus|cpu), to: ${1:upper}"),
        (
            r"^(a|ab)(.*) into \_.1\2-\g{2}0\7$",
            "regex ^(a|ab)(.*), to: ${1:lower:nodots}${2:lower:nodots}-${2}0$$",
        ),
        ("^(a)?(ab)? into x", "a shorter one in names such as `ab`"),
    ] {
        assert_conversion(
            &[("f", &format!("cluster c forward g; rewrite {rewrite}; match * send to c;"))],
            &[expected],
            &[],
        );
    }
}

/// The conditions of a carbon-relay-ng route or destination, by key.
type NgConditions = BTreeMap<&'static str, String>;

fn arbitrary_ng_conditions() -> impl Strategy<Value = NgConditions> {
    prop::collection::btree_map(select(vec!["prefix", "notPrefix", "sub", "notSub"]), "[ab]{1,2}", 0..3)
}

fn format_ng_options(conditions: &NgConditions) -> String {
    conditions
        .iter()
        .map(|(key, value)| format!(" {key}={value}"))
        .collect()
}

fn satisfies_conditions(name: &str, conditions: &NgConditions) -> bool {
    conditions.iter().all(|(key, value)| {
        let is_match = if key.ends_with("fix") {
            name.starts_with(value)
        } else {
            name.contains(value)
        };
        if key.starts_with("not") { !is_match } else { is_match }
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

    #[test]
    fn links_do_what_the_steps_do(
        statements in prop::collection::vec(
            r"(match (\^?[ab]{1,2}\$?|\^[ab]{2}|\^[ab][ab]|\*) send to ([xyz] stop|[xyz] stop|[xyz]|x y( stop)?|blackhole);){1,3}(rewrite \^?[ab] into [ab]{1,2};)?",
            1..4,
        ),
        names in "([ab]{1,4}\n){40}",
    ) {
        let text = format!("cluster x forward x; cluster y forward y; cluster z forward z;{}", statements.concat());
        let conversion = convert_files(&[("f", &text)]).unwrap();

        if let Some(text) = &conversion.topology_yaml {
            let differences = conversion.compare_with_mesh(&Topology::parse(text).unwrap(), &names).unwrap().differences;
            prop_assert!(differences.is_empty(), "{differences:?}\n{text}");
        }
    }

    #[test]
#[ignore = "slow; tests/run includes it"]
    fn the_conditions_of_carbon_relay_ng_combine(
        route_conditions in arbitrary_ng_conditions(),
        destinations in prop::collection::vec((1..4, arbitrary_ng_conditions()), 1..5),
        (kind, max_receivers) in select(vec![("sendFirstMatch", 1), ("sendAllMatch", 9)]),
        names in prop::collection::vec("[ab]{1,5}", 30),
    ) {
        let mut route = format!("addRoute {kind} r{}", format_ng_options(&route_conditions));
        for (port, conditions) in &destinations {
            route += &format!("  h:{port}{}", format_ng_options(conditions));
        }
        let text = format!("listen_addr = ':9'\ninit = ['addRoute sendAllMatch all  h:8', '{route}']");

        let conversion = convert_files(&[("f", &text)]).unwrap();
        prop_assert!(conversion.compare_with_mesh(&convert_to_mesh(&text), &names.join("\n")).unwrap().differences.is_empty());

        // Every name differs in this mesh, so the report lists all the relay's destinations.
        let other_mesh = convert_to_mesh("cluster c forward elsewhere; match * send to c;");
        let differences = conversion.compare_with_mesh(&other_mesh, &names.join("\n")).unwrap().differences;
        for (name, line) in names.iter().zip(differences) {
            let mut ports = Vec::new();
            for (port, conditions) in &destinations {
                if satisfies_conditions(name, &route_conditions) && satisfies_conditions(name, conditions) {
                    ports.push(*port);
                }
            }
            ports.truncate(max_receivers);

            let agrees = (1..4).all(|port| line.contains(&format!("h:{port}")) == ports.contains(&port));
            prop_assert!(agrees, "{line}\n{text}");
        }
    }

    #[test]
    fn no_text_makes_it_panic(junk in r"[ -~ä\n]{0,30}|[-\]\[\\(){}^$|?!*+.:,aQg1ä]{1,8}") {
        for template in [
            "cluster c forward @; match * send to c;",
            "cluster c forward g; match @ send to c;",
            "cluster c forward g; rewrite @ into x; rewrite (a) into @; match * send to c;",
            "cluster c forward g; aggregate @ (a) every 1 seconds expire after 2 seconds compute sum write to @; match * send to c;",
            "listen_addr = ':1'\ninit = ['addAgg sum @ prefix=@ @ 1 2', 'addRoute sendAllMatch r  h:1']",
            "listen @; include @;",
            "listen_addr = '@'\ninit = ['addRewriter /@/ @ -1', 'addRoute sendAllMatch r regex=@  @']",
            "[a]\npattern = @\ndestinations = @\n[b]\ndefault = true\ndestinations = h:2",
        ] {
            drop(convert_files(&[("f", &template.replace('@', &junk))]));
        }
    }
}

#[test]
fn clusters_become_links() {
    let text = r"include d/[a-c]?.*; match ^copy\. send to one; match * send to ring; rewrite ^a into b; match * send to two;";
    let ring = r#"cluster ring fnv1a_ch replication 2 c:1=01 d:1 = "02" e:1=1;"#;
    assert_conversion(
        &[
            ("etc/f", text),
            ("etc/d/a1.conf", "cluster one failover a b; cluster two any_of useall pool:7;"),
            ("etc/d/b1.conf", ring),
            ("etc/d/x1.conf", "?"),
        ],
        &[
            "rules: - { clean: ** } forward:",
            "to: [graphite://a:2003, graphite://b:2003] spread: failover match: copy.** copy: true",
            "ring: [c:1:1, d:1:02], hash: fnv1a_ch, replicas: 2, relay: carbon-c-relay } - name: two",
            "[graphite://127.0.0.2:7, graphite://127.0.0.3:7] spread: by_name rules: - { rename: regex ^a, to: b }",
        ],
        &[],
    );
}

#[test]
fn only_parts_that_get_metrics_can_fail() {
    let text = r"cluster log file /log;
cluster far forward f transport gzip; cluster c forward g;
match * validate ^[0-9.e+-]+\ [0-9]+$ else drop;
match * send to c stop;
match * validate ^[0-9]+\ 1 else drop send to log far;
match (a)\1 send to c;";
    assert_conversion(&[("f", &format!("{text} aggregate a every 1 seconds;"))], &[], &[]);
    assert_conversion(&[("f", &text.replace(" stop", ""))], &[], &[1, 2, 5, 6]);
}

#[test]
fn equal_destinations_share_a_link() {
    for (shards, expression) in
        [(1, r"^app@\."), (30, r"^app@\."), (30, r"\.app@$"), (3, r"\.app@\."), (100, "app@")]
    {
        let route = |number: usize| {
            let expression = expression.replace('@', &number.to_string());
            format!(
                "cluster c{number} forward h{}; match {expression} send to c{number} stop;\n",
                number % shards
            )
        };

        let text: String = (0..600).map(route).collect();
        let links = convert_to_mesh(&text).agents.remove(0).forward;
        let pattern_count: usize = links
            .iter()
            .map(|link| link.filter.patterns.len() + link.filter.rules.len())
            .sum();

        // The last would need 55,000 patterns on 100 links.
        assert_eq!(links.len(), if shards == 100 { 600 } else { shards });
        assert!(pattern_count < 2000, "{expression}: {pattern_count}");
    }
}

#[test]
fn self_metrics_have_a_route() {
    let text = r"cluster c forward g; cluster s forward s; match ^web\. send to c;";
    assert_conversion(&[("f", text)], &["- { keep: [carbon.packetboat.**, web.**] } - { drop: ** }"], &[]);
    assert_conversion(
        &[("f", &format!("{text} send statistics to s;"))],
        &["graphite://s:2003 match: carbon.packetboat.**"],
        &[],
    );
}

#[test]
fn each_listener_gets_an_agent_that_can_start() {
    let route = "cluster near forward 127.0.0.2 localhost:2013; match * send to near;";
    assert_conversion(&[("f", route)], &["graphite: 0.0.0.0:2023 http"], &[]);
    assert_conversion(
        &[("f", &format!("{route}\nlisten type linemode 2003 proto tcp;"))],
        &["0.0.0.0:2023 udp: false"],
        &[2],
    );
    let listen = "listen type linemode 1 proto tcp [::]:1 proto tcp 1 proto udp 2 proto tcp /run/r proto unix; listen type linemode transport plain ssl /c.pem 3 proto tcp;";
    assert_conversion(
        &[("f", &format!("{route} {listen}"))],
        &[
            "tls: { cert: /c.pem, key: /c.pem } listen: graphite: [::]:1 graphite+tls: 0.0.0.0:3 unix: /run/r",
            "graphite: 0.0.0.0:2 udp: false http: 127.0.0.1:9614",
            "dir: /s/a-2",
        ],
        &[],
    );
}

#[test]
fn no_name_changes_the_form_of_the_file() {
    let text = "cluster no forward a; cluster \"x\u{2028}self_metrics: off\u{2028}#\" forward b; match a send to no \"x\u{2028}self_metrics: off\u{2028}#\";";
    let topology = convert_files(&[("f", text)]).unwrap().topology_yaml.unwrap();
    assert!(topology.contains(r#"name: "no""#) && !topology.contains('\u{2028}'), "{topology}");
    assert!(convert_to_mesh(text).self_metrics);
}

#[test]
fn carbon_gets_the_line_ports_of_its_caches() {
    let settings = "[cache:b]\nLINE_RECEIVER_PORT = 2500\nPICKLE_RECEIVER_PORT = 2104\n[relay]\nLINE_RECEIVER_PORT = 2013\n\
        PICKLE_RECEIVER_PORT = 2014\nRELAY_METHOD = consistent-hashing\nREPLICATION_FACTOR = 2\nDESTINATIONS = h:2004:a,\n  h:2104:b\n\
        TAG_RELAY_NORMALIZED = True\nUSE_WHITELIST = True";
    assert_conversion(
        &[("carbon.conf", settings), ("blacklist.conf", "# no\n^a\\.b"), ("whitelist.conf", "^a\\.")],
        &[
            "graphite: 0.0.0.0:2013 udp: false pickle: 0.0.0.0:2014",
            "- { drop: a.b** } - { drop: **, unless: [a.**] } - { sort_tags: ** }",
            "ring: [h:2003:a, h:2500:b], hash: carbon_ch, replicas: 1, diverse_replicas: true",
            "`relay: carbon-relay-0.9`, and set `diverse_replicas: false` and `replicas: 2`",
        ],
        &[],
    );
}

#[test]
fn carbon_reads_its_default_instance_and_its_own_rules_file() {
    let rules = |host| format!("[default]\ndefault = true\ndestinations = {host}:2004");
    for settings in [
        "[relay]\nRELAY_RULES = own.conf\nLINE_RECEIVER_PORT = 2013",
        "[relay]\nRELAY_RULES = own.conf\nLINE_RECEIVER_PORT = 1\n[relay:a]\nLINE_RECEIVER_PORT = 2013",
        "[relay:b]\nRELAY_RULES = own.conf\nLINE_RECEIVER_PORT = 2013",
    ] {
        assert_conversion(
            &[("carbon.conf", settings), ("relay-rules.conf", &rules("old")), ("own.conf", &rules("own"))],
            &["graphite: 0.0.0.0:2013", "graphite://own:2003"],
            &[],
        );
    }
}

#[test]
fn each_instance_of_carbon_gets_an_agent() {
    let caches: Vec<_> = (0..48)
        .map(|number| format!("h{}:2{}04:{number}", number / 8, number % 8))
        .collect();
    let caches = caches.join(", ");
    let text = format!(
        "[relay]\nPICKLE_RECEIVER_PORT = 0\n[relay:front]\nRELAY_METHOD = constant\nDESTINATIONS = 127.0.0.1:2414\n[relay:fan]\n\
         LINE_RECEIVER_PORT = 2400\nPICKLE_RECEIVER_PORT = 2414\nRELAY_METHOD = consistent-hashing\nREPLICATION_FACTOR = 2\nDESTINATIONS = {caches}"
    );

    assert_conversion(
        &[("f", &text)],
        &["to: graphite://127.0.0.1:2400 a-fan:", "h5:2703:47], hash: carbon_ch, replicas: 2"],
        &[],
    );
}

#[test]
fn ports_that_cannot_work_are_not_translated() {
    let relay = "[relay]\nRELAY_METHOD = consistent-hashing\nDESTINATIONS = h:2104:a";
    assert_conversion(&[("f", &format!("{relay}, h:2105:b"))], &[], &[3]);
    assert_conversion(
        &[("f", &format!("{relay}\n[cache]\nLINE_RECEIVER_PORT = 0\nPICKLE_RECEIVER_PORT = 2104"))],
        &["`LINE_RECEIVER_PORT = 12104`", "[h:12104:a]"],
        &[5],
    );
}

#[test]
fn an_aggregator_becomes_an_agent() {
    let carbon = |relay, aggregator| {
        format!(
            "[relay]\nRELAY_METHOD = constant\nDESTINATIONS = {relay}\n[aggregator]\nLINE_RECEIVER_PORT = 2023\nPICKLE_RECEIVER_PORT = 2024\nDESTINATIONS = {aggregator}"
        )
    };
    let rules = ("aggregation-rules.conf", "all (60) = sum a.*");

    assert_conversion(
        &[("f", &carbon("h:2104", "localhost:2004")), rules],
        &["to: graphite://h:2103 a-aggregator:", "{ sum: all }", "[localhost:2003]"],
        &[],
    );
    assert_conversion(
        &[("f", &carbon("localhost:2024", "h:2104")), rules],
        &["leave it unchanged", "pickle: 0.0.0.0:2024", "every: 60s wait: 360s", "[h:2103]"],
        &[],
    );
}

#[test]
fn nothing_is_replayed_to_aggregators_or_to_a_relay_in_front_of_them() {
    let text = "[relay]\nPICKLE_RECEIVER_PORT = 0\n[relay:front]\nRELAY_METHOD = constant\nDESTINATIONS = 127.0.0.1:2414\n\
        [relay:fan]\nLINE_RECEIVER_PORT = 2400\nPICKLE_RECEIVER_PORT = 2414\n\
        RELAY_METHOD = aggregated-consistent-hashing\nDESTINATIONS = a:2004, b:2004";

    assert_conversion(&[("f", text)], &["to: graphite://127.0.0.1:2400 replay_window: off"], &[]);
    assert_eq!(count_links_without_replay(text), 2);
}

#[test]
fn a_cache_on_another_host_is_no_aggregator_even_on_the_same_port() {
    let text = "[aggregator-cache]\nLINE_RECEIVER_PORT = 2003\n[relay]\nLINE_RECEIVER_PORT = 2013\n\
        PICKLE_RECEIVER_PORT = 2014\nRELAY_METHOD = consistent-hashing\nDESTINATIONS = a:2004, b:2004";

    assert_eq!(count_links_without_replay(text), 0);
}

fn count_links_without_replay(text: &str) -> usize {
    let topology = convert_files(&[("f", text)]).unwrap().topology_yaml.unwrap();
    topology.matches("replay_window: off").count()
}

#[test]
fn carbon_relay_ng_drops_then_renames_then_routes() {
    let text = r#"listen_addr = "127.0.0.1:2003"
blocklist = ['notPrefix a', 'regex ^ab?']
[init]
cmds = ['addRewriter . _ 2', 'addRoute consistentHashing-v2 ring  a:2003:x  b:2004 pickle=true', 'modRoute ring prefix=web.']
[[route]]
Type = 'sendFirstMatch'
destinations = ['p:2003 prefix=prod.', 's:2003 spool=true']
[[route]]
type = 'grafanaNet'
[[rewriter]]
old = '/^s\.(?P<host>[^.]+)/'
new = '${HOST}.${1}.${{host}}_a.${1}_b'
not = 'keep'
max = -1"#;

    assert_conversion(
        &[("f", text), ("/proc/sys/kernel/hostname", "here.example\n")],
        &[
            "- { drop: **, unless: [a**] } - { drop: regex+tags ^ab?, unless: [regex+tags ^([^a]|$)|^a([^b]|$)] }",
            r"- { rename: regex+tags \., to: _, times: 2 }",
            "to: here.${1}.${host}_a., times: all, unless: regex+tags keep",
            "ring: [a:2003:x, b:2003], relay: carbon-relay-ng-v2 }",
            "to: graphite://p:2003 match: prod.** copy: true",
        ],
        &[8, 10],
    );
}

#[test]
fn errors_include_their_location() {
    for (text, expected) in [
        ("mesh: m", "f is not a relay configuration"),
        ("cluster a forward b;\nmatch * send to a", "f:2: missing `;` at the end of the statement"),
        ("match * send to a;", "f:1: cluster `a` is not defined before this statement"),
        ("include f;", "f:1: includes are circular, or too deep or numerous"),
        ("listen_addr = ':1'\nx = [", "f:2: invalid TOML"),
        ("[relay]\n", "f:1: the relay routes by rules"),
        ("[a]\npattern = a\ndestinations = b:1", "f:1: no rule has `default = true`"),
    ] {
        let error = convert_files(&[("f", text)]).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn an_early_blacklist_of_ng_is_a_table() {
    let text = "listen_addr = ':2003'\n[[blacklist]]\npatt = 'junk'\n[[route]]\ntype = 'sendAllMatch'\ndestinations = ['p:2003']";
    assert_conversion(&[("f", text)], &["junk"], &[]);
}

#[test]
fn a_tag_from_a_rewrite_is_reported_where_the_relay_reads_it() {
    let clusters =
        "cluster f forward a b; cluster r carbon_ch a b; cluster any any_of a b; cluster one any_of a;";
    for (statements, untranslated_lines) in [
        ("match * send to r;", &[2][..]),
        ("match * send to any;", &[2]),
        ("match cpu$ send to f;", &[2]),
        ("match dc=eu send to f;", &[2]),
        ("rewrite ^(.*) into \\1.x; match * send to f;", &[2]),
        (r"rewrite ^old into new; match ^web[0-9]\..* send to f; match * send to one;", &[]),
    ] {
        assert_conversion(
            &[("f", &format!("{clusters} rewrite ^(.*)$ into \"\\\\1;dc=eu\";\n{statements}"))],
            &[],
            untranslated_lines,
        );
    }

    let using = format!("{clusters} match (.*) route using \"\\\\1;a=b\" send to r;");
    assert_conversion(&[("f", &using)], &[], &[1]);

    let report = convert_files(&[("f", &using)])
        .unwrap()
        .compare_with_mesh(&convert_to_mesh(&using), "a.b")
        .unwrap();
    assert!(report.failure.unwrap().contains("cannot simulate f:1"));
}

#[test]
fn verify_reports_what_it_did_not_test() {
    let text =
        "cluster c forward g;\nrewrite ^old into web;\nmatch ^web send to c stop;\nmatch ^db send to c;";
    let conversion = convert_files(&[("f", text)]).unwrap();
    let edited_text = conversion
        .topology_yaml
        .as_ref()
        .unwrap()
        .replace("- { clean", "- { drop: tmp.* }\n      - { clean");
    let verify = |names| {
        conversion
            .compare_with_mesh(&Topology::parse(&edited_text).unwrap(), names)
            .unwrap()
    };

    let RelayComparisonReport { notes, failure, .. } = verify("./web/a.wsp");
    let locations: Vec<_> = notes
        .iter()
        .filter_map(|note| Some(note.split_once(": not verified")?.0))
        .collect();
    assert_eq!(locations, ["f:2", "f:4", "agents.a"]);
    assert_eq!(failure, None);

    assert_eq!(verify("old.a\ndb.a\ntmp.a").notes, ["read 3 names, such as `old.a`"]);
    assert!(verify("other.a").failure.unwrap().starts_with("nothing was verified"));

    let other_mesh = convert_to_mesh("cluster c forward elsewhere; match ^web send to c;");
    assert!(
        conversion
            .compare_with_mesh(&other_mesh, r#"["web.a"]"#)
            .unwrap()
            .failure
            .unwrap()
            .contains("differently")
    );
}

#[test]
fn paths_that_take_only_the_default_route_verify_nothing() {
    let text = "cluster w forward w; cluster c forward g; match ^web send to w stop; match * send to c;";
    let failure = |names| {
        convert_files(&[("f", text)])
            .unwrap()
            .compare_with_mesh(&convert_to_mesh(text), names)
            .unwrap()
            .failure
    };
    assert!(
        failure("/mnt/whisper/data/web/a.wsp")
            .unwrap()
            .contains("wrong directory")
    );
    assert_eq!(failure("/mnt/whisper/web/a.wsp"), None);
}

#[test]
fn a_later_agent_does_not_clear_a_verification_failure() {
    let settings = "[relay]
LINE_RECEIVER_PORT = 8013
PICKLE_RECEIVER_PORT = 8014
RELAY_METHOD = rules
DESTINATION_PROTOCOL = line
DESTINATIONS = 127.0.0.1:8003:a, 127.0.0.1:8005:b
[relay:b]
LINE_RECEIVER_PORT = 8023
PICKLE_RECEIVER_PORT = 8024
RELAY_METHOD = consistent-hashing";
    let rules = "[web]
pattern = ^web
destinations = 127.0.0.1:8003:a
[default]
default = true
destinations = 127.0.0.1:8005:b";
    let conversion = convert_files(&[("carbon.conf", settings), ("relay-rules.conf", rules)]).unwrap();
    let mesh = Topology::parse(conversion.topology_yaml.as_ref().unwrap()).unwrap();

    let report = conversion
        .compare_with_mesh(&mesh, "/mnt/whisper/data/web/a.wsp")
        .unwrap();

    assert_eq!(report.summary.len(), 2);
    assert!(report.failure.unwrap().contains("wrong directory"));
}

#[test]
fn expected_names_do_not_depend_on_the_topology() {
    let conversion = convert_files(&[("f", "cluster c forward g; match * send to c;")]).unwrap();
    let difference_count = |rule: &str, names| {
        let text = conversion
            .topology_yaml
            .as_ref()
            .unwrap()
            .replace("clean: \"**\"", rule);
        conversion
            .compare_with_mesh(&Topology::parse(&text).unwrap(), names)
            .unwrap()
            .differences
            .len()
    };

    for stored_name in ["api.%2Fcart", "./api/%2Fcart.wsp", r#"["api.%2Fcart", "b"]"#] {
        assert_eq!(difference_count("clean: '**'", stored_name), 1);
        assert_eq!(difference_count("clean: '**', allow: '%'", stored_name), 0);
    }
    assert_eq!(difference_count("clean: '**'", "api.%2Fcart 1 2"), 0);
    assert_eq!(difference_count("clean: '**', allow: '%'", "api.%2Fcart 1 2"), 1);
    assert_eq!(difference_count("clean: other", "api..cart"), 1);
}
