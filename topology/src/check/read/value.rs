//! A YAML value and its location. Each accessor returns the requested type, or records an error in a shared list so
//! that validation can continue.

use std::fmt::Display;
use std::path::{Component, Path, PathBuf};

pub(crate) use super::errors::ReportedConfigError;
use super::errors::{ConfigErrorCollector, RecordedConfigError};
use crate::diagnostic::TopologyDiagnostic;
use crate::groups::find_duplicates;
use crate::mistyped::{TypingMistake, check_pasted_text};
use crate::names::{NAME_RULE, escape_for_message, is_valid_name};
use crate::yaml::{LocatedYamlNode, SourcePosition, YamlNode, entry_path, is_extension_key_path, item_path};

const UNEXPECTED_BOOLEAN_FIX: &str =
    "set a value or remove the key, and quote the word only if it is the value";

/// A validated value, or proof that its error has been recorded.
pub(crate) type ConfigCheckResult<T> = Result<T, ReportedConfigError>;

/// An error without a location. String parsers return it, and the caller adds the location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UnlocatedConfigError {
    pub(crate) message: String,
    pub(crate) fix: String,
}

/// Collects all values if all are valid. Does not short-circuit, because that would hide later errors.
pub(crate) fn collect_all_results<T>(
    results: impl IntoIterator<Item = ConfigCheckResult<T>>,
) -> ConfigCheckResult<Vec<T>> {
    let results: Vec<_> = results.into_iter().collect();
    results.into_iter().collect()
}

/// Borrows the value that was read.
pub(crate) fn borrow_result<T>(result: &ConfigCheckResult<T>) -> ConfigCheckResult<&T> {
    result.as_ref().map_err(|reported| *reported)
}

/// The result of a string parser.
pub(crate) type ConfigParseResult<T> = Result<T, UnlocatedConfigError>;

/// Returns a parser error.
pub(crate) fn parse_error<T>(message: impl Into<String>, fix: impl Into<String>) -> ConfigParseResult<T> {
    Err(UnlocatedConfigError { message: message.into(), fix: fix.into() })
}

/// Returns a parser error whose message is the quoted `text` followed by `problem`.
pub(crate) fn invalid_text_error<T>(
    text: &str,
    problem: impl Display,
    fix: impl Into<String>,
) -> ConfigParseResult<T> {
    parse_error(format!("`{}` {problem}", escape_for_message(text)), fix)
}

impl From<UnlocatedConfigError> for String {
    fn from(error: UnlocatedConfigError) -> String {
        let UnlocatedConfigError { message, fix } = error;
        format!("{message}; {fix}")
    }
}

/// A value, its location, and the list that collects its errors.
#[derive(Clone)]
pub(crate) struct ConfigValue<'c> {
    located_node: &'c LocatedYamlNode,
    path: String,
    pub(in crate::check) collector: &'c ConfigErrorCollector,
}

