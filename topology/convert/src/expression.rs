//! Translates POSIX, Python and Go regular expressions to the topology's regex syntax.

use std::cmp::Reverse;
use std::collections::{HashSet, VecDeque};

use regex_automata::hybrid::LazyStateID;
use regex_automata::hybrid::dfa::{Cache, DFA};
use regex_automata::util::{start, syntax};
use regex_automata::{Anchored, MatchKind};
use regex_syntax::hir::{Hir, HirKind};
use topology::names::escape_for_message;

use super::condition::{NameCondition, NameConditionPattern};
use super::{RelayConfigLocation, RelayConversionDraft};

/// Maximum number of state pairs to visit when searching for a name with a longer match.
const MAX_SEARCH_STATES: usize = 2000;
/// The characters that begin a quantifier.
const QUANTIFIER_CHARS: [char; 4] = ['*', '+', '?', '{'];

/// A regex dialect. All except `Posix` also match against tags.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RegexDialect {
    /// POSIX extended regular expressions, as implemented by glibc.
    Posix,
    Python,
    /// Python, case-insensitive.
    PythonIgnoreCase,
    Go,
}

/// A valid expression in the syntax of a topology.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct TranslatedRegex {
    pub(super) text: String,
    pub(super) tree: Hir,
}

impl TranslatedRegex {
    /// Returns the index of the capture group `name`, which may be a number.
    pub(super) fn group_index(&self, name: &str) -> Option<usize> {
        let group_count = self.tree.properties().explicit_captures_len();
        match name.parse() {
            Ok(index) if index <= group_count => Some(index),
            _ => find_named_group(&self.tree, name),
        }
    }
}

fn find_named_group(tree: &Hir, name: &str) -> Option<usize> {
    match tree.kind() {
        HirKind::Capture(group) if group.name.as_deref() == Some(name) => Some(group.index as usize),
        kind => kind.subs().iter().find_map(|child| find_named_group(child, name)),
    }
}

impl RelayConversionDraft {
    /// Translates a regex. On failure, adds a note and returns `None`.
    pub(super) fn translate_regex(
        &mut self,
        location: &RelayConfigLocation,
        source: &str,
        dialect: RegexDialect,
    ) -> Option<TranslatedRegex> {
        let depends_on_library = ["\\d", "\\D", "[\\w", "*?", "+?"]
            .iter()
            .any(|syntax| source.contains(syntax));
        if dialect == RegexDialect::Posix && depends_on_library && !has_perl_syntax(source) {
            self.note_for_review(
                location,
                format!(
                    "`{}` is interpreted as in libc, where `\\d` is the letter d and there are no lazy \
                     quantifiers; if `carbon-c-relay -v` shows another regex library, copy the expression \
                     unchanged",
                    escape_for_message(source)
                ),
            );
        }

        let text = translate_regex_to_tokens(source, dialect).concat();
        let reason = match regex_syntax::parse(&text) {
            Ok(tree) => return Some(TranslatedRegex { text, tree }),
            Err(regex_syntax::Error::Parse(error)) => error.kind().to_string(),
            Err(regex_syntax::Error::Translate(error)) => error.kind().to_string(),
            Err(other) => other.to_string(),
        };
        self.note_routing_difference(
            location,
            format!("`{}` is omitted: {reason}; rewrite it and convert again", escape_for_message(source)),
        );
        None
    }

    pub(super) fn translate_pattern(
        &mut self,
        location: &RelayConfigLocation,
        source: &str,
        dialect: RegexDialect,
    ) -> Option<NameConditionPattern> {
        let TranslatedRegex { text, tree } = self.translate_regex(location, source, dialect)?;
        let includes_tags = dialect != RegexDialect::Posix;
        let ignores_case = dialect == RegexDialect::PythonIgnoreCase;
        Some(NameConditionPattern::from_regex(&text, &tree, includes_tags, ignores_case))
    }

