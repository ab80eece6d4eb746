//! Parses YAML into a tree with line numbers, without interpreting any keys. Only this module imports `serde_yaml`.
//!
//! `serde_yaml` returns strings as slices of the input, so the line number can be derived from a slice's address. It
//! does not expose the source text of numbers, so a second pass reads each number as a string. That pass also applies
//! merge keys.
//!
//! Maps are stored as lists of entries, so a duplicate key does not abort parsing and is reported with all other
//! errors. The node count and total string length are limited, because aliases can expand a small file exponentially
//! ("billion laughs").

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::fmt;

use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

use crate::fault::Fault;
use crate::names::plain;

/// Maximum number of nodes, with all aliases expanded. An agent with TLS and a user at its hub takes about 30.
const NODES_MAX: usize = 500_000;
/// Maximum total length of all keys and strings, in bytes, with all aliases expanded.
const TEXT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum key length, in bytes.
const KEY_BYTES_MAX: usize = 256;
const FEWER_ALIASES: &str = "use fewer aliases (`*name`) of this value";

/// The content of the file.
#[derive(Debug)]
pub(crate) struct Document {
    pub(crate) root: Placed,
    /// An error for each value that YAML would silently change, such as `1.10`, which becomes the number 1.1.
    pub(crate) misread: Vec<Fault>,
}

/// A value and its 1-based line number: the line of its key or, for a list item, of its first string. Empty items and
/// alias contents use the line of the enclosing value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Placed {
    pub(crate) line: Option<usize>,
    pub(crate) node: Node,
}

/// One value of the file.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Node {
    /// An empty value, `~` or `null`.
    Null,
    /// `true` or `false`.
    Flag(bool),
    /// A number in its shortest decimal form.
    Number(String),
    /// Any other scalar.
    Text(String),
    /// A sequence.
    List(Vec<Placed>),
    /// A mapping in file order, including duplicate keys.
    Map(Vec<(String, Placed)>),
}

/// Maximum number of open brackets, including those in comments and quotes. `serde_yaml` has a stricter limit, but
/// takes quadratic time in the depth before enforcing it.
const OPEN_BRACKETS_MAX: usize = 1_000;

/// The path of an entry of the map at `path`, such as `agents.us-east`.
pub(crate) fn entry_path(path: &str, key: &str) -> String {
    let separator = if path.is_empty() { "" } else { "." };
    format!("{path}{separator}{}", plain(key))
}

/// The path of an item of the list at `path`, such as `forward[0]`.
pub(crate) fn item_path(path: &str, index: usize) -> String {
    format!("{path}[{index}]")
}

/// Whether a path starts with an extension key such as `x-defaults`, which holds YAML anchors.
pub(crate) fn is_extension(path: &str) -> bool {
    path.starts_with("x-")
}

/// Parses `text`, which must contain a single document.
pub(crate) fn read(text: &str) -> Result<Document, Fault> {
    bound_brackets(text)?;
    let reader = Reader::new(text);
    let convert_error = |cause| reader.fault(&cause);

    // The first pass builds the tree.
    let mut documents = serde_yaml::Deserializer::from_str(text);
    let mut root = match documents.next() {
        Some(document) => {
            let first_pass = Next { reader: &reader, around: None, is_key: false };
            first_pass.deserialize(document).map_err(convert_error)?
        }
        None => Placed { line: None, node: Node::Null },
    };
    if documents.next().is_some() {
        return Err(Fault::of_file(
            "contains more than one YAML document",
            "give each mesh its own file, and remove the `---` after the first key",
        ));
    }

    // The second pass compares numbers with their source text, and applies merge keys.
    let second_pass = Again { reader: &reader, value: &mut root, path: String::new() };
    second_pass.deserialize(serde_yaml::Deserializer::from_str(text)).map_err(convert_error)?;

    let coerced_values = reader.misread.into_inner().into_values();
    let coercion_errors = coerced_values.filter(|value| value.is_used).map(|value| value.fault).collect();
    Ok(Document { root, misread: coercion_errors })
}

fn bound_brackets(text: &str) -> Result<(), Fault> {
    let mut depth = 0_usize;
    for (index, line) in text.lines().enumerate() {
        for bracket in line.matches(['[', '{', ']', '}']) {
            depth = if "[{".contains(bracket) { depth + 1 } else { depth.saturating_sub(1) };
        }

        if depth > OPEN_BRACKETS_MAX {
            let message = format!("{depth} brackets are unclosed");
            let error = Fault::of_file(message, "close them; a topology needs only a few levels of nesting");
            return Err(Fault { line: Some(index + 1), ..error });
        }
    }
    Ok(())
}

