//! Parses carbon-c-relay configurations. In its source, `conffile.y` defines the grammar and `router.c` the semantics.

mod added_tags;
mod cluster;
mod statements;

use std::collections::HashMap;
use std::path::{self, Path};
use std::rc::Rc;

use regex_automata::meta::Regex;
use topology::names::plain;

use super::condition::{Condition, regex};
use super::expression::{Dialect, Expression};
use super::relay::Program;
use super::relay::{Listener, Relay};
use super::target::{Target, split_destination};
use super::{Draft, Host, Place, quoted};
use cluster::Cluster;
use statements::bare;

/// The words that begin a statement.
pub(super) const STATEMENTS: [&str; 8] =
    ["cluster", "match", "rewrite", "aggregate", "send", "statistics", "listen", "include"];
/// A `validate` that accepts all these values is assumed to check only that the value is numeric.
const VALUES: [&str; 6] = ["0", "1", "42", "1234567890", "0.25", "-3.5"];
const CLIENT_CA: &str = "/etc/packetboat/client-ca.pem";

/// A `match` or an `aggregate`.
#[derive(Default)]
struct Route<'s> {
    expressions: &'s [&'s str],
    validate: Option<&'s str>,
    using: Option<&'s str>,
    clusters: Vec<Cluster<'s>>,
    stops: bool,
}

enum Action<'s> {
    Match(Route<'s>),
    Aggregate(Route<'s>),
    Rewrite(&'s str, &'s str),
}

struct Reader<'s> {
    draft: &'s mut Draft,
    host: &'s dyn Host,
    clusters: HashMap<&'s str, Cluster<'s>>,
    /// Keyed by cluster name and `hash_as`.
    targets: HashMap<(&'s str, Option<String>), Vec<Rc<Target>>>,
    relay: Relay,
}

pub(super) fn read(
    draft: &mut Draft,
    file: &Path,
    text: &str,
    host: &dyn Host,
) -> Result<Vec<Relay>, String> {
    let statements = statements::read(draft, file, text, host)?;
    let statements = Vec::from_iter(
        statements.iter().map(|(at, words)| (at, Vec::from_iter(words.iter().map(String::as_str)))),
    );
    let relay = Relay { program: Some(Program::CRelay(file.to_owned())), ..Relay::default() };
    let mut reader = Reader { draft, host, clusters: HashMap::new(), targets: HashMap::new(), relay };
    let (mut actions, mut listens, mut figures) = (Vec::new(), Vec::new(), None);
    for &(at, ref words) in &statements {
        match words[..] {
            [] => {}
            ["cluster", name, kind, ref words @ ..] => {
                if reader.clusters.insert(bare(name), Cluster { at, name: bare(name), kind, words }).is_some()
                {
                    return Err(format!("{at}: duplicate cluster name `{}`", plain(bare(name))));
                }
            }
            ["match", ref rest @ ..] => actions.push((at, Action::Match(reader.route(at, rest)?))),
            ["aggregate", ..] => actions.push((at, Action::Aggregate(reader.destinations(at, words)?))),
            ["rewrite", old, "into", new] => actions.push((at, Action::Rewrite(bare(old), bare(new)))),
            ["send", "statistics", ..] | ["statistics", ..] => {
                figures = Some((at, reader.destinations(at, words)?))
            }
            ["listen", ref rest @ ..] => listens.push((at, rest)),
            [first, ..] => {
                return Err(format!(
                    "{at}: this `{}` statement is not valid in carbon-c-relay",
                    plain(first)
                ));
            }
        }
    }
    let is_last = |(_, action): &(_, Action<'_>)| matches!(action, Action::Match(route) if route.is_last());
    actions.truncate(actions.iter().position(is_last).map_or(usize::MAX, |last| last + 1));
    while actions.pop_if(|(_, action)| action.is_idle()).is_some() {}
    if let Some((at, _)) = actions.iter().find(|(_, action)| matches!(action, Action::Aggregate(_))) {
        let ports = listens
            .iter()
            .flat_map(|(_, words)| *words)
            .filter_map(|it| it.rsplit(':').next()?.parse::<u16>().ok());
        reader.draft.taken_ports.extend(ports);
        return Ok(reader.behind_aggregator(at, &actions));
    }
    let top = Place::new(file, 1);
    reader.steps(&top, &actions);
    figures.iter().for_each(|(at, route)| reader.figures(at, route));
    reader.listeners(&top, &listens);
    Ok(vec![reader.relay])
}

impl Route<'_> {
    fn is_last(&self) -> bool {
        self.stops && self.expressions.iter().any(|it| ["*", ".*", "^.*", "^.*$"].contains(&bare(it)))
    }
}

impl Action<'_> {
    /// Whether the action has no effect if it comes last.
    fn is_idle(&self) -> bool {
        match self {
            Self::Match(route) => route.clusters.is_empty(),
            Self::Aggregate(_) => false,
            Self::Rewrite(..) => true,
        }
    }
}

