//! A value of the file together with its place. Each method that reads it returns the wanted type or reports
//! a fault.

use super::fault_list::{Checked, FaultList, FaultText, Reported};
use crate::fault::Fault;
use crate::names::{NAME_RULE, is_name, plain};
use crate::yaml::{Node, Placed, entry_path, is_extension, item_path};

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

    pub(crate) fn fault(&self, message: impl Into<String>, fix: impl Into<String>) -> Reported {
        self.write(FaultText::new(message, fix))
    }

    fn write(&self, FaultText { message, fix }: FaultText) -> Reported {
        self.fault_list.write(Fault { path: self.path.clone(), line: self.placed.line, message, fix })
    }

    /// Reports a fault of one key in this map: a key that is missing, or one that should not be there.
    pub(crate) fn fault_at(&self, key: &str, message: impl Into<String>, fix: impl Into<String>) -> Reported {
        let line = match self.node() {
            Node::Map(map) => map.iter().find(|(entry, _)| entry == key).and_then(|(_, value)| value.line),
            _ => None,
        };
        let path = entry_path(&self.path, key);
        let (message, fix) = (message.into(), fix.into());
        self.fault_list.write(Fault { path, line: line.or(self.placed.line), message, fix })
    }

    fn wrong_type(&self, wanted: &str, fix: impl Into<String>) -> Reported {
        self.fault(format!("is {}, and {wanted} is wanted", self.description()), fix)
    }

    fn description(&self) -> String {
        match self.node() {
            Node::Null => "empty".to_owned(),
            Node::Flag(flag) => format!("the flag {flag}"),
            Node::Number(number) => format!("the number {number}"),
            Node::Text(text) => format!("the text `{}`", plain(text)),
            Node::List(_) => "a list".to_owned(),
            Node::Map(_) => "a map".to_owned(),
        }
    }

    /// A text that is not empty and has no control characters, so that it fits a header and a log line.
    pub(crate) fn text(&self) -> Checked<&'c str> {
        match self.node() {
            Node::Text(text) if text.trim().is_empty() => {
                Err(self.fault("is empty", "write a text, or remove the key"))
            }
            Node::Text(text) if text.contains(char::is_control) => {
                let message = format!("`{}` holds a control character", plain(text));
                Err(self.fault(message, "write it as one line of plain text"))
            }
            Node::Text(text) => Ok(text),
            Node::Flag(_) | Node::Number(_) => Err(self.wrong_type("a text", "put it in quotes")),
            Node::Null => Err(self.wrong_type("a text", "write one, or remove the key")),
            Node::List(_) | Node::Map(_) => Err(self.wrong_type("a text", "write one text")),
        }
    }

    /// A text that `parser` accepts. A number counts as a text here: `20` may lack a unit, not quotes.
    pub(crate) fn parse<T>(&self, parser: impl FnOnce(&str) -> Result<T, FaultText>) -> Checked<T> {
        let text = match self.node() {
            Node::Number(number) => number,
            _ => self.text()?,
        };
        self.checked(parser(text))
    }

    /// Reports a complaint about this value.
    pub(crate) fn checked<T>(&self, parsed: Result<T, FaultText>) -> Checked<T> {
        parsed.map_err(|complaint| self.write(complaint))
    }

    pub(crate) fn name(&self) -> Checked<String> {
        let text = self.text()?;
        if !is_name(text) {
            return Err(self.fault(format!("`{}` is not a valid name", plain(text)), NAME_RULE));
        }
        Ok(text.to_owned())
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
    pub(crate) fn count(&self, most: usize) -> Checked<usize> {
        let Node::Number(number) = self.node() else {
            return Err(self.wrong_type("a number", format!("write a whole number from 1 to {most}")));
        };
        match number.parse() {
            Ok(count) if (1..=most).contains(&count) => Ok(count),
            _ => {
                let fix = format!("write a whole number from 1 to {most}");
                Err(self.fault(format!("{number} is out of range"), fix))
            }
        }
    }

    /// One of the given words.
    pub(crate) fn choice<T: Copy>(&self, choices: &[(&str, T)]) -> Checked<T> {
        let text = self.text()?;
        let found = choices.iter().find(|(word, _)| *word == text);
        found.map(|(_, choice)| *choice).ok_or_else(|| {
            let words: Vec<_> = choices.iter().map(|(word, _)| format!("`{word}`")).collect();
            self.fault(
                format!("`{}` is not a valid value", plain(text)),
                format!("write {}", words.join(" or ")),
            )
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