/// The input and the remaining parsing budget. If this module aborts parsing, it stores the remedy in `fix`.
struct Reader<'t> {
    text: &'t str,
    line_ends: Vec<usize>,
    nodes_left: Cell<usize>,
    text_bytes_left: Cell<usize>,
    fix: Cell<Option<&'static str>>,
    /// Keyed by byte offset, because aliases repeat a value.
    misread: RefCell<BTreeMap<usize, Misread>>,
}

impl Reader<'_> {
    fn new(text: &str) -> Reader<'_> {
        Reader {
            text,
            line_ends: text.match_indices('\n').map(|(offset, _)| offset).collect(),
            nodes_left: Cell::new(NODES_MAX),
            text_bytes_left: Cell::new(TEXT_BYTES_MAX),
            fix: Cell::new(None),
            misread: RefCell::default(),
        }
    }

    /// The byte offset of a slice within the input.
    fn place(&self, slice: &str) -> usize {
        slice.as_ptr().addr() - self.text.as_ptr().addr()
    }

    /// The line number of a slice of the input.
    fn line(&self, slice: &str, enclosing_line: Option<usize>) -> Option<usize> {
        let offset = self.place(slice);
        let line = 1 + self.line_ends.partition_point(|end| *end < offset);

        match enclosing_line {
            // An alias yields the text of its anchor, which is earlier in the file.
            Some(enclosing_line) if enclosing_line > line => Some(enclosing_line),
            _ => Some(line),
        }
    }

    /// Whether a tag such as `!!bool` precedes this slice, which shows that the type is intentional.
    fn has_tag(&self, slice: &str) -> bool {
        let mut preceding_words = self.text[..self.place(slice)].split_ascii_whitespace();
        preceding_words.next_back().is_some_and(|word| word.starts_with('!') && word != "!unsafe")
    }

    /// Applies the merge key `<<`. The map's own keys win over merged ones, and earlier merged maps win over
    /// later ones.
    fn merge<E: Error>(&self, map: &mut Vec<(String, Placed)>) -> Result<(), E> {
        let merges: Vec<_> = map.extract_if(.., |(key, _)| key == "<<").collect();
        if merges.is_empty() {
            return Ok(());
        }

        let mut seen_keys: HashSet<String> = map.iter().map(|(key, _)| key.clone()).collect();
        for (_, merge_value) in merges {
            let sources = match merge_value.node {
                Node::List(list) => list,
                _ => vec![merge_value],
            };

            for source in sources {
                let Node::Map(entries) = source.node else {
                    return Err(
                        self.refuse("`<<` without a map", "write `<<: *name` or `<<: [*name, *other]`")
                    );
                };
                for (key, value) in entries {
                    if seen_keys.insert(key.clone()) {
                        map.push((key, value));
                    }
                }
            }
        }
        Ok(())
    }

    fn refuse<E: Error>(&self, message: &str, fix: &'static str) -> E {
        self.fix.set(Some(fix));
        E::custom(message)
    }

    /// Subtracts `amount` from `budget`, or fails with `message` if the budget is too small.
    fn spend<E: Error>(&self, budget: &Cell<usize>, amount: usize, message: &str) -> Result<(), E> {
        let Some(remainder) = budget.get().checked_sub(amount) else {
            return Err(self.refuse(message, FEWER_ALIASES));
        };
        budget.set(remainder);
        Ok(())
    }

    fn fault(&self, cause: &serde_yaml::Error) -> Fault {
        let line = cause.location().map(|location| location.line());
        let fix = match self.fix.get() {
            Some(fix) => fix,
            // `serde_yaml` has its own alias limit.
            None if cause.to_string().starts_with("repetition limit") => FEWER_ALIASES,
            None => syntax_fix(line, self.text),
        };

        Fault { line, ..Fault::of_file(format!("cannot be read as YAML: {cause}"), fix) }
    }
}

fn syntax_fix(line_number: Option<usize>, text: &str) -> &'static str {
    let line = line_number.and_then(|number| text.lines().nth(number.saturating_sub(1))).unwrap_or_default();
    let mut indentation = line.chars().take_while(|char| char.is_whitespace());
    let mut double_quoted_strings = line.split('"').skip(1).step_by(2);

    if indentation.any(|char| char == '\t') {
        "indent with spaces instead of tabs"
    } else if line.contains("{{") || line.contains("{%") {
        "render the Jinja template first, and check its output"
    } else if double_quoted_strings.any(|string| string.contains('\\')) {
        "use single quotes around a string that contains backslashes"
    } else {
        "check indentation and brackets there, and quote strings that start with one of [ { * & ! % @ `"
    }
}

