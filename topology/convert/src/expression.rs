//! Translates POSIX, Python and Go regular expressions to the topology's regex syntax.

use std::cmp::Reverse;
use std::collections::{HashSet, VecDeque};

use regex_automata::hybrid::dfa::DFA;
use regex_automata::util::{start, syntax};
use regex_automata::{Anchored, MatchKind};
use regex_syntax::hir::{Hir, HirKind};
use topology::names::plain;

use super::condition::{Condition, Names};
use super::{Draft, Place};

/// Maximum number of state pairs to visit when searching for a name with a longer match.
const STATES_MAX: usize = 2000;

/// A regex dialect. All except `Posix` also match against tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    /// POSIX extended regular expressions, as implemented by glibc.
    Posix,
    Python,
    /// Python, case-insensitive.
    PythonAnyCase,
    Go,
}

/// A valid expression in the syntax of a topology.
pub(super) struct Expression {
    pub(super) text: String,
    pub(super) tree: Hir,
}

impl Expression {
    /// Returns the index of the capture group `name`, which may be a number.
    pub(super) fn group(&self, name: &str) -> Option<usize> {
        fn named(tree: &Hir, name: &str) -> Option<usize> {
            match tree.kind() {
                HirKind::Capture(it) if it.name.as_deref() == Some(name) => Some(it.index as usize),
                kind => kind.subs().iter().find_map(|part| named(part, name)),
            }
        }
        let groups = self.tree.properties().explicit_captures_len();
        name.parse().ok().filter(|number| *number <= groups).or_else(|| named(&self.tree, name))
    }
}

impl Draft {
    /// Translates a regex. On failure, adds a note and returns `None`.
    pub(super) fn expression(&mut self, at: &Place, source: &str, dialect: Dialect) -> Option<Expression> {
        let text = tokens(source, dialect).concat();
        if dialect == Dialect::Posix
            && ["\\d", "\\D", "[\\w", "*?", "+?"].iter().any(|it| source.contains(it))
            && !is_perl(source)
        {
            self.check(at, format!("`{}` is interpreted as in libc, where `\\d` is the letter d and there are no lazy quantifiers; if `carbon-c-relay -v` shows another regex library, copy the expression unchanged", plain(source)));
        }
        let why = match regex_syntax::parse(&text) {
            Ok(tree) => return Some(Expression { text, tree }),
            Err(regex_syntax::Error::Parse(error)) => error.kind().to_string(),
            Err(regex_syntax::Error::Translate(error)) => error.kind().to_string(),
            Err(other) => other.to_string(),
        };
        self.misrouted(at, format!("`{}` is omitted: {why}; rewrite it and convert again", plain(source)));
        None
    }

    pub(super) fn names(&mut self, at: &Place, source: &str, dialect: Dialect) -> Option<Names> {
        let Expression { text, tree } = self.expression(at, source, dialect)?;
        Some(Names::of(&text, &tree, dialect != Dialect::Posix, dialect == Dialect::PythonAnyCase))
    }

    /// Returns the condition that `source` matches. A negative lookahead at a fixed position becomes an exclusion.
    pub(super) fn condition(&mut self, at: &Place, source: &str, dialect: Dialect) -> Option<Condition> {
        let (mut source, mut none) = (source.to_owned(), Vec::new());
        while let Some((rest, exception)) = without_look_ahead(&source) {
            none.push(self.names(at, &exception, dialect)?);
            source = rest;
        }
        Some(Condition { none, ..self.names(at, &source, dialect)?.into() })
    }

    /// Translates a POSIX regex used in a rewrite. POSIX matching is leftmost-longest, while a topology uses
    /// leftmost-first, so longer alternatives are moved to the front where that changes the result.
    pub(super) fn longest(&mut self, at: &Place, source: &str) -> Option<Expression> {
        let mut expression = self.expression(at, source, Dialect::Posix)?;
        if let Some(name) = cut_short(&expression.text).filter(|_| !is_perl(source)) {
            let sorted = longest_first(&tokens(source, Dialect::Posix));
            match cut_short(&sorted) {
                None => expression.text = sorted,
                Some(_) => self.check(at, format!("the relay replaces the longest match of `{}`, but Packetboat replaces a shorter one in names such as `{name}`; test your names with --verify", plain(source))),
            }
        }
        Some(expression)
    }
}

