//! Reports tags that the relay adds to a name. The relay splits off the sender's tags once, when it reads a line. It
//! therefore matches and hashes an added tag as part of the name, whereas Packetboat treats all tags alike.

use regex_syntax::hir::{Class, Hir, HirKind, Look};

use crate::expression::RegexDialect;
use crate::{RelayConfigLocation, RelayConversionDraft};

/// Whether a route with this expression may select other names once they have an added tag.
pub(super) fn tag_may_affect_match(source: &str) -> bool {
    // A trailing wildcard does not change which names match, unless its dot is escaped.
    let source = match source.strip_suffix(".*$").or(source.strip_suffix(".*")) {
        Some(prefix) if !prefix.ends_with('\\') => prefix,
        _ => source,
    };

    let matches_all = matches!(source, "*" | "");
    !matches_all && tag_may_affect_rewrite(source)
}

/// Whether an added tag may change the text that this expression matches.
pub(super) fn tag_may_affect_rewrite(source: &str) -> bool {
    let Some(expression) = RelayConversionDraft::default().translate_regex(
        &RelayConfigLocation::default(),
        source,
        RegexDialect::Posix,
    ) else {
        return false;
    };

    let is_start_anchored = expression.tree.properties().look_set_prefix().contains(Look::Start);
    !is_start_anchored || may_match_into_tags(&expression.tree)
}

fn may_match_into_tags(tree: &Hir) -> bool {
    match tree.kind() {
        HirKind::Look(look) => *look != Look::Start,
        HirKind::Literal(literal) => literal.0.contains(&b';'),
        HirKind::Class(Class::Unicode(class)) => {
            class.iter().any(|range| (range.start()..=range.end()).contains(&';'))
        }
        HirKind::Class(Class::Bytes(_)) => true,
        kind => kind.subs().iter().any(may_match_into_tags),
    }
}

/// Reports that the statement at `location` hashes a tag from the statement at `tag_source`.
pub(super) fn note_hashed_tag(
    draft: &mut RelayConversionDraft,
    location: &RelayConfigLocation,
    tag_source: &RelayConfigLocation,
) {
    draft.note_routing_difference(
        location,
        format!(
            "the relay hashes the tag added at {tag_source}, but Packetboat hashes the name without tags, \
             so those series would move to other servers; keep the relay behind the agent, or move their \
             Whisper files"
        ),
    );
}

/// Reports that the statement at `location` may match a tag from the statement at `tag_source`.
pub(super) fn note_matched_tag(
    draft: &mut RelayConversionDraft,
    location: &RelayConfigLocation,
    tag_source: &RelayConfigLocation,
) {
    draft.note_routing_difference(
        location,
        format!(
            "the relay also matches this expression against the tag added at {tag_source}, but the \
             topology does not; use `regex+tags` where that matters, and test it with --verify and \
             --against"
        ),
    );
}

/// Reports that the aggregate at `location` may get a tag from the statement at `tag_source`.
pub(super) fn note_aggregated_tag(
    draft: &mut RelayConversionDraft,
    location: &RelayConfigLocation,
    tag_source: &RelayConfigLocation,
) {
    draft.note_routing_difference(
        location,
        format!(
            "the relay also aggregates metrics with the tag added at {tag_source}, but the topology excludes all \
             tagged metrics; move that rewrite below the aggregates and convert again"
        ),
    );
}