impl<'c> ConfigValue<'c> {
    /// The whole file.
    pub(crate) fn root(node: &'c LocatedYamlNode, collector: &'c ConfigErrorCollector) -> ConfigValue<'c> {
        ConfigValue { located_node: node, path: String::new(), collector }
    }

    pub(crate) fn node(&self) -> &'c YamlNode {
        &self.located_node.node
    }

    /// The key path, as shown in errors.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Whether it is under a top-level key that begins with `x-`. Only aliases use such a value.
    pub(crate) fn is_under_extension_key(&self) -> bool {
        is_extension_key_path(&self.path)
    }

    /// ` on line 5`, or nothing if the line is unknown.
    pub(crate) fn line_number_suffix(&self) -> String {
        match self.located_node.line {
            Some(line) => format!(" on line {line}"),
            None => String::new(),
        }
    }

    /// The key path and line, for use in an error about another value.
    pub(crate) fn location(&self) -> String {
        format!("{}{}", self.path, self.line_number_suffix())
    }

    /// Reports the mistake that `check` finds in the value's `text`.
    pub(crate) fn report_mistake(
        &self,
        text: &str,
        check: impl FnOnce(&str) -> Result<(), TypingMistake>,
    ) -> ConfigCheckResult<()> {
        self.report_if_error(
            check(text).or_else(|mistake| invalid_text_error(text, mistake.problem, mistake.fix)),
        )
    }

    /// Reports an error for this value.
    pub(crate) fn report_error(
        &self,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> ReportedConfigError {
        self.collector
            .record(self.error_at(self.located_node.source(), message, fix))
    }

    /// Reports an error at the key of this value, even if the value is an alias.
    pub(crate) fn report_at_key(
        &self,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> ReportedConfigError {
        self.collector.record(self.error_at(self.key_source(), message, fix))
    }

    /// Reports a conflict with another value. A shared anchor is not at fault, so each alias gets its own error.
    pub(crate) fn report_conflict(
        &self,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> ReportedConfigError {
        self.collector.record(self.error_at(None, message, fix))
    }

    /// The position of its key, or of the value itself if it is a list item.
    fn key_source(&self) -> Option<SourcePosition> {
        self.located_node.key_source.or(self.located_node.value_source)
    }

    fn error_at(
        &self,
        source: Option<SourcePosition>,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> RecordedConfigError {
        let diagnostic = TopologyDiagnostic {
            line: self.located_node.line,
            ..TopologyDiagnostic::for_key(self.path.clone(), message, fix)
        };
        RecordedConfigError {
            diagnostic,
            source,
            missing_key: None,
            value_source: self.located_node.value_source,
        }
    }

    /// Reports an error whose message is the quoted `text` followed by `problem`.
    pub(crate) fn report_invalid_text(
        &self,
        text: &str,
        problem: impl Display,
        fix: impl Into<String>,
    ) -> ReportedConfigError {
        self.report_error(format!("`{}` {problem}", escape_for_message(text)), fix)
    }

    /// Reports a duplicate key or name.
    pub(crate) fn report_duplicate(&self, first: &ConfigValue<'_>) -> ReportedConfigError {
        let fix = "remove the duplicate";
        if let Some(source) = first.key_source()
            && Some(source) != self.key_source()
        {
            return self.report_at_key(format!("is already defined on line {}", source.line), fix);
        }
        self.report_conflict(format!("is already defined{}", first.line_number_suffix()), fix)
    }

    /// Reports an error for one key of this map, such as a missing or disallowed key.
    pub(crate) fn report_key_error(
        &self,
        key: &str,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> ReportedConfigError {
        let path = entry_path(&self.path, key);
        if let Some(entry) = self.find_entry(key) {
            return self.child(entry, path).report_at_key(message, fix);
        }

        let mut error = self.error_at(self.located_node.source(), message, fix);
        error.diagnostic.path = path;
        error.missing_key = Some(key.to_owned());
        self.collector.record(error)
    }

    /// The value of `key`, if this is a map that contains it.
    fn find_entry(&self, key: &str) -> Option<&'c LocatedYamlNode> {
        let YamlNode::Map(entries) = self.node() else {
            return None;
        };
        let (_, entry) = entries.iter().find(|(entry_key, _)| entry_key == key)?;
        Some(entry)
    }

    pub(super) fn report_wrong_type(&self, expected: &str, fix: impl Into<String>) -> ReportedConfigError {
        let actual = match self.node() {
            YamlNode::Null => "empty",
            YamlNode::Bool(flag) => &format!("the boolean {flag}"),
            YamlNode::Number(number) => &format!("the number {number}"),
            YamlNode::Text(text) => &format!("the string `{}`", escape_for_message(text)),
            YamlNode::List(_) => "a list",
            YamlNode::Map(_) => "a map",
        };
        let message = format!("is {actual}, but must be {expected}");

        match self.node() {
            // If this is an alias, it probably names the wrong anchor.
            YamlNode::List(_) | YamlNode::Map(_) => self.report_at_key(message, fix),
            _ => self.report_error(message, fix),
        }
    }

    /// A non-empty string without control characters, which is safe to use in headers and logs.
    pub(crate) fn read_str(&self) -> ConfigCheckResult<&'c str> {
        match self.node() {
            YamlNode::Text(text) if text.trim().is_empty() => {
                Err(self.report_error("is empty", "set a value, or remove the key"))
            }
            YamlNode::Text(text) if text.contains(char::is_control) => Err(self.report_invalid_text(
                text,
                "contains a control character",
                "use a single line of plain text",
            )),
            YamlNode::Text(text) => {
                // The error does not quote the text, which may be a secret.
                let result =
                    check_pasted_text(text).or_else(|mistake| parse_error(mistake.problem, mistake.fix));
                self.report_if_error(result)?;
                Ok(text)
            }
            YamlNode::Bool(_) => Err(self.report_wrong_type("a string", UNEXPECTED_BOOLEAN_FIX)),
            YamlNode::Number(_) => Err(self.report_wrong_type("a string", "put it in quotes")),
            YamlNode::Null => Err(self.report_wrong_type("a string", "set a value, or remove the key")),
            YamlNode::List(_) | YamlNode::Map(_) => {
                Err(self.report_wrong_type("a string", "use a single string"))
            }
        }
    }

    pub(crate) fn read_string(&self) -> ConfigCheckResult<String> {
        self.read_str().map(str::to_owned)
    }

    /// Parses a string with `parser`. Numbers are passed as strings, so that `20` is reported as missing a unit rather
    /// than quotes.
    pub(crate) fn parse<T>(
        &self,
        parser: impl FnOnce(&'c str) -> ConfigParseResult<T>,
    ) -> ConfigCheckResult<T> {
        let text = match self.node() {
            YamlNode::Number(number) => number,
            // The parser's remedy shows a valid value, whereas quotes would only lead to the next error.
            YamlNode::Bool(flag) => {
                let text = if *flag { "true" } else { "false" };
                return match parser(text) {
                    Ok(_) => Err(self.report_wrong_type("a string", UNEXPECTED_BOOLEAN_FIX)),
                    Err(error) => Err(self.report_wrong_type("a string", error.fix)),
                };
            }
            _ => self.read_str()?,
        };

        self.report_if_error(parser(text))
    }

    /// Reports a parser error at this value.
    pub(crate) fn report_if_error<T>(&self, result: ConfigParseResult<T>) -> ConfigCheckResult<T> {
        result.map_err(|UnlocatedConfigError { message, fix }| self.report_error(message, fix))
    }

    pub(crate) fn read_name(&self) -> ConfigCheckResult<String> {
        let text = self.read_string()?;
        if !is_valid_name(&text) {
            return Err(self.report_invalid_text(&text, "is not a valid name", NAME_RULE));
        }
        Ok(text)
    }

    /// An absolute path without `..`. A relative path would resolve differently in a service, which runs in `/`, and in
    /// an operator's shell.
    pub(crate) fn read_absolute_path(&self) -> ConfigCheckResult<PathBuf> {
        self.parse(|text| {
            let path = Path::new(text);
            if !path.is_absolute() {
                return invalid_text_error(
                    text,
                    "is a relative path",
                    "use an absolute path (`~` and `$` are not expanded)",
                );
            }
            if path.components().any(|component| component == Component::ParentDir) {
                return invalid_text_error(text, "contains `..`", "use a path without `..`");
            }
            Ok(path.to_owned())
        })
    }

    pub(crate) fn read_bool(&self) -> ConfigCheckResult<bool> {
        match self.node() {
            YamlNode::Bool(flag) => Ok(*flag),
            _ => Err(self.report_wrong_type("a boolean", "use true or false")),
        }
    }

    /// `on` or `off`, which YAML parses as strings. Booleans are also accepted.
    pub(crate) fn read_on_off(&self) -> ConfigCheckResult<bool> {
        match self.node() {
            YamlNode::Bool(flag) => Ok(*flag),
            _ => self.read_choice(&[("on", true), ("off", false)]),
        }
    }

    /// An integer from 1 to `max`.
    pub(crate) fn read_positive_integer<T: TryFrom<usize>>(&self, max: usize) -> ConfigCheckResult<T> {
        let fix = format!("use an integer from 1 to {max}");
        let YamlNode::Number(number) = self.node() else {
            return Err(self.report_wrong_type("a number", fix));
        };

        if let Ok(count) = number.parse::<usize>()
            && (1..=max).contains(&count)
            && let Ok(count) = T::try_from(count)
        {
            return Ok(count);
        }
        Err(self.report_error(format!("{number} is out of range"), fix))
    }

    /// One of the given words.
    pub(crate) fn read_choice<T: Copy>(&self, choices: &[(&str, T)]) -> ConfigCheckResult<T> {
        let text = match self.node() {
            YamlNode::Bool(flag) => &flag.to_string(),
            YamlNode::Number(number) => number,
            _ => self.read_str()?,
        };

        if let Some((_, choice)) = choices.iter().find(|(word, _)| *word == text) {
            return Ok(*choice);
        }

        let words: Vec<_> = choices.iter().map(|(word, _)| format!("`{word}`")).collect();
        Err(self.report_invalid_text(text, "is not a valid value", format!("use {}", words.join(" or "))))
    }

    /// The items of a non-empty list. `fix` is the remedy for any other value.
    pub(crate) fn read_non_empty_list(&self, fix: &str) -> ConfigCheckResult<Vec<ConfigValue<'c>>> {
        match self.node() {
            YamlNode::List(list) if list.is_empty() => Err(self.report_error("is an empty list", fix)),
            YamlNode::List(_) => Ok(self.zero_or_more_items()),
            _ => Err(self.report_wrong_type("a list", fix)),
        }
    }

    /// The items of a list, as in [`ConfigValue::read_non_empty_list`]. A single value counts as a list of one item.
    pub(crate) fn one_or_more_items(&self, fix: &str) -> ConfigCheckResult<Vec<ConfigValue<'c>>> {
        match self.node() {
            YamlNode::List(_) => self.read_non_empty_list(fix),
            _ => Ok(vec![self.clone()]),
        }
    }

    /// Reads [one or more](ConfigValue::one_or_more_items) values with `reader`.
    pub(crate) fn read_each<T>(
        &self,
        fix: &str,
        reader: impl FnMut(&ConfigValue<'c>) -> ConfigCheckResult<T>,
    ) -> ConfigCheckResult<Vec<T>> {
        collect_all_results(self.one_or_more_items(fix)?.iter().map(reader))
    }

    /// Like [`ConfigValue::one_or_more_items`], but the list may be empty.
    pub(crate) fn zero_or_more_items(&self) -> Vec<ConfigValue<'c>> {
        let YamlNode::List(list) = self.node() else {
            return vec![self.clone()];
        };
        list.iter()
            .enumerate()
            .map(|(index, item)| self.child(item, item_path(&self.path, index)))
            .collect()
    }

    /// The entries of a map in file order, including duplicate keys. A null value (`brokers:`) is treated as an empty
    /// map.
    pub(crate) fn read_map_allowing_duplicates(
        &self,
        fix: &str,
    ) -> ConfigCheckResult<Vec<(&'c str, ConfigValue<'c>)>> {
        let map = match self.node() {
            YamlNode::Map(map) => map.as_slice(),
            YamlNode::Null => &[],
            _ => return Err(self.report_wrong_type("a map", fix)),
        };

        let entries = map.iter().map(|(key, entry)| {
            let path = entry_path(&self.path, key);
            (key.as_str(), self.child(entry, path))
        });
        Ok(entries.collect())
    }

    /// Like [`ConfigValue::read_map_allowing_duplicates`], but also reports duplicate keys.
    pub(crate) fn read_map(&self, fix: &str) -> ConfigCheckResult<Vec<(&'c str, ConfigValue<'c>)>> {
        let entries = self.read_map_allowing_duplicates(fix)?;
        for (duplicate, first) in find_duplicates(entries.iter().map(|(key, value)| (key, value))) {
            duplicate.report_duplicate(first);
        }
        Ok(entries)
    }

    fn child(&self, node: &'c LocatedYamlNode, path: String) -> ConfigValue<'c> {
        ConfigValue { located_node: node, path, collector: self.collector }
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{assert_agent_errors, assert_errors};

    #[test]
    fn a_value_that_is_not_a_string_is_an_error() {
        let check_region = |value, message| {
            assert_agent_errors(&format!("region: {value}"), &format!("line 4: agents.a.region: {message}"))
        };

        check_region("7", "is the number 7, but must be a string; put it in quotes");
        check_region(
            "true",
            "is the boolean true, but must be a string; set a value or remove the key, and quote the word only if it is the value",
        );
        check_region("[a]", "is a list, but must be a string; use a single string");
        check_region("{ a: b }", "is a map, but must be a string; use a single string");
        assert_agent_errors(
            "host: ~",
            "line 4: agents.a.host: is empty, but must be a string; set a value, or remove the key",
        );
        check_region("' '", "is empty; set a value, or remove the key");
    }

    #[test]
    fn a_text_with_control_characters_is_an_error() {
        assert_agent_errors(
            r#"region: "a\nb""#,
            r"line 4: agents.a.region: `a\u{a}b` contains a control character; use a single line of plain text",
        );
    }

    #[test]
    fn a_boolean_is_true_or_false() {
        assert_agent_errors(
            "serve: maybe",
            "line 4: agents.a.serve: is the string `maybe`, but must be a boolean; use true or false",
        );
    }

    #[test]
    fn a_count_is_a_number_in_range() {
        let check_connections = |value, message| {
            assert_agent_errors(
                &format!("forward: {{ name: g, to: graphite://g, connections: {value} }}"),
                &format!("line 4: agents.a.forward.connections: {message}; use an integer from 1 to 64"),
            );
        };

        check_connections("0", "0 is out of range");
        check_connections("65", "65 is out of range");
        check_connections("-1", "-1 is out of range");
        check_connections("1.5", "1.5 is out of range");
        check_connections("99999999999999999999999", "99999999999999999999999 is out of range");
        check_connections("four", "is the string `four`, but must be a number");
    }

    #[test]
    fn an_unknown_choice_is_an_error() {
        assert_agent_errors(
            "spool: { when_full: drop }",
            "line 4: agents.a.spool.when_full: `drop` is not a valid value; use `refuse` or `drop_oldest`",
        );
        assert_agent_errors(
            "forward: { to: eu, encoding: gzip }",
            "line 4: agents.a.forward.encoding: `gzip` is not a valid value; use `plain` or `zstd` or `remote_write` or `columnar`",
        );
        assert_agent_errors(
            "forward: { name: g, to: graphite://g, confirm: fin }",
            "line 4: agents.a.forward.confirm: `fin` is not a valid value; use `half-close` or `kernel`",
        );
    }

    #[test]
    fn an_empty_list_is_an_error() {
        let check_urls = |value, message| {
            assert_errors(
                &format!("mesh: m\nbrokers: {{ eu: {{ urls: {value} }} }}\nagents: {{ a: {{}} }}"),
                &format!(
                    "line 2: brokers.eu.urls: {message}; use a list such as [stomp://mq.example.net:61613]"
                ),
            );
        };

        check_urls("[]", "is an empty list");
        check_urls("stomp://mq", "is the string `stomp://mq`, but must be a list");
    }
}
