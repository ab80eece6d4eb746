use proptest::prelude::*;
use topology::Topology;

use crate::tests::{assert_conversion, convert_files};

/// Completes carbon-c-relay statements, in which `=>` abbreviates the settings of a sum.
fn c_relay(statements: &str) -> String {
    let statements =
        statements.replace("=>", "every 10 seconds expire after 25 seconds compute sum write to");
    format!("cluster x forward x; cluster y forward y; {statements}")
}

fn ng(commands: &str) -> String {
    format!("listen_addr = ':1'\ninit = ['addRoute sendAllMatch r  x:2003', {commands}]")
}

/// Checks that both the relay and its topology give each name the expected destinations.
fn assert_outcomes(files: &[(&str, &str)], outcomes: &[(&str, &str)]) {
    assert_conversion(files, &[], &[]);
    let conversion = convert_files(files).unwrap();
    let text = conversion.topology_yaml.as_ref().unwrap();
    let mesh = Topology::parse(text).unwrap();
    let other_mesh =
        Topology::parse("mesh: m\nagents:\n  a: { forward: { name: o, to: 'graphite://o' } }").unwrap();

    for (name, expected) in outcomes {
        let differences = conversion.compare_with_mesh(&mesh, name).unwrap().differences;
        assert!(differences.is_empty(), "{differences:?}\n{text}");

        // Every name differs in the other mesh, so the report lists the relay's destinations.
        let line = conversion
            .compare_with_mesh(&other_mesh, name)
            .unwrap()
            .differences
            .remove(0);
        let line = line
            .replace(":2003", "")
            .replace(" (sum at the end of 10s)", " (sum)")
            .replace(" at the start of 10s", "");
        assert_eq!(line, format!("{name}\trelay: {expected}\ta: o"));
    }
}

#[test]
fn simple_aggregates_need_no_extra_links() {
    for send_clause in ["", "send to x"] {
        assert_conversion(
            &[(
                "f",
                &c_relay(&format!(
                    r"aggregate ^web\.[^.]+\.(.+) => all.\1 {send_clause}; match * send to x;"
                )),
            )],
            &["every: 10s wait: 25s timestamp: end outputs: { sum: all.${1} } forward:"],
            &[],
        );
    }
}

#[test]
fn carbon_c_relay_keeps_unmatched_text_and_cleans_results() {
    assert_outcomes(
        &[(
            "f",
            &c_relay(
                r"aggregate h([0-9]*)\.cpu => all.\1.t%; aggregate ^db => dbs.n send to y; match * send to x;",
            ),
        )],
        &[
            ("eu.h1.cpu.idle", "x, x as eu.all.1.t_.idle (sum)"),
            ("h.cpu", "x, x as all.t_ (sum)"),
            ("h1.cpu;a=b", "x"),
            ("db.a", "x, y as dbs.n (sum)"),
        ],
    );
}

#[test]
fn stops_apply_in_the_order_of_the_statements() {
    let statements = r"match ^web\.test send to y stop; match ^db\.a send to y;
        aggregate ^(web)\..* => sum.\1 send to y stop;
        rewrite ^old\.(.*) into app.\1;
        aggregate ^(db|app)\..* => sum.\1 stop;
        rewrite ^sum into total; match * send to x;";
    assert_outcomes(
        &[("f", &c_relay(statements))],
        &[
            ("web.test", "y"),
            ("web.a", "y as sum.web (sum)"),
            ("web.a;dc=eu", "dropped"),
            ("sum.web", "x as total.web"),
            ("db.a", "y, x as total.db (sum)"),
            ("old.a", "x as total.app (sum)"),
        ],
    );
}

#[test]
fn outputs_with_the_same_name_have_a_note() {
    for (statements, note) in [
        ("aggregate ^a$ => c;\naggregate ^b$ => c;", "the agent combines them"),
        ("aggregate ^a ^ab => c;", "matches both twice"),
    ] {
        assert_conversion(&[("f", &c_relay(&format!("{statements} match * send to x;")))], &[note], &[]);
    }

    let rules = ("aggregation-rules.conf", "c (10) = sum a\nc (10) = max b");
    assert_conversion(&[("f", "[aggregator]\nDESTINATIONS = x:2004"), rules], &["the agent writes two"], &[]);
}

#[test]
fn a_prefix_never_splits_a_result() {
    // Only the first expression can capture an empty segment, which needs cleaning.
    let text = c_relay(r"aggregate ^a(.*) ^b\.(.+) => all.\1; match * send to x;");
    let yaml = convert_files(&[("f", &text)]).unwrap().topology_yaml.unwrap();
    assert_eq!(yaml.matches("_results1.all.${1}").count(), 2, "{yaml}");
}

