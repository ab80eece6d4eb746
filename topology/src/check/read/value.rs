//! A value of the file together with its place. Each method that reads it returns the wanted type, or adds a fault to one
//! list and goes on.

use std::cell::RefCell;
use std::collections::HashSet;
use std::fmt::Display;
use std::path::{Component, Path, PathBuf};

use crate::fault::Fault;
use crate::groups::repeats;
use crate::names::{NAME_RULE, is_name, plain};
use crate::yaml::{Node, Placed, entry_path, is_extension, item_path};

/// The faults found so far.
#[derive(Default)]
pub(crate) struct FaultList(RefCell<Vec<Fault>>);

/// The proof that a fault is in the list. Only [`FaultList::write`] creates one. A check that returns it has
/// reported the reason, so its caller need not report anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Reported(());

/// The value that a check has read, or the proof that its fault is in the list.
pub(crate) type Checked<T> = Result<T, Reported>;

/// A fault without a place. The parser of a text returns it, and the caller adds the place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FaultText {
    pub(crate) message: String,
    pub(crate) fix: String,
}

/// All values, if all could be read. It evaluates every item first, because an early stop would hide later
/// faults.
pub(crate) fn every<T>(read: impl IntoIterator<Item = Checked<T>>) -> Checked<Vec<T>> {
    let all: Vec<_> = read.into_iter().collect();
    all.into_iter().collect()
}

/// Borrows the value that was read.
pub(crate) fn by_ref<T>(read: &Checked<T>) -> Checked<&T> {
    read.as_ref().map_err(|reported| *reported)
}

/// The result of a parser of a text.
pub(crate) type Parsed<T> = Result<T, FaultText>;

/// The fault of a parser.
pub(crate) fn refused<T>(message: impl Into<String>, fix: impl Into<String>) -> Parsed<T> {
    Err(FaultText { message: message.into(), fix: fix.into() })
}

/// The same with a message that quotes `text`, and then says `what` is wrong with it.
pub(crate) fn wrong<T>(text: &str, what: impl Display, fix: impl Into<String>) -> Parsed<T> {
    refused(format!("`{}` {what}", plain(text)), fix)
}

impl From<FaultText> for String {
    fn from(FaultText { message, fix }: FaultText) -> String {
        format!("{message}; {fix}")
    }
}

impl FaultList {
    fn write(&self, fault: Fault) -> Reported {
        self.0.borrow_mut().push(fault);
        Reported(())
    }

    /// All faults, and those of misread values. The reader cannot know whether the written text matters: the value may
    /// be a header that an alias repeats. A value with another fault is left out, since one fix is enough.
    pub(crate) fn into_faults(self, misread: Vec<Fault>) -> Vec<Fault> {
        let mut faults = self.0.into_inner();
        let faulty: HashSet<String> = faults.iter().map(|fault| fault.path.clone()).collect();
        faults.extend(misread.into_iter().filter(|fault| !faulty.contains(&fault.path)));
        faults
    }
}

/// A value, its place, and the list for its faults.
#[derive(Clone)]
pub(crate) struct Value<'c> {
    placed: &'c Placed,
    path: String,
    fault_list: &'c FaultList,
}

