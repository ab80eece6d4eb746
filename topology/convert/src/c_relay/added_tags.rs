//! Reports tags that the relay adds to a name. The relay splits off the sender's tags once, when it reads a line. It
//! therefore matches and hashes an added tag as part of the name, whereas Packetboat treats all tags alike.

use regex_syntax::hir::{Class, Hir, HirKind, Look};

use crate::expression::Dialect;
use crate::{Draft, Place};

/// Whether a route with this expression may select other names once they have an added tag.
pub(super) fn affect_match(source: &str) -> bool {
    // A trailing wildcard does not change which names match, unless its dot is escaped.
    let source = match source.strip_suffix(".*$").or(source.strip_suffix(".*")) {
        Some(prefix) if !prefix.ends_with('\\') => prefix,
        _ => source,
    };

    let matches_all = matches!(source, "*" | "");
    !matches_all && affect_rewrite(source)
}

/// Whether an added tag may change the text that this expression matches.
pub(super) fn affect_rewrite(source: &str) -> bool {
    let Some(expression) = Draft::default().expression(&Place::default(), source, Dialect::Posix) else {
        return false;
    };

    let is_start_anchored = expression.tree.properties().look_set_prefix().contains(Look::Start);
    !is_start_anchored || reaches_tags(&expression.tree)
}

fn reaches_tags(tree: &Hir) -> bool {
    match tree.kind() {
        HirKind::Look(look) => *look != Look::Start,
        HirKind::Literal(literal) => literal.0.contains(&b';'),
        HirKind::Class(Class::Unicode(class)) => {
            class.iter().any(|range| (range.start()..=range.end()).contains(&';'))
        }
        HirKind::Class(Class::Bytes(_)) => true,
        kind => kind.subs().iter().any(reaches_tags),
    }
}

/// Reports that the statement at `location` hashes a tag from the statement at `tag_source`.
pub(super) fn note_hash(draft: &mut Draft, location: &Place, tag_source: &Place) {
    draft.misrouted(
        location,
        format!(
            "the relay hashes the tag added at {tag_source}, but Packetboat hashes the name without tags, \
             so those series would move to other servers; keep the relay behind the agent, or move their \
             Whisper files"
        ),
    );
}

/// Reports that the statement at `location` may match a tag from the statement at `tag_source`.
pub(super) fn note_match(draft: &mut Draft, location: &Place, tag_source: &Place) {
    draft.misrouted(
        location,
        format!(
            "the relay also matches this expression against the tag added at {tag_source}, but the \
             topology does not; use `regex+tags` where that matters, and test it with --verify and \
             --against"
        ),
    );
}