#[test]
fn what_an_agent_cannot_do_is_not_translated() {
    for (statements, note) in [
        ("aggregate ^a => b compute median write to c;", "no `median` function"),
        ("aggregate ^a => b compute max write to b;", "would overwrite"),
        (r"aggregate ^a\.([^.]+) => b.\1; aggregate ^b\.cpu => c;", "never aggregates a result"),
        (r"aggregate ^a\.[^.]+\.(.+) => a.all.\1;", "never aggregates a result"),
        ("match * send to y; rewrite ^a into b; aggregate ^b => c;", "without the rewrite"),
        ("match ^b send to y stop; rewrite ^a into b; aggregate ^b => c;", "without the rewrite"),
        ("listen type linemode 1 proto tcp 2 proto tcp; aggregate ^a => b;", "partial results"),
    ] {
        assert_conversion(&[("f", &c_relay(&format!("{statements} match * send to x;")))], &[note], &[1]);
    }

    for (commands, note) in [
        ("'addAgg derive a b 10 20'", "no `derive` function"),
        ("'addAgg sum regex=a sub=c b 10 20'", "both `regex` and `sub`"),
        ("'addAgg sum a notSub=c b 10 20 dropRaw=true', 'addAgg sum a d 10 20'", "negated condition"),
        ("'addAgg sum a b 10 20', 'modRoute r regex=b$'", "end of the timestamp"),
    ] {
        assert_conversion(&[("f", &ng(commands))], &[note], &[2]);
    }
}

#[test]
fn carbon_relay_ng_only_routes_its_results() {
    let commands = r"'addBlock prefix all', 'addRewriter old web -1', 'addAgg delta regex=^web\.(\w+) sub=eb all.old.$1 10 25 dropRaw=true'";
    let table = "[[aggregation]]\nfunction = 'last'\nregex = 'cpu'\nprefix = 'w'\nnotSub = 'test'\nformat = '${HOST}.n'\ninterval = 10\nwait = 4";
    let text = format!("{}\n{table}", ng(commands));
    let files = [("f", text.as_str()), ("/proc/sys/kernel/hostname", "here")];

    assert_conversion(&files, &["wait: 15s", "wait: 4s", "the first 4 of each 10 seconds"], &[]);
    assert_outcomes(
        &files,
        &[
            ("old.cpu.x", "x as all.old.cpu (range)"),
            ("www.cpu", "x, x as here.n (last)"),
            ("www.test.cpu", "x"),
            ("db.cpu", "x"),
        ],
    );
}

#[test]
fn carbon_aggregator_rewrites_only_its_inputs() {
    let settings = "[aggregator]\nDESTINATIONS = x:2004";
    let rules = ("aggregation-rules.conf", "# sums\nall.<m> (10) = sum web.*.<<m>>\nn (10) = count web.a*.*");
    let rewrites = ("rewrite-rules.conf", "[pre]\n^old(\\.) = web\\1\n[post]\n_sum$ =");

    assert_outcomes(
        &[("f", settings), rules, rewrites],
        &[("old.b.c.d_sum", "x as web.b.c.d, x as all.c.d_sum (sum)"), ("db", "x")],
    );
    assert_outcomes(
        &[("f", &format!("{settings}\nFORWARD_ALL = False")), rules, rewrites],
        &[("web.a.c", "x as n (count), x as all.c (sum)"), ("all.c", "dropped")],
    );
    assert_outcomes(
        &[("f", settings), ("aggregation-rules.conf", "<m> (10) = max <<m>>")],
        &[("a.b", "x as a.b (max)")],
    );
}

#[test]
fn verify_finds_an_edited_aggregate() {
    let conversion = convert_files(&[("f", &c_relay("aggregate ^a$ => total; match * send to x;"))]).unwrap();
    for (old, new) in
        [("sum:", "max:"), ("total", "other"), ("10s", "20s"), ("timestamp: end", "timestamp: start")]
    {
        let mesh = Topology::parse(&conversion.topology_yaml.as_ref().unwrap().replace(old, new)).unwrap();
        assert_eq!(conversion.compare_with_mesh(&mesh, "a").unwrap().differences.len(), 1, "{new}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

    #[test]
    fn the_topology_equals_the_relay_or_has_a_note(
        statements in prop::collection::vec(
            r"match (\^?[abc]{1,2}|\*) send to ([xy]( stop)?|blackhole);|rewrite \^[abc] into [abc]{1,2};|aggregate \^?[ab]\([ab.]\)\$? => [ac]c(\\1)?( send to [xy])?( stop)?;",
            1..6,
        ),
        names in "([abc]{1,4}(;t=v)?\n){40}",
    ) {
        let conversion = convert_files(&[("f", &c_relay(&format!("{} match * send to x;", statements.join("\n"))))]).unwrap();
        let has_note = conversion.notes.iter().any(|note| note.is_untranslated || note.text.contains("--verify"));

        if !has_note && let Some(text) = &conversion.topology_yaml {
            let differences = conversion.compare_with_mesh(&Topology::parse(text).unwrap(), &names).unwrap().differences;
            prop_assert!(differences.is_empty(), "{differences:?}\n{text}");
        }
    }
}
