//! Turns regular expressions into patterns. It knows only the syntax that means the same in POSIX, Python and Go.

use std::iter::Peekable;
use std::str::Chars;

use super::{ALL, Draft, Place, Step};
use crate::model::Pattern;
use crate::names::plain;

/// An expression may stand for so many patterns.
const PATTERNS_MAX: usize = 256;
const BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Letter(char),
    /// `[^.]*`, or `.*` if it `crosses` dots. With `+` it is `filled`.
    Star {
        crosses: bool,
        filled: bool,
    },
    Start,
    End,
    /// The start or the end of the group with this number.
    Edge(usize),
}

const ANY: Part = Part::Star { crosses: true, filled: false };
const DOT: Part = Part::Letter('.');

/// One way through the alternatives of an expression.
type Way = Vec<Part>;
/// The error says why there are no patterns.
type Exact<T> = Result<T, String>;

/// A piece of the text that replaces a match.
#[derive(Debug)]
pub(super) enum Piece {
    Letter(char),
    Group(usize),
}

impl Draft {
    /// The patterns for the names in which `expression` finds a match. Some relays also search the tags: `sees_tags`.
    pub(super) fn patterns(&mut self, at: &Place, expression: &str, sees_tags: bool) -> Option<Vec<String>> {
        let found = ways(expression).and_then(|ways| {
            let mut patterns = ways.iter().map(|way| pattern(&whole(way)?)).collect::<Exact<Vec<_>>>()?;
            patterns.dedup();
            Ok((ways, patterns))
        });
        let fix = "write patterns for it; until then the topology treats these names like all others";
        let (ways, patterns) =
            found.map_err(|why| self.missing(at, format!("`{}` {why}; {fix}", plain(expression)))).ok()?;
        if patterns.iter().any(|pattern| pattern == ALL) {
            return Some(vec![ALL.to_owned()]);
        }
        let is_prefix =
            |pattern: &String| pattern.strip_suffix(ALL).is_some_and(|start| !start.contains('*'));
        self.compare(at, expression, &ways, sees_tags && !patterns.iter().all(is_prefix));
        Some(patterns)
    }

    /// Adds the step that replaces the match of `expression`.
    pub(super) fn rename(&mut self, at: &Place, expression: &str, new: Option<&[Piece]>, sees_tags: bool) {
        let found = ways(expression).and_then(|ways| {
            Ok((renames(&ways, new.ok_or("has a replacement with more than letters and groups")?)?, ways))
        });
        match found {
            Ok((renames, ways)) => {
                self.compare(at, expression, &ways, sees_tags);
                self.step(at, Step::Rename(renames));
            }
            Err(why) => self.missing(
                at,
                format!("`{}` {why}; write `rename` rules for the names that you have", plain(expression)),
            ),
        }
    }

    fn compare(&mut self, at: &Place, expression: &str, ways: &[Way], tags_matter: bool) {
        let expression = plain(expression);
        if ways.iter().flatten().any(|part| matches!(part, Part::Star { filled: true, .. })) {
            self.check(at, format!("the pattern for `{expression}` also matches an empty segment, as in a..b; make sure that no name has one"));
        }
        if tags_matter {
            self.check(at, format!("the relay matches `{expression}` with the tags of a name, and Packetboat without them; try your tagged names"));
        }
    }
}

/// An expression that matches this text.
pub(super) fn escaped(text: &str) -> String {
    text.chars()
        .flat_map(|char| char.is_ascii_punctuation().then_some('\\').into_iter().chain([char]))
        .collect()
}

fn ways(expression: &str) -> Exact<Vec<Way>> {
    if expression.len() > BYTES_MAX {
        return Err("is too long".to_owned());
    }
    let mut parser = Parser { rest: expression.chars().peekable(), groups: 0 };
    let ways = parser.alternatives()?;
    if parser.rest.next().is_some() { Err("has a `)` too many".to_owned()) } else { Ok(ways) }
}

struct Parser<'t> {
    rest: Peekable<Chars<'t>>,
    groups: usize,
}