    /// Returns the condition that `source` matches. A negative lookahead at a fixed position becomes an exclusion.
    pub(super) fn translate_condition(
        &mut self,
        location: &RelayConfigLocation,
        source: &str,
        dialect: RegexDialect,
    ) -> Option<NameCondition> {
        let mut source = source.to_owned();
        let mut exclusions = Vec::new();
        while let Some((rest, exclusion)) = split_into_match_and_exclusion(&source) {
            exclusions.push(self.translate_pattern(location, &exclusion, dialect)?);
            source = rest;
        }

        let pattern = self.translate_pattern(location, &source, dialect)?;
        Some(NameCondition { excluded: exclusions, ..pattern.into() })
    }

    /// Translates a POSIX regex used in a rewrite. POSIX matching is leftmost-longest, while a topology uses
    /// leftmost-first, so longer alternatives are moved to the front where that changes the result.
    pub(super) fn translate_longest_match_regex(
        &mut self,
        location: &RelayConfigLocation,
        source: &str,
    ) -> Option<TranslatedRegex> {
        let mut expression = self.translate_regex(location, source, RegexDialect::Posix)?;

        if !has_perl_syntax(source)
            && let Some(name) = find_name_with_shorter_match(&expression.text)
        {
            let reordered_text =
                sort_alternatives_longest_first(&translate_regex_to_tokens(source, RegexDialect::Posix));
            if find_name_with_shorter_match(&reordered_text).is_none() {
                expression.text = reordered_text;
            } else {
                self.note_for_review(
                    location,
                    format!(
                        "the relay replaces the longest match of `{}`, but Packetboat replaces a shorter \
                         one in names such as `{name}`; test your names with --verify",
                        escape_for_message(source)
                    ),
                );
            }
        }
        Some(expression)
    }
}

/// libc rejects `(?`, so a carbon-c-relay that accepts it was built with PCRE or Oniguruma.
fn has_perl_syntax(source: &str) -> bool {
    source.replace("\\(", "").contains("(?")
}

/// Splits `^a\.(?!b)c` into `^a\.c` and `^a\.(?:b)`. Also supports `^((?!b).)*$`.
fn split_into_match_and_exclusion(source: &str) -> Option<(String, String)> {
    let (prefix, tail) = source.split_once("(?!")?;
    let tail_tokens = translate_regex_to_tokens(tail, RegexDialect::Python);

    let mut depth = 1_i32;
    let mut closing_index = None;
    let mut has_outer_alternative = false;
    for (index, token) in tail_tokens.iter().enumerate() {
        match token.as_str() {
            "(" => depth += 1,
            ")" => depth -= 1,
            "|" if depth == 0 => has_outer_alternative = true,
            _ => {}
        }
        if depth == 0 && closing_index.is_none() {
            closing_index = Some(index);
        }
    }

    let closing_index = closing_index?;
    let lookahead = tail_tokens[..closing_index].concat();
    let suffix = tail_tokens[closing_index + 1..].concat();

    let applies_everywhere = matches!(prefix, "^(" | "^(?:") && matches!(suffix.as_str(), ".)*$" | ".)+$");
    if applies_everywhere {
        return Some((String::new(), lookahead));
    }

    // A wildcard for a whole segment can match in only one way.
    let other_syntax = prefix.replace("[^.]+\\.", "").replace("[^.]*\\.", "");
    let has_fixed_position =
        prefix.starts_with('^') && !other_syntax.contains(['*', '+', '?', '{', '(', '|']);
    if !has_fixed_position || has_outer_alternative || suffix.starts_with(QUANTIFIER_CHARS) {
        return None;
    }
    Some((format!("{prefix}{suffix}"), format!("{prefix}(?:{lookahead})")))
}

/// Splits `source` into characters, escapes and character classes, each translated to the topology's syntax.
fn translate_regex_to_tokens(source: &str, dialect: RegexDialect) -> Vec<String> {
    let dialect = if dialect == RegexDialect::Posix && has_perl_syntax(source) {
        RegexDialect::Go
    } else {
        dialect
    };

    let mut tokens: Vec<String> = Vec::new();
    let mut rest = source;
    while let Some(char) = consume_char(&mut rest) {
        let follows_quantifier = tokens.last().is_some_and(|token| token.starts_with(QUANTIFIER_CHARS));
        tokens.push(match char {
            '\\' => translate_next_escape(&mut rest, dialect),
            '[' => translate_next_char_class(&mut rest, dialect),
            '{' => parse_repetition_count(&mut rest, dialect).unwrap_or_else(|| escape_literal_char('{')),
            // POSIX has no lazy quantifiers.
            '?' if dialect == RegexDialect::Posix && follows_quantifier => "{0,1}".to_owned(),
            _ if char.is_whitespace() => escape_literal_char(char),
            _ => char.to_string(),
        });
    }
    tokens
}