/// libc rejects `(?`, so a carbon-c-relay that accepts it was built with PCRE or Oniguruma.
fn is_perl(source: &str) -> bool {
    source.replace("\\(", "").contains("(?")
}

/// Splits `^a\.(?!b)c` into `^a\.c` and `^a\.(?:b)`. Also supports `^((?!b).)*$`.
fn without_look_ahead(source: &str) -> Option<(String, String)> {
    let (before, after) = source.split_once("(?!")?;
    let (after, mut depth) = (tokens(after, Dialect::Python), 1);
    let depths = Vec::from_iter(after.iter().map(|token| {
        depth += i32::from(token == "(") - i32::from(token == ")");
        depth
    }));
    let end = depths.iter().position(|depth| *depth == 0)?;
    let (inner, rest) = (after[..end].concat(), after[end + 1..].concat());
    if ["^(", "^(?:"].contains(&before) && [".)*$", ".)+$"].contains(&&*rest) {
        return Some((String::new(), inner));
    }
    let segments = before.replace("[^.]+\\.", "").replace("[^.]*\\.", "");
    let is_fixed = before.starts_with('^') && !segments.contains(['*', '+', '?', '{', '(', '|']);
    let has_choice = after.iter().zip(depths).any(|(token, depth)| token == "|" && depth == 0);
    (is_fixed && !has_choice && !rest.starts_with(['*', '+', '?', '{']))
        .then(|| (format!("{before}{rest}"), format!("{before}(?:{inner})")))
}

/// Splits `source` into characters, escapes and character classes, each translated to the topology's syntax.
fn tokens(source: &str, dialect: Dialect) -> Vec<String> {
    let dialect = if dialect == Dialect::Posix && is_perl(source) { Dialect::Go } else { dialect };
    let (mut all, mut rest) = (Vec::<String>::new(), source);
    while let Some(char) = next(&mut rest) {
        let repeats = |token: &String| token.starts_with(['*', '+', '?', '{']);
        all.push(match char {
            '\\' => escape(&mut rest, dialect),
            '[' => class(&mut rest, dialect),
            '{' => count(&mut rest, dialect).unwrap_or_else(|| letter('{')),
            '?' if dialect == Dialect::Posix && all.last().is_some_and(repeats) => "{0,1}".to_owned(),
            _ if char.is_whitespace() => letter(char),
            _ => char.to_string(),
        });
    }
    all
}

fn next(rest: &mut &str) -> Option<char> {
    rest.chars().next().inspect(|char| *rest = &rest[char.len_utf8()..])
}

fn letter(char: char) -> String {
    match char.is_whitespace() {
        true => format!("\\x{{{:x}}}", u32::from(char)),
        false => regex_syntax::escape(&char.to_string()),
    }
}

/// Parses the escape sequence after a backslash.
fn escape(rest: &mut &str, dialect: Dialect) -> String {
    use Dialect::{Go, Posix};
    let Some(char) = next(rest) else { return "\\".to_owned() };
    let mut up_to = |end: &str| {
        let text;
        (text, *rest) = rest.split_once(end).unwrap_or((rest, ""));
        text
    };
    match (char, dialect) {
        ('w', Posix | Go) => "[0-9A-Za-z_]".to_owned(),
        ('W', Posix | Go) => "[^0-9A-Za-z_]".to_owned(),
        ('d', Go) => "[0-9]".to_owned(),
        ('Q', Go) => up_to("\\E").chars().map(letter).collect(),
        ('s' | 'S' | 'b' | 'B' | '<' | '>' | '1'..='9', Posix) => format!("\\{char}"),
        ('`', Posix) => "^".to_owned(),
        ('\'', Posix) => "$".to_owned(),
        _ if dialect == Posix || !char.is_ascii_alphanumeric() => letter(char),
        ('Z', _) => "$".to_owned(),
        _ => match rest.split_once('}').filter(|_| "pPx".contains(char) && rest.starts_with('{')) {
            Some((name, after)) => {
                *rest = after;
                format!("\\{char}{name}}}")
            }
            None => format!("\\{char}"),
        },
    }
}