/// The first pass: reads the next value into a tree.
#[derive(Clone, Copy)]
struct Next<'r> {
    reader: &'r Reader<'r>,
    /// The line of the enclosing value.
    around: Option<usize>,
    /// Keys are parsed as strings, even `1`, `NO` or `true`.
    is_key: bool,
}

impl Next<'_> {
    fn placed<E: Error>(self, node: Node) -> Result<Placed, E> {
        Ok(Placed { line: self.around, node })
    }
}

impl<'de> DeserializeSeed<'de> for Next<'_> {
    type Value = Placed;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Placed, D::Error> {
        if self.is_key {
            return deserializer.deserialize_str(self);
        }
        self.reader.spend(&self.reader.nodes_left, 1, "too many values")?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Next<'_> {
    type Value = Placed;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_key { "a key that is plain text" } else { "a value" })
    }

    fn visit_unit<E: Error>(self) -> Result<Placed, E> {
        self.placed(Node::Null)
    }

    /// An empty document.
    fn visit_none<E: Error>(self) -> Result<Placed, E> {
        self.placed(Node::Null)
    }

    fn visit_bool<E: Error>(self, flag: bool) -> Result<Placed, E> {
        self.placed(Node::Flag(flag))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Placed, E> {
        self.placed(Node::Number(number.to_string()))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Placed, E> {
        self.placed(Node::Number(number.to_string()))
    }

    fn visit_i128<E: Error>(self, number: i128) -> Result<Placed, E> {
        self.placed(Node::Number(number.to_string()))
    }

    fn visit_u128<E: Error>(self, number: u128) -> Result<Placed, E> {
        self.placed(Node::Number(number.to_string()))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Placed, E> {
        // This format distinguishes 1.0 from 1, unlike `f64::to_string`.
        self.placed(Node::Number(serde_yaml::Number::from(number).to_string()))
    }

    /// A string that cannot be borrowed from the input, for example because it contains escapes.
    fn visit_str<E: Error>(self, text: &str) -> Result<Placed, E> {
        if self.is_key && text.len() > KEY_BYTES_MAX {
            return Err(self.reader.refuse("a key of more than 256 bytes", "check for a missing `: `"));
        }

        self.reader.spend(&self.reader.text_bytes_left, text.len(), "too much text")?;
        self.placed(Node::Text(text.to_owned()))
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<Placed, E> {
        Next { around: self.reader.line(text, self.around), ..self }.visit_str(text)
    }

    /// A value with a tag. Ansible's `!unsafe` only disables templating.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Placed, A::Error> {
        let (tag, value) = tagged.variant::<String>()?;
        let fix = match &*tag {
            "unsafe" => return value.newtype_variant_seed(self),
            "vault" => "let Ansible decrypt the value, and put secrets in a `passcode_file`",
            _ => "remove the tag, or quote a string that starts with `!`",
        };
        Err(self.reader.refuse(&format!("unsupported tag `!{}`", plain(&tag)), fix))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Placed, A::Error> {
        let mut list: Vec<Placed> = Vec::new();
        while let Some(item) = items.next_element_seed(self)? {
            list.push(item);
        }

        let line = list.first().map_or(self.around, |first| first.line);
        Ok(Placed { line, node: Node::List(list) })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Placed, A::Error> {
        let mut map: Vec<(String, Placed)> = Vec::new();
        let next_key = Next { is_key: true, ..self };
        while let Some(Placed { line, node: Node::Text(key) }) = entries.next_key_seed(next_key)? {
            let value = entries.next_value_seed(Next { around: line, ..self })?;
            map.push((key, Placed { line, ..value }));
        }

        let line = map.first().map_or(self.around, |(_, first)| first.line);
        Ok(Placed { line, node: Node::Map(map) })
    }
}

/// A value that YAML would silently change.
struct Misread {
    fault: Fault,
    /// Whether it occurs outside the `x-` keys. Values under those keys only matter if an alias uses them.
    is_used: bool,
}

/// The second pass: compares each number with its source text, and applies merge keys.
struct Again<'r> {
    reader: &'r Reader<'r>,
    value: &'r mut Placed,
    path: String,
}

impl<'de> DeserializeSeed<'de> for Again<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.value.node {
            Node::Null | Node::Text(_) => IgnoredAny::deserialize(deserializer).map(drop),
            Node::Flag(_) | Node::Number(_) => deserializer.deserialize_str(self),
            Node::List(_) => deserializer.deserialize_seq(self),
            Node::Map(_) => deserializer.deserialize_map(self),
        }
    }
}

impl<'de> Visitor<'de> for Again<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the same value as before")
    }

    /// A tagged number in a form that a plain scalar cannot have.
    fn visit_str<E: Error>(self, _source_text: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_borrowed_str<E: Error>(self, source_text: &'de str) -> Result<(), E> {
        self.value.line = self.reader.line(source_text, self.value.line);

        let Node::Number(number) = &self.value.node else { return Ok(()) };
        if source_text == number || self.reader.has_tag(source_text) {
            return Ok(());
        }

        let is_used = !is_extension(&self.path);
        let error = Fault {
            path: self.path,
            line: self.value.line,
            message: format!("`{}` would be read as {number}", plain(source_text)),
            fix: format!("write {number} for a number, or quote it for a string"),
        };

        // Each alias visits the value again. Keep only the first error.
        let offset = self.reader.place(source_text);
        let mut coerced_values = self.reader.misread.borrow_mut();
        let coerced_value = coerced_values.entry(offset).or_insert(Misread { fault: error, is_used });
        coerced_value.is_used |= is_used;
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let Node::List(list) = &mut self.value.node else { return Ok(()) };
        for (index, value) in list.iter_mut().enumerate() {
            let path = item_path(&self.path, index);
            items.next_element_seed(Again { reader: self.reader, value, path })?;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let Node::Map(map) = &mut self.value.node else { return Ok(()) };
        for (key, value) in map.iter_mut() {
            let path = entry_path(&self.path, key);
            entries.next_key::<IgnoredAny>()?;
            entries.next_value_seed(Again { reader: self.reader, value, path })?;
        }

        self.reader.merge(map)
    }
}

/// Reads YAML into a tree that a test can change.
#[cfg(test)]
pub(crate) fn to_json(text: &str) -> serde_json::Value {
    serde_yaml::from_str(text).unwrap()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> Node {
        Node::Text(text.to_owned())
    }

    fn check(yaml: &str, expected: Node) {
        assert_eq!(read(yaml).unwrap().root.node, expected, "{yaml}");
    }

    #[test]
    fn scalars_are_those_of_yaml_1_2() {
        check("~", Node::Null);
        check("true", Node::Flag(true));
        check("yes", text("yes"));
        check("NO", text("NO"));
        check("12", Node::Number("12".to_owned()));
        check("-1.5", Node::Number("-1.5".to_owned()));
        check("'12'", text("12"));
        check("127.0.0.1:2003", text("127.0.0.1:2003"));
        check("2001:20", text("2001:20"));
    }

    #[test]
    fn a_scalar_is_misread_if_its_text_changes() {
        let check = |scalar, expected: Option<&str>| {
            let fixes: Vec<_> = read(scalar).unwrap().misread.into_iter().map(|error| error.fix).collect();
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
        let number = |number: &str| Node::Number(number.to_owned());
        let entry = |line, key: &str, node| (key.to_owned(), Placed { line: Some(line), node });
        let entries = vec![
            entry(1, "a", number("1")),
            entry(2, "01", number("2")),
            entry(3, "a", number("3")),
            entry(4, "true", text("x")),
        ];

        check("a: 1\n01: 2\na: 3\ntrue: x\n", Node::Map(entries));
    }

    /// The line at the end of a path of keys and indices, such as `agents 0 to`.
    fn line(yaml: &str, path: &str) -> Option<usize> {
        let root = read(yaml).unwrap().root;
        let value = path.split_whitespace().fold(&root, |value, step| match &value.node {
            Node::Map(map) => &map.iter().rfind(|(key, _)| key == step).unwrap().1,
            Node::List(list) => &list[step.parse::<usize>().unwrap()],
            node => panic!("{node:?} has no {step}"),
        });
        value.line
    }

    #[test]
    fn each_value_has_a_line() {
        let text = "# a comment\nmesh: m\nagents:\n  us: &us\n    forward:\n      - { to: eu }\n      -\n        to:\n          \
                    eu\n      - 7\n      - {}\n  eu: *us\n  it:\n    <<: *us\n    'host': h\nmesh: twice\n";
        let check = |path, expected| assert_eq!(line(text, path), Some(expected), "{path}");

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
        assert_eq!(line("# nothing yet", ""), None);
    }
}
