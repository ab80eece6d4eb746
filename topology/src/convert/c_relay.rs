//! Reads the configuration of carbon-c-relay.

use std::collections::HashMap;
use std::path::Path;

use super::expression::Piece;
use super::{ALL, Draft, Files, NO_AGGREGATION, Place, STOP, Step, Target, split_destination};
use crate::names::plain;

/// The words that begin a statement.
pub(super) const STATEMENTS: [&str; 8] =
    ["cluster", "match", "rewrite", "aggregate", "send", "statistics", "listen", "include"];
const INCLUDES_MAX: usize = 1000;
const DEPTH_MAX: usize = 16;

struct Reader<'a> {
    draft: &'a mut Draft,
    files: Files<'a>,
    clusters: HashMap<String, Vec<Target>>,
    includes: usize,
    has_listen: bool,
}

pub(super) fn read(draft: &mut Draft, file: &Path, text: &str, files: Files<'_>) -> Result<(), String> {
    let mut reader = Reader { draft, files, clusters: HashMap::new(), includes: 0, has_listen: false };
    reader.file(file, text, 0)?;
    let at = Place::new(file, 1);
    if !reader.has_listen {
        let is_near = |target: &Target| {
            ["127.0.0.1:2003", "localhost:2003", "[::1]:2003"].iter().any(|near| target.entry.contains(near))
        };
        let port = if reader.clusters.values().flatten().any(is_near) { "2013" } else { "2003" };
        draft.listen(&at, "graphite", "", port);
        draft.check(
            &at,
            format!(
                "there is no `listen`, so the agent takes port {port}; compare it with the -p of the relay"
            ),
        );
    }
    draft.check(&at, "carbon-c-relay replaces unusual letters by `_` and removes empty segments, and Packetboat does not; mend such names at their senders");
    Ok(())
}

/// The words of each statement, with its first line.
fn statements(file: &Path, text: &str) -> Result<Vec<(Place, Vec<String>)>, String> {
    let (mut all, mut words, mut start) = (Vec::new(), Vec::new(), 0);
    for (line, number) in text.lines().zip(1..) {
        let mut rest = line.chars().peekable();
        while let Some(first) = rest.next().filter(|&char| char != '#') {
            if words.is_empty() {
                start = number;
            }
            match first {
                ';' => all.push((Place::new(file, start), std::mem::take(&mut words))),
                '"' => {
                    let (mut word, open) =
                        (String::new(), || format!("{}: a quote lacks its end", Place::new(file, number)));
                    loop {
                        match rest.next().ok_or_else(open)? {
                            '"' => break words.push(word),
                            '\\' => word.extend(rest.next()),
                            char => word.push(char),
                        }
                    }
                }
                '=' => words.push("=".to_owned()),
                _ if first.is_whitespace() => {}
                _ => {
                    let mut word = first.to_string();
                    let belongs = |word: &str, char: char| match char {
                        ' ' => word.ends_with('\\'),
                        _ => !char.is_whitespace() && !";#\"=".contains(char),
                    };
                    while let Some(char) = rest.next_if(|&char| belongs(&word, char)) {
                        word.push(char);
                    }
                    words.push(word);
                }
            }
        }
    }
    if words.is_empty() {
        Ok(all)
    } else {
        Err(format!("{}: the statement lacks its `;`", Place::new(file, start)))
    }
}