fn consume_char(rest: &mut &str) -> Option<char> {
    let char = rest.chars().next()?;
    *rest = &rest[char.len_utf8()..];
    Some(char)
}

fn escape_literal_char(char: char) -> String {
    if char.is_whitespace() {
        format!("\\x{{{:x}}}", u32::from(char))
    } else {
        regex_syntax::escape(&char.to_string())
    }
}

/// Parses the escape sequence after a backslash.
fn translate_next_escape(rest: &mut &str, dialect: RegexDialect) -> String {
    use RegexDialect::{Go, Posix};

    let Some(char) = consume_char(rest) else {
        return "\\".to_owned();
    };
    match (char, dialect) {
        ('w', Posix | Go) => "[0-9A-Za-z_]".to_owned(),
        ('W', Posix | Go) => "[^0-9A-Za-z_]".to_owned(),
        ('d', Go) => "[0-9]".to_owned(),
        ('Q', Go) => {
            let (literal, tail) = rest.split_once("\\E").unwrap_or((rest, ""));
            *rest = tail;
            literal.chars().map(escape_literal_char).collect()
        }
        ('s' | 'S' | 'b' | 'B' | '<' | '>' | '1'..='9', Posix) => format!("\\{char}"),
        ('`', Posix) => "^".to_owned(),
        ('\'', Posix) => "$".to_owned(),
        _ if dialect == Posix || !char.is_ascii_alphanumeric() => escape_literal_char(char),
        ('Z', _) => "$".to_owned(),
        ('p' | 'P' | 'x', _) if rest.starts_with('{') => match rest.split_once('}') {
            Some((name, tail)) => {
                *rest = tail;
                format!("\\{char}{name}}}")
            }
            None => format!("\\{char}"),
        },
        _ => format!("\\{char}"),
    }
}

/// Parses the repetition count after a `{`, if there is one.
fn parse_repetition_count(rest: &mut &str, dialect: RegexDialect) -> Option<String> {
    let (bounds, tail) = rest.split_once('}')?;
    let implied_min = if bounds.starts_with(',') && dialect != RegexDialect::Go {
        "0"
    } else {
        ""
    };
    let bounds = format!("{implied_min}{bounds}");

    let (min, max) = bounds.split_once(',').unwrap_or((&bounds, ""));
    let is_numeric = min.bytes().chain(max.bytes()).all(|byte| byte.is_ascii_digit());
    if min.is_empty() || !is_numeric {
        return None;
    }

    *rest = tail;
    Some(format!("{{{bounds}}}"))
}

/// Parses the character class after a `[`. In POSIX, a backslash inside a class is literal.
fn translate_next_char_class(rest: &mut &str, dialect: RegexDialect) -> String {
    let mut opening = "[";
    if let Some(tail) = rest.strip_prefix('^') {
        *rest = tail;
        opening = "[^";
    }

    let mut items: Vec<String> = Vec::new();
    let mut can_start_range = false;
    while let Some(char) = consume_char(rest) {
        let is_named_class =
            matches!(dialect, RegexDialect::Posix | RegexDialect::Go) && char == '[' && rest.starts_with(':');
        let is_perl_class = char == '\\'
            && dialect != RegexDialect::Posix
            && rest.starts_with(['w', 'W', 'd', 'D', 's', 'S']);

        let item = if is_named_class && let Some((name, tail)) = rest.split_once(":]") {
            *rest = tail;
            format!("[{name}:]")
        } else {
            match char {
                ']' if !items.is_empty() => return format!("{opening}{}]", items.concat()),
                '\\' if dialect != RegexDialect::Posix => translate_next_escape(rest, dialect),
                '-' if can_start_range && !rest.starts_with(']') => "-".to_owned(),
                '.' | '+' | '|' => char.to_string(),
                _ => escape_literal_char(char),
            }
        };

        let is_in_range = item == "-" || items.last().is_some_and(|previous| previous == "-");
        can_start_range = !is_perl_class && !is_named_class && !is_in_range;
        items.push(item);
    }

    // The class is not closed, which the regex parser will report.
    format!("{opening}{}", items.concat())
}

