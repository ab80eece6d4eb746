//! A YAML value and its location. Each accessor returns the requested type, or records an error in a shared list so
//! that validation can continue.

use std::cell::RefCell;
use std::collections::HashSet;
use std::fmt::Display;
use std::path::{Component, Path, PathBuf};

use crate::fault::Fault;
use crate::groups::repeats;
use crate::names::{NAME_RULE, is_name, plain};
use crate::yaml::{Node, Placed, entry_path, is_extension, item_path};

const NOT_A_SWITCH: &str = "set a value or remove the key, and quote the word only if it is the value";

/// The errors found so far.
#[derive(Default)]
pub(crate) struct FaultList(RefCell<Vec<Fault>>);

/// Proof that an error has been recorded. Only [`FaultList::write`] creates one, so a caller that receives it has
/// nothing more to report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reported(());

/// A validated value, or proof that its error has been recorded.
pub(crate) type Checked<T> = Result<T, Reported>;

/// An error without a location. String parsers return it, and the caller adds the location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FaultText {
    pub(crate) message: String,
    pub(crate) fix: String,
}

/// Collects all values if all are valid. Does not short-circuit, because that would hide later errors.
pub(crate) fn every<T>(results: impl IntoIterator<Item = Checked<T>>) -> Checked<Vec<T>> {
    let results: Vec<_> = results.into_iter().collect();
    results.into_iter().collect()
}

/// Borrows the value that was read.
pub(crate) fn by_ref<T>(result: &Checked<T>) -> Checked<&T> {
    result.as_ref().map_err(|reported| *reported)
}

/// The result of a string parser.
pub(crate) type Parsed<T> = Result<T, FaultText>;

/// Returns a parser error.
pub(crate) fn refused<T>(message: impl Into<String>, fix: impl Into<String>) -> Parsed<T> {
    Err(FaultText { message: message.into(), fix: fix.into() })
}

/// Returns a parser error whose message is the quoted `text` followed by `problem`.
pub(crate) fn wrong<T>(text: &str, problem: impl Display, fix: impl Into<String>) -> Parsed<T> {
    refused(format!("`{}` {problem}", plain(text)), fix)
}

impl From<FaultText> for String {
    fn from(error: FaultText) -> String {
        let FaultText { message, fix } = error;
        format!("{message}; {fix}")
    }
}

impl FaultList {
    fn write(&self, error: Fault) -> Reported {
        self.0.borrow_mut().push(error);
        Reported(())
    }

    /// Returns all errors, including those for values that YAML does not preserve as written. The YAML reader cannot
    /// know whether the exact spelling matters: an alias may reuse the value as a header. Such an error is omitted if
    /// the value already has another error, since one fix is enough.
    pub(crate) fn into_faults(self, yaml_errors: Vec<Fault>) -> Vec<Fault> {
        let mut errors = self.0.into_inner();
        let invalid_paths: HashSet<String> = errors.iter().map(|error| error.path.clone()).collect();
        errors.extend(yaml_errors.into_iter().filter(|error| !invalid_paths.contains(&error.path)));
        errors
    }
}

/// A value, its location, and the list that collects its errors.
#[derive(Clone)]
pub(crate) struct Value<'c> {
    placed: &'c Placed,
    path: String,
    fault_list: &'c FaultList,
}

