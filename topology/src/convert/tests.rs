use proptest::prelude::*;

use super::expression::overlap;
use super::*;
use crate::model::Pattern;

/// Converts the first of these files.
fn converted(files: &[(&str, &str)]) -> Result<Converted, String> {
    let read = |path: &Path| {
        let (_, text) =
            files.iter().find(|(name, _)| Path::new(name) == path).ok_or(io::ErrorKind::NotFound)?;
        Ok(vec![(path.to_owned(), (*text).to_owned())])
    };
    convert(
        Path::new(files[0].0),
        files[0].1,
        &read,
        Choices { mesh: "m", agent: "a", spool_dir: Path::new("/s") },
    )
}

/// Checks that the topology has these `parts`, apart from blanks and quotes, and that exactly these lines are not translated.
fn check(files: &[(&str, &str)], parts: &[&str], missing: &[usize]) {
    let Converted { text, notes, .. } = converted(files).unwrap();
    let text = text.unwrap();
    let short = text.replace('"', "").split_whitespace().collect::<Vec<_>>().join(" ");
    parts.iter().for_each(|part| assert!(short.contains(part), "`{part}` is not in\n{text}"));
    let lines: Vec<usize> = notes.iter().filter(|note| note.is_missing).map(|note| note.at.line).collect();
    assert_eq!(lines, missing, "{text}");
}

fn patterns(expression: &str) -> Option<Vec<String>> {
    Draft::default().patterns(&Place::new(Path::new("f"), 1), expression, false)
}

#[test]
fn only_exact_expressions_become_patterns() {
    for (expression, wanted) in [
        (r"^web\.", "web.**"),
        (r"\.count$", "**.count"),
        (r"^(a|b)\.[^.]+\.c$", "a.*.c b.*.c"),
        (r"^db[1-3]s?$", "db1s db1 db2s db2 db3s db3"),
        (r"^a\..+", "a.**"),
        (".*", "**"),
        (r"^\.", ".**"),
    ] {
        assert_eq!(patterns(expression).unwrap().join(" "), wanted);
    }
    for other in [
        "^a.b",
        "^a[0-9]+",
        r"^a\d",
        "^a.+",
        "^a[^.]+$",
        "(?i)a",
        "a{2}",
        "a^b",
        "(a",
        "a)",
        "[^a]",
        "[0-9][0-9][0-9]",
    ] {
        assert_eq!(patterns(other), None, "{other}");
    }
}

fn expression() -> impl Strategy<Value = String> {
    let atoms = [
        "a", "b", r"\.", r"\.", ".*", ".+", "[^.]*", "[^.]+", "(a|b)", "[ab]", "a?", "(.*)", "([^.]+)",
        r"(a\.)?",
    ];
    ("\\^?", prop::collection::vec(prop::sample::select(atoms.to_vec()), 1..5), "\\$?")
        .prop_map(|(start, atoms, end)| format!("{start}{}{end}", atoms.concat()))
}

proptest! {
    #[test]
    fn patterns_and_renames_do_what_their_expression_does(
        expression in expression(),
        names in prop::collection::vec(r"[ab]{1,2}(\.[ab]{1,2}){0,3}", 40),
    ) {
        let regex = regex::bytes::RegexBuilder::new(&expression).unicode(false).build().unwrap();
        for name in &names {
            if let Some(patterns) = patterns(&expression) {
                let matches = patterns.iter().any(|pattern| Pattern::parse(pattern).unwrap().matches(name));
                prop_assert_eq!(matches, regex.is_match(name.as_bytes()), "{} {:?}", name, patterns);
            }
        }
        let text = format!("cluster c forward g; rewrite {expression} into x\\1y; match * send to c;");
        let Converted { text, notes, .. } = converted(&[("f", &text)]).unwrap();
        if notes.iter().all(|note| !note.is_missing) {
            let mesh = Topology::parse(&text.unwrap()).unwrap();
            let hops = crate::route::Hops::of(&mesh, crate::model::untagged);
            for name in &names {
                let route = hops.route([crate::route::Stop::Queue { node: "a", queue: &mesh.queue }], name);
                let new = route.ruled.iter().rev().find_map(|ruled| ruled.name.as_deref()).unwrap_or(name);
                let wanted = regex.replace(name.as_bytes(), b"x${1}y");
                prop_assert_eq!(new.as_bytes(), &*wanted, "{} became {}", name, new);
            }
        }
    }

    #[test]
    fn no_text_makes_it_panic(start in "(cluster |match |rewrite |listen |listen_addr=|\\[relay\\]\n)", rest in "[ -~ä\n]{0,60};") {
        drop(converted(&[("f", &format!("{start}{rest}"))]));
    }
}