/// Sorts the alternatives of each group longest first, unless they contain groups, which would be renumbered.
fn sort_alternatives_longest_first(tokens: &[String]) -> String {
    let is_parenthesis = |token: &String| token == "(" || token == ")";
    let mut text = String::new();
    let mut is_group_start = true;

    for chunk in tokens.split_inclusive(is_parenthesis) {
        let (body, parenthesis) = match chunk {
            [body @ .., last] if is_parenthesis(last) => (body, last.as_str()),
            _ => (chunk, ""),
        };

        let mut alternatives: Vec<_> = body.split(|token| token == "|").collect();
        let is_whole_group = is_group_start && parenthesis != "(";
        if is_whole_group {
            alternatives.sort_by_key(|alternative| Reverse(alternative.len()));
        }

        text += &alternatives
            .iter()
            .map(|alternative| alternative.concat())
            .collect::<Vec<_>>()
            .join("|");
        text += parenthesis;
        is_group_start = parenthesis == "(";
    }
    text
}

/// Finds a name that `expression` can match in full, but whose leftmost-first match is shorter. Uses a breadth-first
/// search over the product of two automata.
fn find_name_with_shorter_match(expression: &str) -> Option<String> {
    let mut first_match = AnchoredDfa::new(expression, MatchKind::LeftmostFirst)?;
    let mut any_match = AnchoredDfa::new(expression, MatchKind::All)?;

    // Bytes of the same class lead to the same state.
    let mut alphabet: Vec<u8> = (b'a'..=b'z').chain(b'A'..=b'Z').chain(*b"0123456789.-_:#").collect();
    alphabet.dedup_by_key(|byte| any_match.dfa.byte_classes().get(*byte));

    let mut visited = HashSet::new();
    let mut queue = VecDeque::from([(first_match.start_state, any_match.start_state, String::new())]);
    while visited.len() < MAX_SEARCH_STATES {
        let (first_state, any_state, name) = queue.pop_front()?;
        if any_match.matches_at_end(any_state)? && !first_match.matches_at_end(first_state)? {
            return Some(name);
        }

        for &byte in &alphabet {
            let next_first_state = first_match.next_state(first_state, byte)?;
            let next_any_state = any_match.next_state(any_state, byte)?;
            if visited.insert((next_first_state, next_any_state)) {
                queue.push_back((next_first_state, next_any_state, format!("{name}{}", char::from(byte))));
            }
        }
    }
    None
}

/// A lazy DFA that matches from the start of a name. Its methods return `None` once its cache is full.
struct AnchoredDfa {
    dfa: DFA,
    cache: Cache,
    start_state: LazyStateID,
}

impl AnchoredDfa {
    fn new(expression: &str, kind: MatchKind) -> Option<Self> {
        // Clearing the cache would invalidate the state IDs that the caller stores.
        let config = DFA::config().match_kind(kind).minimum_cache_clear_count(Some(0));
        let syntax = syntax::Config::new().unicode(false).utf8(false);
        let dfa = DFA::builder()
            .configure(config)
            .syntax(syntax)
            .build(expression)
            .ok()?;

        let mut cache = dfa.create_cache();
        let start_state = dfa
            .start_state(&mut cache, &start::Config::new().anchored(Anchored::Yes))
            .ok()?;
        Some(Self { dfa, cache, start_state })
    }

    fn next_state(&mut self, state: LazyStateID, byte: u8) -> Option<LazyStateID> {
        self.dfa.next_state(&mut self.cache, state, byte).ok()
    }

    /// Whether a name that ends in `state` matches in full.
    fn matches_at_end(&mut self, state: LazyStateID) -> Option<bool> {
        let final_state = self.dfa.next_eoi_state(&mut self.cache, state).ok()?;
        Some(final_state.is_match())
    }
}