impl<'c> Value<'c> {
    /// The whole file.
    pub(crate) fn root(placed: &'c Placed, fault_list: &'c FaultList) -> Value<'c> {
        Value { placed, path: String::new(), fault_list }
    }

    pub(crate) fn node(&self) -> &'c Node {
        &self.placed.node
    }

    /// The key path, as a fault shows it.
    pub(crate) fn path(&self) -> &str {
        &self.path
    }

    /// Whether it is under a top-level key that begins with `x-`. Only aliases use such a value.
    pub(crate) fn is_extension(&self) -> bool {
        is_extension(&self.path)
    }

    /// ` on line 5`, or nothing if the line is unknown.
    pub(crate) fn on_line(&self) -> String {
        self.placed.line.map_or_else(String::new, |line| format!(" on line {line}"))
    }

    /// The key path and the line, for the message of another value.
    pub(crate) fn place(&self) -> String {
        format!("{}{}", self.path, self.on_line())
    }

    pub(crate) fn fault(&self, message: impl Into<String>, fix: impl Into<String>) -> Reported {
        self.fault_list
            .write(Fault { line: self.placed.line, ..Fault::of_key(self.path.clone(), message, fix) })
    }

    /// Reports a fault whose message quotes `text`, and then says `what` is wrong with it.
    pub(crate) fn wrong(&self, text: &str, what: impl Display, fix: impl Into<String>) -> Reported {
        self.fault(format!("`{}` {what}", plain(text)), fix)
    }

    /// Reports a key or a name that occurs twice.
    pub(crate) fn repeats(&self, first: &Value<'_>) -> Reported {
        self.fault(format!("is given twice, before this{}", first.on_line()), "keep one of the two")
    }

    /// Reports a fault of one key in this map: a key that is missing, or one that should not be there.
    pub(crate) fn fault_at(&self, key: &str, message: impl Into<String>, fix: impl Into<String>) -> Reported {
        let line = match self.node() {
            Node::Map(map) => map.iter().find(|(entry, _)| entry == key).and_then(|(_, value)| value.line),
            _ => None,
        };
        let path = entry_path(&self.path, key);
        self.fault_list.write(Fault { line: line.or(self.placed.line), ..Fault::of_key(path, message, fix) })
    }

    fn wrong_type(&self, wanted: &str, fix: impl Into<String>) -> Reported {
        let found = match self.node() {
            Node::Null => "empty",
            Node::Flag(flag) => &format!("the flag {flag}"),
            Node::Number(number) => &format!("the number {number}"),
            Node::Text(text) => &format!("the text `{}`", plain(text)),
            Node::List(_) => "a list",
            Node::Map(_) => "a map",
        };
        self.fault(format!("is {found}, and {wanted} is wanted"), fix)
    }

    /// A text that is not empty and has no control characters, so that it fits a header and a log line.
    pub(crate) fn text(&self) -> Checked<&'c str> {
        match self.node() {
            Node::Text(text) if text.trim().is_empty() => {
                Err(self.fault("is empty", "write a text, or remove the key"))
            }
            Node::Text(text) if text.contains(char::is_control) => {
                Err(self.wrong(text, "holds a control character", "write it as one line of plain text"))
            }
            Node::Text(text) => Ok(text),
            Node::Flag(_) | Node::Number(_) => Err(self.wrong_type("a text", "put it in quotes")),
            Node::Null => Err(self.wrong_type("a text", "write one, or remove the key")),
            Node::List(_) | Node::Map(_) => Err(self.wrong_type("a text", "write one text")),
        }
    }

    pub(crate) fn string(&self) -> Checked<String> {
        self.text().map(str::to_owned)
    }

    /// A text that `parser` accepts. A number counts as a text here: `20` may lack a unit, not quotes.
    pub(crate) fn parse<T>(&self, parser: impl FnOnce(&'c str) -> Parsed<T>) -> Checked<T> {
        let text = match self.node() {
            Node::Number(number) => number,
            _ => self.text()?,
        };
        self.checked(parser(text))
    }

    /// Reports the fault of a parser at this value.
    pub(crate) fn checked<T>(&self, parsed: Parsed<T>) -> Checked<T> {
        parsed.map_err(|FaultText { message, fix }| self.fault(message, fix))
    }

    pub(crate) fn name(&self) -> Checked<String> {
        let text = self.string()?;
        if is_name(&text) { Ok(text) } else { Err(self.wrong(&text, "is not a valid name", NAME_RULE)) }
    }

    /// An absolute path without `..`. A relative path would mean different files to a service, which runs in `/`,
    /// and to an operator's shell.
    pub(crate) fn file(&self) -> Checked<PathBuf> {
        self.parse(|text| match Path::new(text) {
            path if !path.is_absolute() => wrong(
                text,
                "is a relative path",
                "write the whole path, from / on (`~` and `$` are not expanded)",
            ),
            path if path.components().any(|component| component == Component::ParentDir) => {
                wrong(text, "goes up by `..`", "write the path without `..`")
            }
            path => Ok(path.to_owned()),
        })
    }

    pub(crate) fn flag(&self) -> Checked<bool> {
        match self.node() {
            Node::Flag(flag) => Ok(*flag),
            _ => Err(self.wrong_type("a flag", "write true or false")),
        }
    }

    /// `on` or `off`. YAML reads these as texts. A flag means the same.
    pub(crate) fn switch(&self) -> Checked<bool> {
        match self.node() {
            Node::Flag(flag) => Ok(*flag),
            _ => self.choice(&[("on", true), ("off", false)]),
        }
    }

    /// A whole number from 1 to `most`.
    pub(crate) fn count<T: TryFrom<usize>>(&self, most: usize) -> Checked<T> {
        let fix = format!("write a whole number from 1 to {most}");
        let Node::Number(number) = self.node() else { return Err(self.wrong_type("a number", fix)) };
        let count = number.parse().ok().filter(|count| (1..=most).contains(count));
        count
            .and_then(|it| T::try_from(it).ok())
            .ok_or_else(|| self.fault(format!("{number} is out of range"), fix))
    }

    /// One of the given words.
    pub(crate) fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Checked<T> {
        let text = self.text()?;
        let found = choices.iter().find(|(word, _)| *word == text);
        found.map(|(_, choice)| *choice).ok_or_else(|| {
            let words: Vec<_> = choices.iter().map(|(word, _)| format!("`{word}`")).collect();
            self.wrong(text, "is not a valid value", format!("write {}", words.join(" or ")))
        })
    }

    /// The items of a list that is not empty. `fix` says what to write instead of any other value.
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

    /// The entries of a map in the order of the file, including duplicate keys. An empty value (`brokers:`)
    /// counts as an empty map.
    pub(crate) fn entries(&self, fix: &str) -> Checked<Vec<(&'c str, Value<'c>)>> {
        let map = match self.node() {
            Node::Map(map) => map.as_slice(),
            Node::Null => &[],
            _ => return Err(self.wrong_type("a map", fix)),
        };
        let entry = |(key, value): &'c (String, Placed)| {
            (key.as_str(), self.inner(value, entry_path(&self.path, key)))
        };
        Ok(map.iter().map(entry).collect())
    }

    /// Like [`Value::entries`], and reports each key that occurs twice.
    pub(crate) fn map(&self, fix: &str) -> Checked<Vec<(&'c str, Value<'c>)>> {
        let entries = self.entries(fix)?;
        for (again, first) in repeats(entries.iter().map(|(key, value)| (key, value))) {
            again.repeats(first);
        }
        Ok(entries)
    }

    fn inner(&self, placed: &'c Placed, path: String) -> Value<'c> {
        Value { placed, path, fault_list: self.fault_list }
    }
}

