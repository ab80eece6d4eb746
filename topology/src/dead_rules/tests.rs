use proptest::prelude::*;

use super::*;
use crate::Topology;
use crate::model::apply_rules_uncompiled;

/// Checks for one warning that contains `expected`, or for none if `expected` is empty.
#[track_caller]
fn check(settings: &str, expected: &str) {
    let text = format!(
        "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nqueues: [/queue/graphite, /queue/b]\nagents: {{ a: {{ {settings} }} }}"
    );

    let warnings = dead_rule_warnings(&Topology::parse(&text).unwrap());

    if expected.is_empty() {
        assert_eq!(warnings, [], "{settings}");
    } else {
        assert_eq!(warnings.len(), 1, "{settings}: {warnings:?}");
        assert!(warnings[0].to_string().contains(expected), "{settings}: {warnings:?}");
    }
}

#[test]
fn a_dead_rule_is_reported_with_its_cause() {
    for (rules, expected) in [
        ("{ drop: a.** }, { keep: a.b.* }", "agents.a.rules: `a.b.*` never matches because `drop a.**`"),
        (r"{ keep: a.** }, { drop: 'regex+tags ^a\.\w+;b=' }", "`keep a.**`"),
        ("{ drop: regex (?i)debug }, { sort_tags: '**' }, { keep: '**.debug' }", "`drop regex"),
        ("{ drop: regex .* }, { keep: a }", "`drop regex .*`"),
        ("{ rename: old.**, to: new.$1 }, { drop: old.a }", "match the new name"),
        ("{ drop: a.b.*, unless: a.** }", "`unless: a.**` excludes"),
        ("{ drop: 'regex ;dc=' }", "regex+tags"),
        ("{ drop: '**dc=eu**' }", "regex+tags"),
        ("{ drop: [a, b], unless: regex dc=eu }", "regex+tags"),
        ("{ drop: 'regex /^a/' }", "matches no name"),
        (r"{ drop: 'regex ^a\\.b' }", "backslash"),
        ("{ drop: node_.*_total }", "read as a glob"),
        ("{ clean: 'true' }", "\"**\""),
        ("{ clean: yes }", "\"**\""),
    ] {
        check(&format!("rules: [{rules}]"), expected);
    }
}

#[test]
fn aggregates_come_between_the_rules_and_the_links() {
    for (rules, pattern, expected) in [
        ("{ drop: a.** }", "a.*", "agents.a.aggregates: `a.*` never matches because `drop a.**`"),
        ("{ rename: a.**, to: b.$1 }", "a.*", "match the new name"),
        ("{ drop: b }", "a.*, unless: a.**", "`unless: a.**` excludes"),
        ("{ drop: b }", "'regex ;dc='", "regex+tags"),
        ("{ keep: a.b }, { drop: a.** }", "a.*", ""),
        ("{ drop: all.** }", "a.*", ""),
        ("{ drop: other.** }", "a.*", "`other.*` never matches"),
    ] {
        let aggregate = format!("{{ match: {pattern}, every: 1m, outputs: {{ sum: all.a }} }}");
        let links = "[{ to: eu, name: sums, match: [all.*, other.*] }, { to: eu }]";
        check(&format!("rules: [{rules}], aggregates: [{aggregate}], forward: {links}"), expected);
    }
}

#[test]
fn a_rule_that_can_match_is_not_reported() {
    for rules in [
        "{ keep: a.b }, { drop: a.* }, { drop: a.** }",
        "{ drop: a.**, unless: a.b }, { keep: a.b }",
        "{ drop: a.** }, { rename: b.*, to: a.$1 }, { drop: a.b }",
        "{ drop: a_b }, { clean: '**' }, { drop: a_b }",
        "{ drop: 'regex+tags ;a=' }, { tag: b, with: { a: c } }, { keep: 'regex+tags ;a=' }",
        "{ drop: 'regex+tags a$' }, { drop: 'regex a$' }",
        r"{ drop: ['regex a(;|$)', 'regex ^b[^;]*c', 'regex ^e[^\\.]', unit=B.**, df._.*, 'disk.(C)*'] }",
    ] {
        check(&format!("rules: [{rules}]"), "");
    }
}

#[test]
fn link_filters_are_checked() {
    for (rules, first, second, expected) in [
        ("", "match: a.**", "match: a.b", "forward.two.match: `a.b` never matches because the link `one`"),
        ("", "match: a.**", "match: a.b, copy: true", ""),
        ("", "match: a.**, copy: true", "match: a.b", ""),
        ("", "match: a.**, queue: /queue/b", "match: a.b", ""),
        ("", "", "match: node_.*", "read as a glob"),
        ("", "", "match: a.**, rules: [{ drop: b.* }]", "selects other names"),
        ("", "", "match: a.**, rules: [{ rename: a.*, to: b.$1 }, { drop: b.c }]", ""),
        ("{ drop: a.** }", "", "match: a.b", "`drop a.**`"),
        ("{ keep: a.** }, { drop: '**' }", "", "match: a.b", ""),
        ("{ drop: carbon.** }", "", "match: carbon.**", ""),
    ] {
        let links = format!(
            "{{ name: one, to: eu, {first} }}, {{ name: two, graphite: {{ ring: [x:1, y:1] }}, {second} }}"
        );
        check(&format!("rules: [{rules}], forward: [{{ name: rest, to: graphite://r }}, {links}]"), expected);
    }
}

#[test]
fn agents_that_share_rules_share_the_proofs() {
    let agent = crate::tests::parse_agent("rules: [{ drop: [regex ^a, regex ^ab, regex c] }]");
    let agents = vec![agent; 300];

    let mut analysis = DeadRuleAnalysis::default();
    for agent in &agents {
        analysis.check_agent(agent);
    }

    assert_eq!(analysis.pattern_cache.len(), 3);
    assert_eq!(analysis.proof_cache.len(), 1);
    assert_eq!(analysis.warnings.len(), 300);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(test_support::scaled_cases(256)))]

    #[test]
    fn a_reported_rule_applies_to_no_name(
        rules in prop::collection::vec(
            (r"drop|keep|clean|to: '[ab](\$0)?', rename", r"\*{0,2}[ab](\.?\*{1,2})?|regex(\+tags)? \^?[ab.;]{1,2}\$?"),
            2..6,
        ),
        names in prop::collection::vec("[ab.]{1,3}(;[ab])?", 100),
    ) {
        let yaml: String = rules.iter().map(|(action, pattern)| format!("{{ {action}: '{pattern}' }},")).collect();
        let rules = crate::tests::parse_agent(&format!("rules: [{yaml}]")).rules;
        let count_warnings = |end: usize| {
            let mut analysis = DeadRuleAnalysis::default();
            analysis.check_rules_and_collect_shadows("", &rules[..end]);
            analysis.warnings.len()
        };

        for dead_rule in (0..rules.len()).filter(|&index| count_warnings(index + 1) > count_warnings(index)) {
            for name in &names {
                let (_, matching_rules) = apply_rules_uncompiled(&rules, name.as_bytes());
                prop_assert!(!matching_rules.contains(&dead_rule));
            }
        }
    }
}