impl<'s> Reader<'s> {
    /// Reads the `send to CLUSTER… [stop]` at the end of a statement.
    fn destinations(&self, at: &Place, words: &[&str]) -> Result<Route<'s>, String> {
        let start = words.windows(2).position(|two| matches!(two, ["send" | "statistics", "to"]));
        let mut route = Route::default();
        for name in start.map_or(&[][..], |start| &words[start + 2..]) {
            match self.clusters.get(bare(name)) {
                _ if ["stop", "blackhole", "\"blackhole"].contains(name) => route.stops = true,
                Some(cluster) => route.clusters.push(*cluster),
                None => {
                    return Err(format!(
                        "{at}: cluster `{}` is not defined before this statement",
                        plain(bare(name))
                    ));
                }
            }
        }
        Ok(route)
    }

    fn route(&self, at: &Place, words: &'s [&'s str]) -> Result<Route<'s>, String> {
        let count = words.iter().take_while(|word| !["validate", "route", "send"].contains(word)).count();
        let (expressions, mut rest) = words.split_at(count);
        let mut route = Route { expressions, ..self.destinations(at, rest)? };
        if let ["validate", expression, "else", _, after @ ..] = rest {
            (route.validate, rest) = (Some(bare(expression)), after);
        }
        if let ["route", "using", name, after @ ..] = rest {
            (route.using, rest) = (Some(bare(name)), after);
        }
        match rest {
            [] | ["stop"] | ["send", "to", _, ..] if count > 0 => Ok(route),
            _ => Err(format!("{at}: expected `match EXPRESSION send to CLUSTER`")),
        }
    }

    fn steps(&mut self, top: &Place, actions: &[(&Place, Action<'s>)]) {
        self.relay.change(self.draft, top, "clean: \"**\"".to_owned());
        self.draft.check(top, "the `clean` rule sanitizes names as the relay does; if the relay runs with -c, add those characters to `allow`");
        let mut tag_added = None;
        for (at, action) in actions {
            match action {
                Action::Match(route) => self.send(at, route, tag_added),
                Action::Rewrite(old, new) => {
                    if let Some(added) = tag_added.filter(|_| added_tags::affect_rewrite(old)) {
                        added_tags::note_match(self.draft, at, added);
                    }
                    tag_added = tag_added.or(new.contains(';').then_some(*at));
                    if let Some(rule) = self.rename(at, old, new) {
                        self.relay.change(self.draft, at, rule);
                    }
                }
                Action::Aggregate(_) => {}
            }
        }
    }

    /// Translates a `match`. `tag_added` is the first earlier `rewrite` that adds a tag.
    fn send(&mut self, at: &Place, route: &Route<'s>, tag_added: Option<&Place>) {
        let is_passable = route.validate.is_none_or(|expression| self.validate(at, expression));
        for expression in route.expressions.iter().map(|word| bare(word)) {
            if let Some(added) = tag_added.filter(|_| added_tags::affect_match(expression)) {
                added_tags::note_match(self.draft, at, added);
            } else if expression.contains(';') {
                self.draft.check(
                    at,
                    "the relay matches tags only if its -c option includes `;`; if so, replace `regex` with `regex+tags`",
                );
            }
            let source = if expression == "*" { "" } else { expression };
            let Some(when) = self.draft.condition(at, source, Dialect::Posix) else { continue };
            let hash_as = route.using.and_then(|name| self.rename(at, expression, name));
            let clusters = route.clusters.iter().filter(|_| is_passable);
            let targets = Vec::from_iter(clusters.flat_map(|cluster| self.targets(cluster, hash_as.clone())));
            let hashed_tag = tag_added.or(route.using.filter(|name| name.contains(';')).map(|_| at));
            if let Some(added) = hashed_tag.filter(|_| targets.iter().any(|it| it.hashes_names())) {
                added_tags::note_hash(self.draft, at, added);
            }
            self.relay.send(at, when, targets, route.stops || (!is_passable && route.clusters.is_empty()));
        }
    }

    fn targets(&mut self, cluster: &Cluster<'s>, hash_as: Option<String>) -> Vec<Rc<Target>> {
        let entry = self.targets.entry((cluster.name, hash_as));
        entry
            .or_insert_with_key(|(_, hash_as)| cluster.targets(self.draft, self.host, hash_as.as_deref()))
            .clone()
    }

    /// Whether any metric can pass this check of its value and timestamp. An agent has no equivalent, but accepts only
    /// numbers anyway.
    fn validate(&mut self, at: &Place, source: &str) -> bool {
        let expression = self.draft.expression(at, source, Dialect::Posix);
        let Some(regex) = expression.and_then(|it| Regex::new(&it.text).ok()) else { return true };
        let refused = Vec::from_iter(
            VALUES.into_iter().filter(|value| !regex.is_match(&format!("{value} 1789012345"))),
        );
        if refused == VALUES && source.replace("[[:", "").contains("[:space:]") {
            self.draft.check(at, "no metric passes this `validate`, so the route sends nothing; if that is unintended, use `[[:space:]]` and convert again");
            return false;
        }
        match refused.first() {
            None => self.draft.check(at, "`validate` is omitted because an agent only accepts numbers; it may accept more than the relay, such as exponents and tagged names"),
            Some(value) => self.draft.missing(at, format!("this `validate` rejects values such as {value}, but an agent accepts any number; remove it if that is acceptable")),
        }
        true
    }

    /// Returns the keys of a rule that replaces the first match of `old`.
    fn rename(&mut self, at: &Place, old: &str, new: &str) -> Option<String> {
        if !old.contains('(') && old.replace("\\.", "").contains(['[', '.', '?', '|', '*', '+']) {
            self.draft.check(at, "without a capture group, the relay may replace a part of the name other than the match; compare the names in Graphite");
        }
        let expression = self.draft.longest(at, if old == "*" { "^" } else { old })?;
        let to = replacement(new, &expression);
        Some(format!("rename: {}, to: {}", quoted(&regex(&expression.text, false)), quoted(&to)))
    }

    fn figures(&mut self, at: &Place, route: &Route<'s>) {
        self.draft.check(
            at,
            "an agent's self-metrics differ from the relay's statistics; see docs/monitoring.md to update your dashboards",
        );
        let clusters = route.clusters.iter().filter(|cluster| cluster.foreign_word().is_none());
        self.relay.figures = clusters.flat_map(|cluster| self.targets(cluster, None)).collect();
    }

    /// Places agents behind a relay that aggregates. The relay keeps all its statements, because any of them may feed
    /// an `aggregate` or process its output; only its clusters change. A line does not identify its cluster, so each
    /// cluster gets its own agent.
    fn behind_aggregator(&mut self, at: &Place, actions: &[(&Place, Action<'s>)]) -> Vec<Relay> {
        let routes = actions.iter().filter_map(|(_, action)| match action {
            Action::Match(route) | Action::Aggregate(route) => Some(route),
            Action::Rewrite(..) => None,
        });
        let uses = routes
            .flat_map(|route| route.clusters.iter().map(|it| (it, route.using.is_some() && it.is_ring())));
        let mut uses = Vec::from_iter(uses);
        uses.sort_by_key(|&(cluster, has_using)| (cluster.at, cluster.name, !has_using));
        uses.dedup_by_key(|(cluster, _)| cluster.name);
        for (cluster, _) in uses.extract_if(.., |(it, has_using)| *has_using || it.foreign_word().is_some()) {
            self.draft.check(
                cluster.at,
                "this cluster cannot be replaced by an agent behind the relay; leave it unchanged",
            );
        }
        self.draft.missing(at, "Packetboat does not aggregate, so the relay stays in front of the agent; change only the clusters listed in the other notes");
        let clusters =
            Vec::from_iter(uses.into_iter().map(|(cluster, _)| (cluster, self.targets(cluster, None))));
        let relay = |(cluster, targets): (&Cluster<'_>, _)| {
            let (mut relay, address) = Relay::behind_aggregator(self.draft, cluster.at, "graphite");
            self.draft.check(
                cluster.at,
                format!("replace this statement with `cluster \"{}\" forward {address};`", cluster.name),
            );
            relay.send(cluster.at, Condition::default(), targets, true);
            Relay { instance: cluster.name.to_owned(), ..relay }
        };
        clusters.into_iter().filter(|(_, targets)| !targets.is_empty()).map(relay).collect()
    }

    fn listeners(&mut self, top: &Place, listens: &[(&Place, &[&str])]) {
        for (at, words) in listens {
            words.split(|word| *word == "type").for_each(|words| self.listen(at, words));
        }
        if listens.is_empty() {
            let port = self.draft.free_port(2003).to_string();
            self.listen(top, &[&port, "proto", "tcp", &port, "proto", "udp"]);
            self.draft.check(top, format!("there is no `listen`, so the agent listens on port {port}; check this against the relay's -p option"));
        }
        self.relay.note_ipv6(self.draft);
    }

    fn listen(&mut self, at: &Place, words: &[&str]) {
        let Self { draft, relay, .. } = self;
        if let Some(word) = words.iter().find(|word| ["gzip", "bzip2", "lzo", "lz4", "snappy"].contains(word))
        {
            return draft.missing(at, format!("agents do not accept `{word}`; replace the sending relays with agents, which also compress"));
        }
        let whole = |path: &str| path::absolute(bare(path)).unwrap_or_default().display().to_string();
        let tls = words.windows(2).find(|two| ["ssl", "mtls"].contains(&two[0])).map(|two| {
            let file = quoted(&whole(two[1]));
            draft
                .check(at, format!("the agent accepts TLS 1.2 and 1.3; give its user read access to {file}"));
            let ca = (two[0] == "mtls").then(|| {
                draft
                    .check(at, format!("copy the CA certificates from the relay's -C option to {CLIENT_CA}"));
                format!(", client_ca: {CLIENT_CA}")
            });
            format!("cert: {file}, key: {file}{}", ca.unwrap_or_default())
        });
        let earlier = relay.listeners.len();
        for three in words.windows(3).filter(|three| three[1] == "proto") {
            let (host, port) = match split_destination(bare(three[0])) {
                (port, "", _) if port.parse::<u16>().is_ok() => ("", port),
                (host, "", _) => (host, "2003"),
                (host, port, _) => (host, port),
            };
            match (three[2], &tls) {
                ("unix", None) => relay.listeners.push(Listener::new(at, "unix", whole(three[0]))),
                ("unix", Some(_)) => draft.missing(
                    at,
                    "agents do not support TLS on a Unix socket; add `listen.unix` for plaintext",
                ),
                ("udp", _) => relay.listen(draft, at, "udp", host, port),
                (_, None) => relay.listen(draft, at, "graphite", host, port),
                (_, Some(_)) => relay.listen(draft, at, "graphite+tls", host, port),
            }
        }
        relay.listeners[earlier..].iter_mut().for_each(|listener| listener.tls.clone_from(&tls));
    }
}

/// Translates `\1`, `\g{1}`, `\_1`, `\^1` and `\.1` as `router_rewrite_metric` interprets them. A backreference that
/// directly follows another inherits its modifiers and cannot have its own. An unknown group expands to nothing.
fn replacement(text: &str, expression: &Expression) -> String {
    #[derive(Default)]
    struct Escape {
        case: &'static str,
        dots: &'static str,
        number: Option<usize>,
        has_g: bool,
    }
    let (mut to, mut escape) = (String::new(), None::<Escape>);
    for char in text.chars().chain(['\n']) {
        if let Some(Escape { case, dots, number, has_g }) = &mut escape {
            let is_new = number.is_none() && case.is_empty() && dots.is_empty();
            let group = number.unwrap_or(0);
            match (char, char.to_digit(10)) {
                (_, Some(digit)) => *number = Some(group.saturating_mul(10).saturating_add(digit as usize)),
                ('_', _) if is_new => *case = ":lower",
                ('^', _) if is_new => *case = ":upper",
                ('.', _) if number.is_none() => *dots = ":nodots",
                ('g', _) if group == 0 => *has_g = true,
                ('{', _) if group == 0 && *has_g => {}
                _ => {
                    if group > 0 && expression.group(&group.to_string()).is_some() {
                        to += &format!("${{{group}{case}{dots}}}");
                    }
                    *number = number.map(|_| 0);
                    let is_brace = char == '}' && *has_g;
                    escape.take_if(|_| char != '\\');
                    if is_brace {
                        continue;
                    }
                }
            }
        }
        match char {
            _ if escape.is_some() => {}
            '\\' => escape = Some(Escape::default()),
            '$' => to += "$$",
            '\n' => {}
            _ => to.push(char),
        }
    }
    to
}