#[cfg(test)]
mod tests {
    use crate::tests::{check, check_agent};

    #[test]
    fn a_value_that_is_no_text_is_a_fault() {
        let region = |value, rest| {
            check_agent(&format!("region: {value}"), &format!("line 4: agents.a.region: {rest}"))
        };
        region("7", "is the number 7, and a text is wanted; put it in quotes");
        region("true", "is the flag true, and a text is wanted; put it in quotes");
        region("[a]", "is a list, and a text is wanted; write one text");
        region("{ a: b }", "is a map, and a text is wanted; write one text");
        region("~", "is empty, and a text is wanted; write one, or remove the key");
        region("' '", "is empty; write a text, or remove the key");
    }

    #[test]
    fn a_text_with_control_characters_is_a_fault() {
        check_agent(
            r#"region: "a\nb""#,
            r"line 4: agents.a.region: `a\u{a}b` holds a control character; write it as one line of plain text",
        );
    }

    #[test]
    fn a_flag_is_true_or_false() {
        check_agent(
            "open: yes",
            "line 4: agents.a.open: is the text `yes`, and a flag is wanted; write true or false",
        );
    }

    #[test]
    fn a_count_is_a_number_in_range() {
        let connections = |value, rest| {
            check_agent(
                &format!("forward: {{ name: g, to: graphite://g, connections: {value} }}"),
                &format!("line 4: agents.a.forward.connections: {rest}; write a whole number from 1 to 64"),
            );
        };
        connections("0", "0 is out of range");
        connections("65", "65 is out of range");
        connections("-1", "-1 is out of range");
        connections("1.5", "1.5 is out of range");
        connections("99999999999999999999999", "99999999999999999999999 is out of range");
        connections("four", "is the text `four`, and a number is wanted");
    }

    #[test]
    fn an_unknown_choice_is_a_fault() {
        check_agent(
            "spool: { when_full: drop }",
            "line 4: agents.a.spool.when_full: `drop` is not a valid value; write `refuse` or `drop_oldest`",
        );
        check_agent(
            "forward: { to: eu, encoding: gzip }",
            "line 4: agents.a.forward.encoding: `gzip` is not a valid value; write `plain` or `zstd` or `remote_write`",
        );
        check_agent(
            "forward: { name: g, to: graphite://g, confirm: fin }",
            "line 4: agents.a.forward.confirm: `fin` is not a valid value; write `half-close` or `kernel`",
        );
    }

    #[test]
    fn an_empty_list_is_a_fault() {
        let urls = |value, rest| {
            check(
                &format!("mesh: m\nbrokers: {{ eu: {{ urls: {value} }} }}\nagents: {{ a: {{}} }}"),
                &format!(
                    "line 2: brokers.eu.urls: {rest}; write a list such as [stomp://mq.example.net:61613]"
                ),
            );
        };
        urls("[]", "is an empty list");
        urls("stomp://mq", "is the text `stomp://mq`, and a list is wanted");
    }
}