impl Parser<'_> {
    fn takes(&mut self, wanted: char) -> bool {
        self.rest.next_if_eq(&wanted).is_some()
    }

    fn alternatives(&mut self) -> Exact<Vec<Way>> {
        let (mut all, mut ways) = (Vec::new(), vec![Way::new()]);
        while let Some(char) = self.rest.next_if(|&char| char != ')') {
            if char == '|' {
                all.append(&mut std::mem::replace(&mut ways, vec![Way::new()]));
                continue;
            }
            let mut next = self.atom(char)?;
            if self.takes('?') {
                if matches!(next[..], [ref way] if matches!(way[..], [Part::Star { .. }])) {
                    return Err("has a lazy repetition".to_owned());
                }
                next.push(Way::new());
            }
            if all.len() + ways.len() * next.len() > PATTERNS_MAX {
                return Err(format!("needs more than {PATTERNS_MAX} patterns"));
            }
            ways =
                ways.iter().flat_map(|way| next.iter().map(move |more| [&way[..], more].concat())).collect();
        }
        all.append(&mut ways);
        Ok(all)
    }

    fn atom(&mut self, char: char) -> Exact<Vec<Way>> {
        let part = match char {
            '^' => Part::Start,
            '$' => Part::End,
            '.' => self.star(true).ok_or("has a `.` that matches any letter (a dot is `\\.`)")?,
            '(' => return self.group(),
            '[' => return self.class(),
            '\\' => match self.rest.next() {
                Some(char) if char.is_ascii_punctuation() && !"<>`'*".contains(char) => Part::Letter(char),
                other => return Err(format!("has `\\{}`, which patterns lack", other.unwrap_or(' '))),
            },
            '*' | '+' | '?' | '{' => {
                return Err(format!("repeats with `{char}` in a way that patterns lack"));
            }
            _ => Part::Letter(char),
        };
        Ok(vec![vec![part]])
    }

    fn star(&mut self, crosses: bool) -> Option<Part> {
        self.rest.next_if(|char| "*+".contains(*char)).map(|char| Part::Star { crosses, filled: char == '+' })
    }

    fn group(&mut self) -> Exact<Vec<Way>> {
        let mut edge = Vec::new();
        if !self.takes('?') {
            self.groups += 1;
            edge.push(Part::Edge(self.groups));
        } else if !self.takes(':') {
            return Err("has `(?`, which patterns lack".to_owned());
        }
        let ways = self.alternatives()?;
        if !self.takes(')') {
            return Err("lacks a `)`".to_owned());
        }
        Ok(ways.iter().map(|way| [&edge[..], way, &edge].concat()).collect())
    }

    fn class(&mut self) -> Exact<Vec<Way>> {
        let inside: String = std::iter::from_fn(|| self.rest.next_if(|&char| char != ']')).collect();
        let unknown = || format!("has `[{}]`, which patterns lack", plain(&inside));
        if !self.takes(']') || inside.is_empty() {
            return Err(unknown());
        }
        if ["^.", "^\\."].contains(&&*inside) {
            return Ok(vec![vec![self.star(false).ok_or_else(unknown)?]]);
        }
        let (mut letters, mut rest) = (Vec::new(), inside.as_bytes());
        while let [first, after @ ..] = rest {
            let last;
            (last, rest) = if let [b'-', last, after @ ..] = after { (last, after) } else { (first, after) };
            letters.extend(*first..=*last);
        }
        if letters.is_empty()
            || !letters.iter().all(|letter| letter.is_ascii_alphanumeric() || b"._-:".contains(letter))
        {
            return Err(unknown());
        }
        Ok(letters.into_iter().map(|letter| vec![Part::Letter(letter.into())]).collect())
    }
}

fn without_edges(way: &[Part]) -> Way {
    way.iter().copied().filter(|part| !matches!(part, Part::Edge(_))).collect()
}

/// The letters and stars for the whole name.
fn whole(way: &[Part]) -> Exact<Way> {
    let mut parts = without_edges(way);
    match parts.first() {
        Some(Part::Start) => drop(parts.remove(0)),
        _ => parts.insert(0, ANY),
    }
    match parts.last() {
        Some(Part::End) => drop(parts.pop()),
        _ => parts.push(ANY),
    }
    // A star may stand for a `+` only where the difference is an empty segment.
    for (at, part) in parts.iter().enumerate() {
        let (before, after) = (parts[..at].last(), parts.get(at + 1));
        let is_open = |other: Option<&Part>, at_end: bool| other == Some(&ANY) && at_end;
        let begins = before.is_none_or(|part| *part == DOT)
            || (at == 1 && is_open(before, matches!(part, Part::Star { crosses: true, .. })));
        let ends = after.is_none_or(|part| *part == DOT) || is_open(after, at + 2 == parts.len());
        match part {
            Part::Star { filled: true, .. } if !(begins && ends) => {
                return Err("needs at least one letter at a `+`, and a star does not".to_owned());
            }
            Part::Start | Part::End => return Err("has `^` or `$` in its middle".to_owned()),
            _ => {}
        }
    }
    Ok(parts)
}

/// Stars that follow each other become one.
fn pattern(parts: &[Part]) -> Exact<String> {
    let is_star = |part: &Part| matches!(part, Part::Star { .. });
    let text = |run: &[Part]| match run {
        [Part::Letter(letter)] => letter.to_string(),
        _ if run.iter().any(|part| matches!(part, Part::Star { crosses: true, .. })) => ALL.to_owned(),
        _ => "*".to_owned(),
    };
    let text: String = parts.chunk_by(|one, next| is_star(one) && is_star(next)).map(text).collect();
    Pattern::parse(&text).map_err(|error| format!("gives a pattern that {}", error.reason))?;
    Ok(text)
}