#[test]
fn patterns_overlap_if_a_name_fits_both() {
    for (one, other, wanted) in [
        ("a.**", "**.b", true),
        ("a.**", "b.**", false),
        ("a.*", "a.b.c", false),
        ("*.b", "a.*", true),
        ("a", "ab", false),
    ] {
        assert_eq!((overlap(one, other), overlap(other, one)), (wanted, wanted), "{one} {other}");
    }
}

#[test]
fn carbon_c_relay_has_a_note_for_each_difference() {
    let text = r"include clusters;
match ^copy\. send to one;
match ^both\. send to one two stop;
match ^web\. send to one stop;
rewrite ^old\. into web.;
match ^a.b send to blackhole;
aggregate ^x every 10 seconds expire after 35 seconds compute sum write to y;
match * validate ^[0-9]\ 1 else drop send to ring;
rewrite ^late\. into l.;
match * send to two;
listen type linemode 2103 proto tcp 2103 proto udp 2203 proto tcp /run/relay.sock proto unix;";
    let clusters = "cluster one forward a; cluster two forward b:2103; # two\ncluster ring fnv1a_ch replication 2 c:1=x d:1 = y;";
    let links = "- name: one match: [both.**] to: graphite://a:2003 - name: one-2 match: [web.**] to: graphite://a:2003 - name: ring \
                 graphite: { ring: [c:1:x, d:1:y], hash: fnv1a_ch, replicas: 2, relay: carbon-c-relay } - name: two to: graphite://b:2103";
    check(
        &[("f", text), ("clusters", clusters)],
        &[links, "graphite: 0.0.0.0:2103 unix: /run/relay.sock"],
        &[2, 3, 5, 6, 7, 8, 9, 11],
    );
}

#[test]
fn carbon_gets_the_line_ports_of_its_caches() {
    let settings = "[cache:b]\nLINE_RECEIVER_PORT = 2500\nPICKLE_RECEIVER_PORT = 2104\n[relay]\nLINE_RECEIVER_PORT = 2013\n\
        PICKLE_RECEIVER_PORT = 2014\nRELAY_METHOD = consistent-hashing\nREPLICATION_FACTOR = 2\nDESTINATIONS = h:2004:a,\n  h:2104:b\n\
        DYNAMIC_ROUTER = True\nUSE_WHITELIST = True";
    check(
        &[("carbon.conf", settings), ("blacklist.conf", "# no\n^a\\.b"), ("whitelist.conf", "^a\\.")],
        &[
            "graphite: 0.0.0.0:2013 pickle: 0.0.0.0:2014",
            "- { drop: [a.b**] } - { keep: [a.**] } - { drop: ** }",
            "ring: [h:2003:a, h:2500:b], hash: carbon_ch, replicas: 1, diverse_replicas: true",
        ],
        &[11],
    );
}

