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

use crate::diagnostic::TopologyDiagnostic;
use crate::names::escape_for_message;

/// Maximum number of nodes, with all aliases expanded. An agent with TLS and a user at its hub takes about 30.
const MAX_NODES: usize = 500_000;
/// Maximum total length of all keys and strings, in bytes, with all aliases expanded.
const MAX_TEXT_BYTES: usize = 16 * 1024 * 1024;
/// Maximum key length, in bytes.
const MAX_KEY_BYTES: usize = 256;
const TOO_MANY_ALIASES_FIX: &str = "use fewer aliases (`*name`) of this value";

/// The content of the file.
#[derive(Debug)]
pub(crate) struct YamlDocument {
    pub(crate) root: LocatedYamlNode,
    /// An error for each value that YAML would silently change, such as `1.10`, which becomes the number 1.1. The key is
    /// the byte offset of the value.
    pub(crate) coercion_errors: BTreeMap<usize, TopologyDiagnostic>,
}

/// The place where a key or value is written. For the contents of an alias, it is inside the anchor.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct SourcePosition {
    pub(crate) offset: usize,
    pub(crate) line: usize,
}

/// A value and its 1-based line number: the line of its key or, for a list item, of its first string. Empty items and
/// alias contents use the line of the enclosing value.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct LocatedYamlNode {
    pub(crate) line: Option<usize>,
    /// The position of its key, if it is a map entry.
    pub(crate) key_source: Option<SourcePosition>,
    /// The position of its first key or scalar. Empty values and strings with escapes have none.
    pub(crate) value_source: Option<SourcePosition>,
    pub(crate) node: YamlNode,
}

impl LocatedYamlNode {
    fn new(line: Option<usize>, node: YamlNode) -> Self {
        Self { line, key_source: None, value_source: None, node }
    }

    /// The place to correct the value: the anchor if the value is an alias, and otherwise its key.
    pub(crate) fn source(&self) -> Option<SourcePosition> {
        match (self.key_source, self.value_source) {
            (Some(key), Some(value)) if value.offset < key.offset => Some(value),
            (Some(key), _) => Some(key),
            (None, value) => value,
        }
    }
}

/// One value of the file.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum YamlNode {
    /// An empty value, `~` or `null`.
    Null,
    /// `true` or `false`.
    Bool(bool),
    /// A number in its shortest decimal form.
    Number(String),
    /// Any other scalar.
    Text(String),
    /// A sequence.
    List(Vec<LocatedYamlNode>),
    /// A mapping in file order, including duplicate keys.
    Map(Vec<(String, LocatedYamlNode)>),
}

/// Maximum number of open brackets, including those in comments and quotes. `serde_yaml` has a stricter limit, but
/// takes quadratic time in the depth before enforcing it.
const MAX_OPEN_BRACKETS: usize = 1_000;

/// The path of an entry of the map at `path`, such as `agents.us-east`.
pub(crate) fn entry_path(path: &str, key: &str) -> String {
    let separator = if path.is_empty() { "" } else { "." };
    format!("{path}{separator}{}", escape_for_message(key))
}

/// The path of an item of the list at `path`, such as `forward[0]`.
pub(crate) fn item_path(path: &str, index: usize) -> String {
    format!("{path}[{index}]")
}

/// Whether a path starts with an extension key such as `x-defaults`, which holds YAML anchors.
pub(crate) fn is_extension_key_path(path: &str) -> bool {
    path.starts_with("x-")
}

/// Parses `text`, which must contain a single document.
pub(crate) fn parse_document(text: &str) -> Result<YamlDocument, TopologyDiagnostic> {
    check_bracket_depth(text)?;
    let context = YamlParseContext::new(text);
    let convert_error = |cause| context.diagnose_error(&cause);

    // The first pass builds the tree.
    let mut documents = serde_yaml::Deserializer::from_str(text);
    let mut root = match documents.next() {
        Some(document) => {
            let first_pass = YamlTreeBuilder { context: &context, enclosing_line: None, is_key: false };
            first_pass.deserialize(document).map_err(convert_error)?
        }
        None => LocatedYamlNode::new(None, YamlNode::Null),
    };
    if documents.next().is_some() {
        return Err(TopologyDiagnostic::for_file(
            "contains more than one YAML document",
            "give each mesh its own file, and remove the `---` after the first key",
        ));
    }

    // The second pass compares numbers with their source text, and applies merge keys.
    let second_pass = YamlCoercionAndMergePass { context: &context, value: &mut root, path: String::new() };
    second_pass
        .deserialize(serde_yaml::Deserializer::from_str(text))
        .map_err(convert_error)?;

    let coerced_values = context.coerced_values.into_inner().into_iter();
    let coercion_errors = coerced_values
        .filter(|(_, value)| value.is_used)
        .map(|(offset, value)| (offset, value.error))
        .collect();
    Ok(YamlDocument { root, coercion_errors })
}