fn renames(ways: &[Way], new: &[Piece]) -> Exact<Vec<(String, String)>> {
    let mut all: Vec<(String, String)> = Vec::new();
    for way in ways {
        whole(way)?;
        let parts = without_edges(way);
        let stars = || parts.iter().enumerate().filter(|(_, part)| matches!(part, Part::Star { .. }));
        let crosses = |part: &Part| matches!(part, Part::Star { crosses: true, .. });
        let is_bounded = |at: usize| match parts.get(at + 1) {
            None | Some(&(DOT | Part::End)) => true,
            next => crosses(&parts[at]) && matches!(next, Some(Part::Letter(_))),
        };
        let is_clear =
            stars().filter(|(_, part)| crosses(part)).count() <= 1 && stars().all(|(at, _)| is_bounded(at));
        let head: &[Part] = match (parts.first(), parts.last()) {
            (Some(Part::Start), _) if is_clear => &[],
            (Some(first), _) if is_clear && crosses(first) => &[],
            (_, Some(Part::End)) if stars().count() == 0 => &[ANY],
            _ => return Err("may match at several places of a name".to_owned()),
        };
        let tails: &[&[Part]] = match parts.last() {
            Some(Part::End | Part::Star { crosses: true, .. }) => &[&[]],
            Some(Part::Star { .. }) => &[&[], &[DOT, ANY]],
            _ => &[&[ANY]],
        };
        for tail in tails {
            let (names, to) = rename(head, way, tail, new)?;
            // Rules apply one after the other, so no later one may fit a name of an earlier one.
            if all.iter().any(|(earlier, result)| {
                overlap(earlier, &names) || overlap(&results(earlier, result), &names)
            }) {
                return Err("needs several rules, which would rename a name twice".to_owned());
            }
            all.push((names, to));
        }
    }
    Ok(all)
}

/// The pattern and the new name. `head` and `tail` are the parts of the name around the match, which stay.
fn rename(head: &[Part], way: &[Part], tail: &[Part], new: &[Piece]) -> Exact<(String, String)> {
    let parts = [head, way, tail].concat();
    let mut stars = 0;
    let text = |part: &Part| match part {
        Part::Letter(letter) => letter.to_string(),
        Part::Star { .. } => {
            stars += 1;
            format!("${stars}")
        }
        _ => String::new(),
    };
    let texts: Vec<String> = parts.iter().map(text).collect();
    let mut to = texts[..head.len()].concat();
    for piece in new {
        match piece {
            Piece::Letter(letter) => to.push(*letter),
            Piece::Group(group) => {
                let mut edges = (0..parts.len()).filter(|&at| parts[at] == Part::Edge(*group));
                to.extend(edges.next().zip(edges.next()).map(|(start, end)| texts[start..end].concat()));
            }
        }
    }
    to += &texts[parts.len() - tail.len()..].concat();
    if stars > 9 || parts.contains(&Part::Letter('$')) {
        return Err("has more than nine stars, or a `$`".to_owned());
    }
    let shown: Way =
        parts.into_iter().filter(|part| matches!(part, Part::Letter(_) | Part::Star { .. })).collect();
    Ok((pattern(&shown)?, to))
}

/// A pattern for all new names of a rule.
pub(super) fn results(pattern: &str, to: &str) -> String {
    let stars: Vec<&str> = pieces(pattern).into_iter().filter(|piece| piece.starts_with('*')).collect();
    let filled = |text: String, (star, number): (&&str, usize)| text.replace(&format!("${number}"), star);
    stars.iter().zip(1..).fold(to.to_owned(), filled)
}

/// The letters and stars of a pattern.
fn pieces(pattern: &str) -> Vec<&str> {
    let (mut all, mut rest) = (Vec::new(), pattern);
    while let Some(first) = rest.chars().next() {
        let piece;
        (piece, rest) = rest.split_at(if rest.starts_with(ALL) { 2 } else { first.len_utf8() });
        all.push(piece);
    }
    all
}

/// Whether some name matches both patterns.
pub(super) fn overlap(one: &str, other: &str) -> bool {
    let (one, other) = (pieces(one), pieces(other));
    let takes = |star: &str, letter: &str| star == ALL || (star == "*" && letter != ".");
    // Whether the first pieces of both can match the same text.
    let mut reached = vec![vec![false; other.len() + 2]; one.len() + 2];
    reached[0][0] = true;
    for at in 0..=one.len() {
        for other_at in 0..=other.len() {
            if !reached[at][other_at] {
                continue;
            }
            let (this, that) =
                (one.get(at).copied().unwrap_or_default(), other.get(other_at).copied().unwrap_or_default());
            reached[at + 1][other_at] |= this.starts_with('*') || takes(that, this);
            reached[at][other_at + 1] |= that.starts_with('*') || takes(this, that);
            reached[at + 1][other_at + 1] |= this == that;
        }
    }
    reached[one.len()][other.len()]
}