impl Reader<'_> {
    fn file(&mut self, file: &Path, text: &str, depth: usize) -> Result<(), String> {
        for (at, words) in statements(file, text)? {
            match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                [] => {}
                ["cluster", name, kind, ref members @ ..] => {
                    let targets = self.cluster(&at, name, kind, members);
                    self.clusters.insert(name.to_owned(), targets);
                }
                ["match", ref rest @ ..] => self.route(&at, rest)?,
                ["rewrite", expression, "into", new] => {
                    if !expression.contains('(')
                        && expression.replace("\\.", "").contains(['[', '.', '?', '|'])
                    {
                        self.draft.check(&at, "before version 3.9, the relay puts the new text in front of a name if the expression has no group; compare the names in Graphite");
                    }
                    self.draft.rename(&at, expression, replacement(new).as_deref(), false);
                }
                ["aggregate", ..] => self.draft.missing(&at, NO_AGGREGATION),
                ["send", "statistics", ..] | ["statistics", ..] => {
                    self.draft.check(&at, "an agent has other figures than the relay; see docs/monitoring.md for your dashboards");
                }
                ["listen", ref rest @ ..] => self.listen(&at, rest),
                ["include", path] => {
                    self.includes += 1;
                    if depth == DEPTH_MAX || self.includes > INCLUDES_MAX {
                        return Err(format!("{at}: the files include each other without end"));
                    }
                    let found = (self.files)(Path::new(path))
                        .map_err(|cause| format!("{at}: cannot read {}: {cause}", plain(path)))?;
                    if found.is_empty() {
                        self.draft.check(
                            &at,
                            format!("no file fits {}; run this where the relay runs", plain(path)),
                        );
                    }
                    found.iter().try_for_each(|(file, text)| self.file(file, text, depth + 1))?;
                }
                [first, ..] => {
                    return Err(format!("{at}: this `{}` is no statement of carbon-c-relay", plain(first)));
                }
            }
        }
        Ok(())
    }

    fn cluster(&mut self, at: &Place, name: &str, kind: &str, words: &[&str]) -> Vec<Target> {
        let draft = &mut *self.draft;
        if kind == "file" {
            draft.missing(at, "Packetboat writes no files of metrics; let a program subscribe to the agent");
            return Vec::new();
        }
        let (mut members, mut replicas, mut rest) =
            (Vec::<(String, String)>::new(), 1, words.iter().copied());
        while let Some(word) = rest.next() {
            match word {
                "replication" => replicas = rest.next().and_then(|count| count.parse().ok()).unwrap_or(0),
                "=" => {
                    if let Some(((_, instance), new)) = members.last_mut().zip(rest.next()) {
                        *instance = format!(":{new}");
                    }
                }
                "proto" | "tcp" | "type" | "linemode" | "transport" | "plain" => {}
                "dynamic" => draft.check(
                    at,
                    "no other store stands in for one that is away; its metrics wait, so give the spool room",
                ),
                "useall" => draft.missing(
                    at,
                    "`useall` sends to every address of a name; write one link for each address",
                ),
                "udp" | "syslog" | "gzip" | "lz4" | "snappy" | "ssl" | "mtls" => {
                    draft.missing(at, format!("the link writes plain lines over TCP, without `{word}`; name such a port, or run an agent at the far end"));
                    if word == "mtls" {
                        rest.nth(1);
                    }
                }
                _ if split_destination(word).1.is_empty() => {
                    members.push((format!("{word}:2003"), String::new()))
                }
                _ => members.push((word.to_owned(), String::new())),
            }
        }
        let stores: Vec<String> =
            members.iter().map(|(address, instance)| format!("{address}{instance}")).collect();
        let keys = |hash: &str| {
            [format!("hash: {hash}"), format!("replicas: {replicas}"), "relay: carbon-c-relay".to_owned()]
        };
        match kind {
            "carbon_ch" | "fnv1a_ch" | "jump_fnv1a_ch" => {
                return Vec::from_iter(draft.ring(at, name, &stores, &keys(kind)));
            }
            "any_of" if members.len() > 1 => {
                draft.missing(at, "`any_of` became a ring, which gives a name to another member; keep it for relays, and move the files of caches");
                return Vec::from_iter(draft.ring(at, name, &stores, &keys("fnv1a_ch")));
            }
            "failover" if members.len() > 1 => {
                draft.missing(at, "only the first member gets metrics, which wait while it is away; for failover, run an agent on each member and list these in `to`");
                members.truncate(1);
            }
            "forward" | "any_of" | "failover" => {}
            _ => {
                draft.missing(
                    at,
                    format!("`{}` is no known kind of cluster; write its link yourself", plain(kind)),
                );
                members.clear();
            }
        }
        let name =
            |address: &str| if members.len() == 1 { name.to_owned() } else { format!("{name}-{address}") };
        members.iter().filter_map(|(address, _)| draft.graphite(at, &name(address), address)).collect()
    }

    fn route(&mut self, at: &Place, words: &[&str]) -> Result<(), String> {
        let (words, stops) = words.strip_suffix(&["stop"]).map_or((words, false), |words| (words, true));
        let count = words.iter().take_while(|word| !["validate", "route", "send"].contains(word)).count();
        let (expressions, mut rest) = words.split_at(count);
        if let ["validate", _, "else", _, after @ ..] = rest {
            self.draft.missing(at, "rules see no values, so `validate` is left out; an agent keeps each line that is no metric as a dead letter");
            rest = after;
        }
        if let ["route", "using", _, after @ ..] = rest {
            self.draft.missing(at, "a ring hashes the whole name, so names go to other stores than with `route using`; keep the relay behind the agent");
            rest = after;
        }
        let clusters = match rest {
            [] => return Ok(()),
            ["send", "to", clusters @ ..] if !clusters.is_empty() => clusters,
            _ => return Err(format!("{at}: this `match` lacks `send to CLUSTER`")),
        };
        let mut targets = Vec::new();
        for name in clusters.iter().filter(|name| **name != "blackhole") {
            let known = self
                .clusters
                .get(*name)
                .ok_or_else(|| format!("{at}: no earlier cluster is called `{}`", plain(name)))?;
            targets.extend_from_slice(known);
        }
        let patterns = |expression: &&str| match *expression {
            "*" => Some(vec![ALL.to_owned()]),
            _ => self.draft.patterns(at, expression, false),
        };
        let names: Vec<String> = expressions.iter().filter_map(patterns).flatten().collect();
        let stops = stops || clusters[0] == "blackhole";
        match clusters {
            _ if names.is_empty() => {}
            ["blackhole"] => self.draft.step(at, Step::Drop(names)),
            _ => self.draft.step(at, Step::Send { names, targets, skips: if stops { STOP } else { 0 } }),
        }
        Ok(())
    }

    fn listen(&mut self, at: &Place, words: &[&str]) {
        self.has_listen = true;
        if let Some(word) = words.iter().find(|word| ["gzip", "lz4", "snappy", "ssl", "mtls"].contains(word))
        {
            let fix = "for TLS, add `listen.graphite+tls` with a certificate; for compression, run an agent at the sender";
            return self.draft.missing(at, format!("this listener has `{word}`; {fix}"));
        }
        for three in words.windows(3) {
            match *three {
                [path, "proto", "unix"] => self.draft.listen_on(at, "unix", path.to_owned()),
                [port, "proto", _] if port.parse::<u16>().is_ok() => {
                    self.draft.listen(at, "graphite", "", port)
                }
                [address, "proto", _] => {
                    let (host, port, _) = split_destination(address);
                    self.draft.listen(at, "graphite", host, if port.is_empty() { "2003" } else { port });
                }
                _ => {}
            }
        }
    }
}

/// Reads `\1` and `\g{1}`. `None` if the text changes the case or the dots of a group.
fn replacement(text: &str) -> Option<Vec<Piece>> {
    let mut parts = text.split('\\');
    let mut pieces: Vec<Piece> = parts.next()?.chars().map(Piece::Letter).collect();
    for part in parts {
        let (number, letters) = match part.strip_prefix("g{") {
            Some(rest) => rest.split_once('}')?,
            None => part.split_at(part.find(|char: char| !char.is_ascii_digit()).unwrap_or(part.len())),
        };
        pieces.push(Piece::Group(number.parse().ok().filter(|number| *number > 0)?));
        pieces.extend(letters.chars().map(Piece::Letter));
    }
    (!text.contains('$')).then_some(pieces)
}