fn check_bracket_depth(text: &str) -> Result<(), TopologyDiagnostic> {
    let mut depth = 0_usize;
    for (index, line) in text.lines().enumerate() {
        for bracket in line.matches(['[', '{', ']', '}']) {
            depth = if "[{".contains(bracket) {
                depth + 1
            } else {
                depth.saturating_sub(1)
            };
        }

        if depth > MAX_OPEN_BRACKETS {
            let message = format!("{depth} brackets are unclosed");
            let error = TopologyDiagnostic::for_file(
                message,
                "close them; a topology needs only a few levels of nesting",
            );
            return Err(TopologyDiagnostic { line: Some(index + 1), ..error });
        }
    }
    Ok(())
}

/// The input and the remaining parsing budget. If this module aborts parsing, it stores the remedy in `fix`.
struct YamlParseContext<'t> {
    text: &'t str,
    line_ends: Vec<usize>,
    node_budget: Cell<usize>,
    text_byte_budget: Cell<usize>,
    fix: Cell<Option<&'static str>>,
    /// Keyed by byte offset, because aliases repeat a value.
    coerced_values: RefCell<BTreeMap<usize, YamlCoercionDiagnostic>>,
}

impl YamlParseContext<'_> {
    fn new(text: &str) -> YamlParseContext<'_> {
        YamlParseContext {
            text,
            line_ends: text.match_indices('\n').map(|(offset, _)| offset).collect(),
            node_budget: Cell::new(MAX_NODES),
            text_byte_budget: Cell::new(MAX_TEXT_BYTES),
            fix: Cell::new(None),
            coerced_values: RefCell::default(),
        }
    }

    /// The byte offset of a slice within the input.
    fn offset_of(&self, slice: &str) -> usize {
        slice.as_ptr().addr() - self.text.as_ptr().addr()
    }

    fn position_of(&self, slice: &str) -> SourcePosition {
        let offset = self.offset_of(slice);
        let line = 1 + self.line_ends.partition_point(|end| *end < offset);
        SourcePosition { offset, line }
    }

    /// The line number of a slice of the input.
    fn line_number(&self, slice: &str, enclosing_line: Option<usize>) -> Option<usize> {
        let line = self.position_of(slice).line;

        match enclosing_line {
            // An alias yields the text of its anchor, which is earlier in the file.
            Some(enclosing_line) if enclosing_line > line => Some(enclosing_line),
            _ => Some(line),
        }
    }

    /// Whether a tag such as `!!bool` precedes this slice, which shows that the type is intentional.
    fn has_explicit_type_tag(&self, slice: &str) -> bool {
        let mut preceding_words = self.text[..self.offset_of(slice)].split_ascii_whitespace();
        preceding_words
            .next_back()
            .is_some_and(|word| word.starts_with('!') && word != "!unsafe")
    }

    /// Applies the merge key `<<`. The map's own keys win over merged ones, and earlier merged maps win over
    /// later ones.
    fn apply_merge_keys<E: Error>(&self, map: &mut Vec<(String, LocatedYamlNode)>) -> Result<(), E> {
        let merges: Vec<_> = map.extract_if(.., |(key, _)| key == "<<").collect();
        if merges.is_empty() {
            return Ok(());
        }

        let mut seen_keys: HashSet<String> = map.iter().map(|(key, _)| key.clone()).collect();
        for (_, merge_value) in merges {
            let sources = match merge_value.node {
                YamlNode::List(list) => list,
                _ => vec![merge_value],
            };

            for source in sources {
                let YamlNode::Map(entries) = source.node else {
                    return Err(self
                        .error_with_fix("`<<` without a map", "write `<<: *name` or `<<: [*name, *other]`"));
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

    fn error_with_fix<E: Error>(&self, message: &str, fix: &'static str) -> E {
        self.fix.set(Some(fix));
        E::custom(message)
    }

    /// Subtracts `amount` from `budget`, or fails with `message` if the budget is too small.
    fn consume_budget<E: Error>(&self, budget: &Cell<usize>, amount: usize, message: &str) -> Result<(), E> {
        let Some(remainder) = budget.get().checked_sub(amount) else {
            return Err(self.error_with_fix(message, TOO_MANY_ALIASES_FIX));
        };
        budget.set(remainder);
        Ok(())
    }

    fn diagnose_error(&self, cause: &serde_yaml::Error) -> TopologyDiagnostic {
        let line = cause.location().map(|location| location.line());
        let fix = match self.fix.get() {
            Some(fix) => fix,
            // `serde_yaml` has its own alias limit.
            None if cause.to_string().starts_with("repetition limit") => TOO_MANY_ALIASES_FIX,
            None => suggest_syntax_fix(line, self.text),
        };

        TopologyDiagnostic {
            line,
            ..TopologyDiagnostic::for_file(format!("cannot be read as YAML: {cause}"), fix)
        }
    }
}

fn suggest_syntax_fix(line_number: Option<usize>, text: &str) -> &'static str {
    let line = line_number
        .and_then(|number| text.lines().nth(number.saturating_sub(1)))
        .unwrap_or_default();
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
struct YamlTreeBuilder<'r> {
    context: &'r YamlParseContext<'r>,
    /// The line of the enclosing value.
    enclosing_line: Option<usize>,
    /// Keys are parsed as strings, even `1`, `NO` or `true`.
    is_key: bool,
}

impl YamlTreeBuilder<'_> {
    fn attach_line<E: Error>(self, node: YamlNode) -> Result<LocatedYamlNode, E> {
        Ok(LocatedYamlNode::new(self.enclosing_line, node))
    }
}

impl<'de> DeserializeSeed<'de> for YamlTreeBuilder<'_> {
    type Value = LocatedYamlNode;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<LocatedYamlNode, D::Error> {
        if self.is_key {
            return deserializer.deserialize_str(self);
        }
        self.context
            .consume_budget(&self.context.node_budget, 1, "too many values")?;
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for YamlTreeBuilder<'_> {
    type Value = LocatedYamlNode;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_key {
            "a key that is plain text"
        } else {
            "a value"
        })
    }

    fn visit_unit<E: Error>(self) -> Result<LocatedYamlNode, E> {
        self.attach_line(YamlNode::Null)
    }

    /// An empty document.
    fn visit_none<E: Error>(self) -> Result<LocatedYamlNode, E> {
        self.attach_line(YamlNode::Null)
    }

    fn visit_bool<E: Error>(self, flag: bool) -> Result<LocatedYamlNode, E> {
        self.attach_line(YamlNode::Bool(flag))
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<LocatedYamlNode, E> {
        self.attach_line(YamlNode::Number(number.to_string()))
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<LocatedYamlNode, E> {
        self.attach_line(YamlNode::Number(number.to_string()))
    }

    fn visit_i128<E: Error>(self, number: i128) -> Result<LocatedYamlNode, E> {
        self.attach_line(YamlNode::Number(number.to_string()))
    }

    fn visit_u128<E: Error>(self, number: u128) -> Result<LocatedYamlNode, E> {
        self.attach_line(YamlNode::Number(number.to_string()))
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<LocatedYamlNode, E> {
        // This format distinguishes 1.0 from 1, unlike `f64::to_string`.
        self.attach_line(YamlNode::Number(serde_yaml::Number::from(number).to_string()))
    }

    /// A string that cannot be borrowed from the input, for example because it contains escapes.
    fn visit_str<E: Error>(self, text: &str) -> Result<LocatedYamlNode, E> {
        if self.is_key && text.len() > MAX_KEY_BYTES {
            return Err(self
                .context
                .error_with_fix("a key of more than 256 bytes", "check for a missing `: `"));
        }

        self.context
            .consume_budget(&self.context.text_byte_budget, text.len(), "too much text")?;
        self.attach_line(YamlNode::Text(text.to_owned()))
    }

    fn visit_borrowed_str<E: Error>(self, text: &'de str) -> Result<LocatedYamlNode, E> {
        Ok(LocatedYamlNode {
            line: self.context.line_number(text, self.enclosing_line),
            value_source: Some(self.context.position_of(text)),
            ..self.visit_str::<E>(text)?
        })
    }

    /// A value with a tag. Ansible's `!unsafe` only disables templating.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<LocatedYamlNode, A::Error> {
        let (tag, value) = tagged.variant::<String>()?;
        let fix = match &*tag {
            "unsafe" => return value.newtype_variant_seed(self),
            "vault" => "let Ansible decrypt the value, and put secrets in a `passcode_file`",
            _ => "remove the tag, or quote a string that starts with `!`",
        };
        Err(self
            .context
            .error_with_fix(&format!("unsupported tag `!{}`", escape_for_message(&tag)), fix))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<LocatedYamlNode, A::Error> {
        let mut list: Vec<LocatedYamlNode> = Vec::new();
        while let Some(item) = items.next_element_seed(self)? {
            list.push(item);
        }

        let line = list.first().map_or(self.enclosing_line, |first| first.line);
        let value_source = list.first().and_then(|first| first.value_source);
        Ok(LocatedYamlNode {
            line,
            key_source: None,
            value_source,
            node: YamlNode::List(list),
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<LocatedYamlNode, A::Error> {
        let mut map: Vec<(String, LocatedYamlNode)> = Vec::new();
        let next_key = YamlTreeBuilder { is_key: true, ..self };
        while let Some(LocatedYamlNode {
            line, value_source: key_source, node: YamlNode::Text(key), ..
        }) = entries.next_key_seed(next_key)?
        {
            let value = entries.next_value_seed(YamlTreeBuilder { enclosing_line: line, ..self })?;
            map.push((key, LocatedYamlNode { line, key_source, ..value }));
        }

        let line = map.first().map_or(self.enclosing_line, |(_, first)| first.line);
        let value_source = map.first().and_then(|(_, first)| first.key_source);
        Ok(LocatedYamlNode {
            line,
            key_source: None,
            value_source,
            node: YamlNode::Map(map),
        })
    }
}

/// A value that YAML would silently change.
struct YamlCoercionDiagnostic {
    error: TopologyDiagnostic,
    /// Whether it occurs outside the `x-` keys. Values under those keys only matter if an alias uses them.
    is_used: bool,
}

/// The second pass: compares each number with its source text, and applies merge keys.
struct YamlCoercionAndMergePass<'r> {
    context: &'r YamlParseContext<'r>,
    value: &'r mut LocatedYamlNode,
    path: String,
}

impl<'de> DeserializeSeed<'de> for YamlCoercionAndMergePass<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.value.node {
            YamlNode::Null | YamlNode::Text(_) => IgnoredAny::deserialize(deserializer).map(drop),
            YamlNode::Bool(_) | YamlNode::Number(_) => deserializer.deserialize_str(self),
            YamlNode::List(_) => deserializer.deserialize_seq(self),
            YamlNode::Map(_) => deserializer.deserialize_map(self),
        }
    }
}

impl<'de> Visitor<'de> for YamlCoercionAndMergePass<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the same value as before")
    }

    /// A tagged number in a form that a plain scalar cannot have.
    fn visit_str<E: Error>(self, _source_text: &str) -> Result<(), E> {
        Ok(())
    }

    fn visit_borrowed_str<E: Error>(self, source_text: &'de str) -> Result<(), E> {
        self.value.line = self.context.line_number(source_text, self.value.line);
        self.value.value_source = Some(self.context.position_of(source_text));

        let YamlNode::Number(number) = &self.value.node else {
            return Ok(());
        };
        if source_text == number || self.context.has_explicit_type_tag(source_text) {
            return Ok(());
        }

        let is_used = !is_extension_key_path(&self.path);
        let error = TopologyDiagnostic {
            path: self.path,
            line: self.value.line,
            message: format!("`{}` would be read as {number}", escape_for_message(source_text)),
            fix: format!("write {number} for a number, or quote it for a string"),
        };

        // Each alias visits the value again. Keep only the first error.
        let offset = self.context.offset_of(source_text);
        let mut coerced_values = self.context.coerced_values.borrow_mut();
        let coerced_value = coerced_values
            .entry(offset)
            .or_insert(YamlCoercionDiagnostic { error, is_used });
        coerced_value.is_used |= is_used;
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let YamlNode::List(list) = &mut self.value.node else {
            return Ok(());
        };
        for (index, value) in list.iter_mut().enumerate() {
            let path = item_path(&self.path, index);
            items.next_element_seed(YamlCoercionAndMergePass { context: self.context, value, path })?;
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        let YamlNode::Map(map) = &mut self.value.node else {
            return Ok(());
        };
        for (key, value) in map.iter_mut() {
            let path = entry_path(&self.path, key);
            entries.next_key::<IgnoredAny>()?;
            entries.next_value_seed(YamlCoercionAndMergePass { context: self.context, value, path })?;
        }

        self.context.apply_merge_keys(map)
    }
}

/// Reads YAML into a tree that a test can change.
#[cfg(test)]
pub(crate) fn to_json(text: &str) -> serde_json::Value {
    serde_yaml::from_str(text).unwrap()
}

#[cfg(test)]
mod tests;