impl<'c> Value<'c> {
    /// The whole file.
    pub(crate) fn root(node: &'c Placed, collector: &'c FaultList) -> Value<'c> {
        Value { placed: node, path: String::new(), fault_list: collector }
    }

    pub(crate) fn node(&self) -> &'c Node {
        &self.placed.node
    }

    /// The key path, as shown in errors.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Whether it is under a top-level key that begins with `x-`. Only aliases use such a value.
    pub(crate) fn is_extension(&self) -> bool {
        is_extension(&self.path)
    }

    /// ` on line 5`, or nothing if the line is unknown.
    pub(crate) fn on_line(&self) -> String {
        match self.placed.line {
            Some(line) => format!(" on line {line}"),
            None => String::new(),
        }
    }

    /// The key path and line, for use in an error about another value.
    pub(crate) fn place(&self) -> String {
        format!("{}{}", self.path, self.on_line())
    }

    /// Reports an error for this value.
    pub(crate) fn fault(&self, message: impl Into<String>, fix: impl Into<String>) -> Reported {
        let error = Fault { line: self.placed.line, ..Fault::of_key(self.path.clone(), message, fix) };
        self.fault_list.write(error)
    }

    /// Reports an error whose message is the quoted `text` followed by `problem`.
    pub(crate) fn wrong(&self, text: &str, problem: impl Display, fix: impl Into<String>) -> Reported {
        self.fault(format!("`{}` {problem}", plain(text)), fix)
    }

    /// Reports a duplicate key or name.
    pub(crate) fn repeats(&self, first: &Value<'_>) -> Reported {
        self.fault(format!("is already defined{}", first.on_line()), "remove the duplicate")
    }

    /// Reports an error for one key of this map, such as a missing or disallowed key.
    pub(crate) fn fault_at(&self, key: &str, message: impl Into<String>, fix: impl Into<String>) -> Reported {
        let line = self.line_of_key(key).or(self.placed.line);
        let path = entry_path(&self.path, key);
        self.fault_list.write(Fault { line, ..Fault::of_key(path, message, fix) })
    }

    /// The line of `key`, if this is a map that contains it.
    fn line_of_key(&self, key: &str) -> Option<usize> {
        let Node::Map(entries) = self.node() else { return None };
        let (_, entry) = entries.iter().find(|(entry_key, _)| entry_key == key)?;
        entry.line
    }

    fn wrong_type(&self, expected: &str, fix: impl Into<String>) -> Reported {
        let actual = match self.node() {
            Node::Null => "empty",
            Node::Flag(flag) => &format!("the boolean {flag}"),
            Node::Number(number) => &format!("the number {number}"),
            Node::Text(text) => &format!("the string `{}`", plain(text)),
            Node::List(_) => "a list",
            Node::Map(_) => "a map",
        };
        self.fault(format!("is {actual}, but must be {expected}"), fix)
    }

    /// A non-empty string without control characters, which is safe to use in headers and logs.
    pub(crate) fn text(&self) -> Checked<&'c str> {
        match self.node() {
            Node::Text(text) if text.trim().is_empty() => {
                Err(self.fault("is empty", "set a value, or remove the key"))
            }
            Node::Text(text) if text.contains(char::is_control) => {
                Err(self.wrong(text, "contains a control character", "use a single line of plain text"))
            }
            Node::Text(text) => Ok(text),
            Node::Flag(_) => Err(self.wrong_type("a string", NOT_A_SWITCH)),
            Node::Number(_) => Err(self.wrong_type("a string", "put it in quotes")),
            Node::Null => Err(self.wrong_type("a string", "set a value, or remove the key")),
            Node::List(_) | Node::Map(_) => Err(self.wrong_type("a string", "use a single string")),
        }
    }

    pub(crate) fn string(&self) -> Checked<String> {
        self.text().map(str::to_owned)
    }

    /// Parses a string with `parser`. Numbers are passed as strings, so that `20` is reported as missing a unit rather
    /// than quotes.
    pub(crate) fn parse<T>(&self, parser: impl FnOnce(&'c str) -> Parsed<T>) -> Checked<T> {
        let text = match self.node() {
            Node::Number(number) => number,
            // The parser's remedy shows a valid value, whereas quotes would only lead to the next error.
            Node::Flag(flag) => {
                let text = if *flag { "true" } else { "false" };
                return match parser(text) {
                    Ok(_) => Err(self.wrong_type("a string", NOT_A_SWITCH)),
                    Err(error) => Err(self.wrong_type("a string", error.fix)),
                };
            }
            _ => self.text()?,
        };

        self.checked(parser(text))
    }

    /// Reports a parser error at this value.
    pub(crate) fn checked<T>(&self, result: Parsed<T>) -> Checked<T> {
        result.map_err(|FaultText { message, fix }| self.fault(message, fix))
    }

    pub(crate) fn name(&self) -> Checked<String> {
        let text = self.string()?;
        if !is_name(&text) {
            return Err(self.wrong(&text, "is not a valid name", NAME_RULE));
        }
        Ok(text)
    }

    /// An absolute path without `..`. A relative path would resolve differently in a service, which runs in `/`, and in
    /// an operator's shell.
    pub(crate) fn file(&self) -> Checked<PathBuf> {
        self.parse(|text| {
            let path = Path::new(text);
            if !path.is_absolute() {
                return wrong(
                    text,
                    "is a relative path",
                    "use an absolute path (`~` and `$` are not expanded)",
                );
            }
            if path.components().any(|component| component == Component::ParentDir) {
                return wrong(text, "contains `..`", "use a path without `..`");
            }
            Ok(path.to_owned())
        })
    }

    pub(crate) fn flag(&self) -> Checked<bool> {
        match self.node() {
            Node::Flag(flag) => Ok(*flag),
            _ => Err(self.wrong_type("a boolean", "use true or false")),
        }
    }

    /// `on` or `off`, which YAML parses as strings. Booleans are also accepted.
    pub(crate) fn switch(&self) -> Checked<bool> {
        match self.node() {
            Node::Flag(flag) => Ok(*flag),
            _ => self.choice(&[("on", true), ("off", false)]),
        }
    }

    /// An integer from 1 to `max`.
    pub(crate) fn count<T: TryFrom<usize>>(&self, max: usize) -> Checked<T> {
        let fix = format!("use an integer from 1 to {max}");
        let Node::Number(number) = self.node() else { return Err(self.wrong_type("a number", fix)) };

        if let Ok(count) = number.parse::<usize>()
            && (1..=max).contains(&count)
            && let Ok(count) = T::try_from(count)
        {
            return Ok(count);
        }
        Err(self.fault(format!("{number} is out of range"), fix))
    }

    /// One of the given words.
    pub(crate) fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Checked<T> {
        let text = match self.node() {
            Node::Flag(flag) => &flag.to_string(),
            Node::Number(number) => number,
            _ => self.text()?,
        };

        if let Some((_, choice)) = choices.iter().find(|(word, _)| *word == text) {
            return Ok(*choice);
        }

        let words: Vec<_> = choices.iter().map(|(word, _)| format!("`{word}`")).collect();
        Err(self.wrong(text, "is not a valid value", format!("use {}", words.join(" or "))))
    }

    /// The items of a non-empty list. `fix` is the remedy for any other value.
    pub(crate) fn items(&self, fix: &str) -> Checked<Vec<Value<'c>>> {
        match self.node() {
            Node::List(list) if list.is_empty() => Err(self.fault("is an empty list", fix)),
            Node::List(_) => Ok(self.zero_or_more()),
            _ => Err(self.wrong_type("a list", fix)),
        }
    }

    /// The items of a list, as in [`Value::items`]. A single value counts as a list of one item.
    pub(crate) fn one_or_more(&self, fix: &str) -> Checked<Vec<Value<'c>>> {
        match self.node() {
            Node::List(_) => self.items(fix),
            _ => Ok(vec![self.clone()]),
        }
    }

    /// Reads [one or more](Value::one_or_more) values with `reader`.
    pub(crate) fn each<T>(&self, fix: &str, reader: impl FnMut(&Value<'c>) -> Checked<T>) -> Checked<Vec<T>> {
        every(self.one_or_more(fix)?.iter().map(reader))
    }

    /// Like [`Value::one_or_more`], but the list may be empty.
    pub(crate) fn zero_or_more(&self) -> Vec<Value<'c>> {
        let Node::List(list) = self.node() else { return vec![self.clone()] };
        list.iter().enumerate().map(|(index, item)| self.inner(item, item_path(&self.path, index))).collect()
    }

    /// The entries of a map in file order, including duplicate keys. A null value (`brokers:`) is treated as an empty
    /// map.
    pub(crate) fn entries(&self, fix: &str) -> Checked<Vec<(&'c str, Value<'c>)>> {
        let map = match self.node() {
            Node::Map(map) => map.as_slice(),
            Node::Null => &[],
            _ => return Err(self.wrong_type("a map", fix)),
        };

        let entries = map.iter().map(|(key, entry)| {
            let path = entry_path(&self.path, key);
            (key.as_str(), self.inner(entry, path))
        });
        Ok(entries.collect())
    }

    /// Like [`Value::entries`], but also reports duplicate keys.
    pub(crate) fn map(&self, fix: &str) -> Checked<Vec<(&'c str, Value<'c>)>> {
        let entries = self.entries(fix)?;
        for (duplicate, first) in repeats(entries.iter().map(|(key, value)| (key, value))) {
            duplicate.repeats(first);
        }
        Ok(entries)
    }

    fn inner(&self, node: &'c Placed, path: String) -> Value<'c> {
        Value { placed: node, path, fault_list: self.fault_list }
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{check, check_agent};

    #[test]
    fn a_value_that_is_not_a_string_is_an_error() {
        let check_region = |value, message| {
            check_agent(&format!("region: {value}"), &format!("line 4: agents.a.region: {message}"))
        };

        check_region("7", "is the number 7, but must be a string; put it in quotes");
        check_region(
            "true",
            "is the boolean true, but must be a string; set a value or remove the key, and quote the word only if it is the value",
        );
        check_region("[a]", "is a list, but must be a string; use a single string");
        check_region("{ a: b }", "is a map, but must be a string; use a single string");
        check_agent(
            "host: ~",
            "line 4: agents.a.host: is empty, but must be a string; set a value, or remove the key",
        );
        check_region("' '", "is empty; set a value, or remove the key");
    }

    #[test]
    fn a_text_with_control_characters_is_an_error() {
        check_agent(
            r#"region: "a\nb""#,
            r"line 4: agents.a.region: `a\u{a}b` contains a control character; use a single line of plain text",
        );
    }

    #[test]
    fn a_boolean_is_true_or_false() {
        check_agent(
            "open: maybe",
            "line 4: agents.a.open: is the string `maybe`, but must be a boolean; use true or false",
        );
    }

    #[test]
    fn a_count_is_a_number_in_range() {
        let check_connections = |value, message| {
            check_agent(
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
        check_agent(
            "spool: { when_full: drop }",
            "line 4: agents.a.spool.when_full: `drop` is not a valid value; use `refuse` or `drop_oldest`",
        );
        check_agent(
            "forward: { to: eu, encoding: gzip }",
            "line 4: agents.a.forward.encoding: `gzip` is not a valid value; use `plain` or `zstd` or `remote_write`",
        );
        check_agent(
            "forward: { name: g, to: graphite://g, confirm: fin }",
            "line 4: agents.a.forward.confirm: `fin` is not a valid value; use `half-close` or `kernel`",
        );
    }

    #[test]
    fn an_empty_list_is_an_error() {
        let check_urls = |value, message| {
            check(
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