/// Parses the repetition count after a `{`, if there is one.
fn count(rest: &mut &str, dialect: Dialect) -> Option<String> {
    let (numbers, after) = rest.split_once('}')?;
    let zero = if numbers.starts_with(',') && dialect != Dialect::Go { "0" } else { "" };
    let numbers = format!("{zero}{numbers}");
    let (least, most) = numbers.split_once(',').unwrap_or((&numbers, ""));
    (!least.is_empty() && least.bytes().chain(most.bytes()).all(|byte| byte.is_ascii_digit())).then(|| {
        *rest = after;
        format!("{{{numbers}}}")
    })
}

/// Parses the character class after a `[`. In POSIX, a backslash inside a class is literal.
fn class(rest: &mut &str, dialect: Dialect) -> String {
    let open = rest.strip_prefix('^').inspect(|after| *rest = after).map_or("[", |_| "[^");
    let (mut items, mut starts_range) = (Vec::<String>::new(), false);
    while let Some(char) = next(rest) {
        let has_names =
            matches!(dialect, Dialect::Posix | Dialect::Go) && char == '[' && rest.starts_with(':');
        let is_set =
            char == '\\' && dialect != Dialect::Posix && rest.starts_with(['w', 'W', 'd', 'D', 's', 'S']);
        let item = match (char, has_names.then(|| rest.split_once(":]")).flatten()) {
            (_, Some((name, after))) => {
                *rest = after;
                format!("[{name}:]")
            }
            (']', _) if !items.is_empty() => return format!("{open}{}]", items.concat()),
            ('\\', _) if dialect != Dialect::Posix => escape(rest, dialect),
            ('-', _) if starts_range && !rest.starts_with(']') => "-".to_owned(),
            ('.' | '+' | '|', _) => char.to_string(),
            _ => letter(char),
        };
        starts_range = !is_set && !has_names && item != "-" && items.last().is_none_or(|last| last != "-");
        items.push(item);
    }
    format!("{open}{}", items.concat())
}

/// Sorts the alternatives of each group longest first, unless they contain groups, which would be renumbered.
fn longest_first(tokens: &[String]) -> String {
    let (mut text, mut is_open) = (String::new(), true);
    for part in tokens.split_inclusive(|token| token == "(" || token == ")") {
        let end = part.last().filter(|last| ["(", ")"].contains(&last.as_str())).map_or("", String::as_str);
        let mut choices = Vec::from_iter(part[..part.len() - end.len()].split(|token| token == "|"));
        if is_open && end != "(" {
            choices.sort_by_key(|choice| Reverse(choice.len()));
        }
        text += &Vec::from_iter(choices.iter().map(|choice| choice.concat())).join("|");
        text += end;
        is_open = end == "(";
    }
    text
}

/// Finds a name that `expression` can match in full, but whose leftmost-first match is shorter. Uses a breadth-first
/// search over the product of two automata.
fn cut_short(expression: &str) -> Option<String> {
    let automaton = |kind| {
        // Clearing the cache would invalidate the state IDs stored here.
        let config = DFA::config().match_kind(kind).minimum_cache_clear_count(Some(0));
        let syntax = syntax::Config::new().unicode(false).utf8(false);
        let automaton = DFA::builder().configure(config).syntax(syntax).build(expression).ok()?;
        let mut cache = automaton.create_cache();
        let start = automaton.start_state(&mut cache, &start::Config::new().anchored(Anchored::Yes)).ok()?;
        Some((automaton, cache, start))
    };
    let (first, mut first_cache, first_start) = automaton(MatchKind::LeftmostFirst)?;
    let (any, mut any_cache, any_start) = automaton(MatchKind::All)?;
    let mut letters = Vec::from_iter((b'a'..=b'z').chain(b'A'..=b'Z').chain(*b"0123456789.-_:#"));
    letters.dedup_by_key(|letter| any.byte_classes().get(*letter));
    let (mut seen, mut open) = (HashSet::new(), VecDeque::from([(first_start, any_start, String::new())]));
    while let Some((one, other, name)) = open.pop_front().filter(|_| seen.len() < STATES_MAX) {
        if any.next_eoi_state(&mut any_cache, other).ok()?.is_match()
            && !first.next_eoi_state(&mut first_cache, one).ok()?.is_match()
        {
            return Some(name);
        }
        for &letter in &letters {
            let one = first.next_state(&mut first_cache, one, letter).ok()?;
            let other = any.next_state(&mut any_cache, other, letter).ok()?;
            if seen.insert((one, other)) {
                open.push_back((one, other, format!("{name}{}", char::from(letter))));
            }
        }
    }
    None
}