#[test]
fn carbon_relay_ng_drops_then_renames_then_routes() {
    let text = r#"listen_addr = "127.0.0.1:2003"
blocklist = ['prefix tmp.', 'notPrefix a']
[init]
cmds = ['addBlock sub secret', 'addRoute consistentHashing-v2 ring prefix=web.  a:2003:x  b:2004 pickle=true']
[[route]]
key = 'envs'
Type = 'sendFirstMatch'
destinations = ['p:2003 prefix=prod.db.', 's:2003 prefix=prod. spool=true']
[[route]]
type = 'grafanaNet'
apiKey = 'hush'
[[rewriter]]
old = '/^servers\.([^.]+)/'
new = 'web.${1}'
max = -1"#;
    let rules = "- { drop: [**secret**] } - { drop: [tmp.**] } - { rename: servers.*, to: web.$1 } - { rename: servers.*.**, to: web.$1.$2 } \
                 - { keep: [web.**] } - { keep: [prod.db.**] } - { keep: [prod.**] } - { drop: ** }";
    let links = "match: [web.**] graphite: { ring: [a:2003:x, b:2003], relay: carbon-relay-ng-v2 } - name: envs-p-2003 match: [prod.db.**] \
                 to: graphite://p:2003 - name: envs-s-2003 to: graphite://s:2003";
    check(&[("f", text)], &[rules, links], &[2, 9]);
}

#[test]
fn carbon_reads_its_default_instance_and_its_own_file_of_rules() {
    let rules = |host| format!("[default]\ndefault = true\ndestinations = {host}:2004");
    for settings in [
        "[relay]\nRELAY_RULES = own.conf\nLINE_RECEIVER_PORT = 2013",
        "[relay]\nRELAY_RULES = own.conf\nLINE_RECEIVER_PORT = 1\n[relay:a]\nLINE_RECEIVER_PORT = 2013",
        "[relay:b]\nRELAY_RULES = own.conf\nLINE_RECEIVER_PORT = 2013",
    ] {
        check(
            &[("carbon.conf", settings), ("relay-rules.conf", &rules("old")), ("own.conf", &rules("own"))],
            &["graphite: 0.0.0.0:2013", "graphite://own:2003"],
            &[],
        );
    }
}

#[test]
fn ports_that_cannot_work_are_not_translated() {
    let settings = "[cache]\nENABLE_UDP_LISTENER = True\nUDP_RECEIVER_PORT = 2003\n[relay]\nRELAY_METHOD = consistent-hashing\n\
        DESTINATIONS = h:2104:a, h:2105:b";
    check(&[("carbon.conf", settings)], &[], &[3, 6]);
}

/// The files in Graphite follow what a relay does, and not what its expression means.
#[test]
fn the_slips_of_a_relay_get_a_note() {
    let ng = r"blocklist = ['regex ^test\.|^tmp\.',
'regex ^hosts?\.',
'regex ^web\.(a|b)', 'prefix a-b.c']
[[rewriter]]
old = '/^servers\.([^.]+)\./'
new = 'hosts.${1}_prod.'
[[route]]
type = 'sendAllMatch'
destinations = ['p:2003']";
    check(&[("f", &format!("listen_addr = ':2003'\n{ng}"))], &["over IPv6"], &[2, 3, 5]);
    let c_relay = r"cluster c forward g; rewrite ^db[12]\. into x.; match * send to c;";
    check(&[("f", c_relay)], &["before version 3.9"], &[]);
}

#[test]
fn a_cache_on_the_same_host_keeps_its_port() {
    let text = "cluster near forward 127.0.0.1; match * send to near;";
    check(&[("f", text)], &["graphite: 0.0.0.0:2013", "to: graphite://127.0.0.1:2003"], &[]);
}

#[test]
fn a_wrong_file_has_its_place() {
    for (text, fault) in [
        ("mesh: m", "f configures no relay"),
        ("cluster a forward b;\nmatch * send to a", "f:2: the statement lacks its `;`"),
        ("match * send to a;", "f:1: no earlier cluster is called `a`"),
        ("include f;", "f:1: the files include each other without end"),
        ("listen_addr = ':1'\nx = [", "f:2: this is no TOML"),
        ("[relay]\n", "f:1: the relay routes by rules"),
        ("[a]\npattern = a\ndestinations = b:1", "f:1: no rule has `default = true`"),
    ] {
        let found = converted(&[("f", text)]).unwrap_err();
        assert!(found.starts_with(fault), "{found}");
    }
}
