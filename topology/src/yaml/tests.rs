//! Tests of YAML parsing.

use super::*;

fn text(text: &str) -> YamlNode {
    YamlNode::Text(text.to_owned())
}

fn check(yaml: &str, expected: YamlNode) {
    assert_eq!(parse_document(yaml).unwrap().root.node, expected, "{yaml}");
}

#[test]
fn scalars_are_those_of_yaml_1_2() {
    check("~", YamlNode::Null);
    check("true", YamlNode::Bool(true));
    check("yes", text("yes"));
    check("NO", text("NO"));
    check("12", YamlNode::Number("12".to_owned()));
    check("-1.5", YamlNode::Number("-1.5".to_owned()));
    check("'12'", text("12"));
    check("127.0.0.1:2003", text("127.0.0.1:2003"));
    check("2001:20", text("2001:20"));
}

#[test]
fn a_scalar_is_reported_if_yaml_changes_its_text() {
    let check = |scalar, expected: Option<&str>| {
        let fixes: Vec<_> = parse_document(scalar)
            .unwrap()
            .coercion_errors
            .into_values()
            .map(|error| error.fix)
            .collect();
        let expected =
            expected.map(|number| format!("write {number} for a number, or quote it for a string"));
        assert_eq!(fixes, expected.as_slice(), "{scalar}");
    };

    check("1.10", Some("1.1"));
    check("0x10", Some("16"));
    check("+5", Some("5"));
    check("1e3", Some("1000.0"));
    check("-.INF", Some("-.inf"));
    check("+99999999999999999999999", Some("99999999999999999999999"));
    check("True", None);
    check("!unsafe 1.10", Some("1.1"));

    for scalar in [
        "1",
        "-1.5",
        "1.0",
        "007",
        "1.2.3",
        "1_000",
        "true",
        "yes",
        "~",
        "Null",
        "-",
        "",
        "a b",
        "!!bool True",
        "!!int 0x2",
    ] {
        check(scalar, None);
    }
}

#[test]
fn repeated_keys_are_kept_and_keys_are_strings() {
    let number = |number: &str| YamlNode::Number(number.to_owned());
    let entry = |line, key: &str, node| (key.to_owned(), Some(line), node);
    let entries = vec![
        entry(1, "a", number("1")),
        entry(2, "01", number("2")),
        entry(3, "a", number("3")),
        entry(4, "true", text("x")),
    ];

    let YamlNode::Map(map) = parse_document("a: 1\n01: 2\na: 3\ntrue: x\n").unwrap().root.node else {
        panic!()
    };
    let actual: Vec<_> = map
        .into_iter()
        .map(|(key, value)| (key, value.line, value.node))
        .collect();
    assert_eq!(actual, entries);
}

/// The line at the end of a path of keys and indices, such as `agents 0 to`.
fn line_at_path(yaml: &str, path: &str) -> Option<usize> {
    let root = parse_document(yaml).unwrap().root;
    let value = path.split_whitespace().fold(&root, |value, step| match &value.node {
        YamlNode::Map(map) => &map.iter().rfind(|(key, _)| key == step).unwrap().1,
        YamlNode::List(list) => &list[step.parse::<usize>().unwrap()],
        node => panic!("{node:?} has no {step}"),
    });
    value.line
}

#[test]
fn each_value_has_a_line() {
    let text = "# a comment\nmesh: m\nagents:\n  us: &us\n    forward:\n      - { to: eu }\n      -\n        to:\n          \
                    eu\n      - 7\n      - {}\n  eu: *us\n  it:\n    <<: *us\n    'host': h\nmesh: twice\n";
    let check = |path, expected| assert_eq!(line_at_path(text, path), Some(expected), "{path}");

    check("", 2);
    check("agents", 3);
    check("agents us forward", 5);
    check("agents us forward 0 to", 6);
    check("agents us forward 1", 8);
    check("agents us forward 1 to", 8);
    check("agents us forward 2", 10);
    check("agents us forward 3", 5);
    check("agents eu forward 0", 12);
    check("agents it forward", 14);
    check("agents it host", 15);
    check("mesh", 16);
    assert_eq!(line_at_path("# nothing yet", ""), None);
}

#[test]
fn quoted_text_is_read_back_unchanged() {
    for text in
        ["a.b", "No", "null", "1e3", "", " a", "a: b", "it's \\d+", "\\\t", "\"\u{85}\u{feff}\"", "温度"]
    {
        let value: serde_yaml::Value = serde_yaml::from_str(&crate::text::quote_yaml(text)).unwrap();
        assert_eq!(value.as_str(), Some(text));
    }
}
