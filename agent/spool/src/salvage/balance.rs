//! Balances the tallies after a salvage: accepted = delivered + backlog + dropped + set aside.
//!
//! The accepted, delivered and dropped totals come from the corrupt file. The backlog and the set-aside batches are
//! recounted as they are copied. If accepted exceeds the sum of the other accounts, the difference was in unreadable
//! batches and counts as dropped. If it is lower, some delivered batches were queued again and no longer count as
//! delivered. Batches copied under the unknown origin do not count as lost, although they are missing from their real
//! origin's tallies.

use std::collections::BTreeMap;
use std::sync::Arc;

use forwarder::{TimeRange, WallTime};
use rusqlite::Connection;

use crate::ids::LinkRowId;
use crate::tables::losses::{self, DroppedMetrics};
use crate::tables::salvage::UNKNOWN_ORIGIN;
use crate::tables::tally::{self, TallyAccount, TallyChanges};
use crate::{BatchTotals, DropReason};

/// The tallies of one link and origin before the correction.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct UnbalancedSalvageTallies {
    /// `None` if it could not be read.
    accepted: Option<BatchTotals>,
    delivered: BatchTotals,
    /// The sum of all other accounts.
    other_accounts: BatchTotals,
}

/// The tallies by link and origin.
type TalliesByLinkAndOrigin = BTreeMap<(LinkRowId, Arc<str>), UnbalancedSalvageTallies>;

/// The amounts to add to the accounts so that [`UnbalancedSalvageTallies`] balance.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct TallyCorrection {
    accepted: BatchTotals,
    delivered: BatchTotals,
    dropped: BatchTotals,
}

/// Balances each link's tallies in `tx`, the transaction that finishes a salvage. `accepted_at` approximates when the
/// lost metrics were accepted. Returns the total loss across all links.
pub(crate) fn balance_tallies(
    tx: &Connection,
    now: WallTime,
    accepted_at: TimeRange,
) -> Result<BatchTotals, rusqlite::Error> {
    let tallies = read_tallies(tx)?;
    let mut unattributed_by_link: BTreeMap<LinkRowId, BatchTotals> = tallies
        .iter()
        .filter(|((_, origin), _)| origin.as_ref() == UNKNOWN_ORIGIN)
        .map(|((link, _), link_tallies)| (*link, link_tallies.correction().accepted))
        .collect();

    let mut changes = TallyChanges::default();
    let mut total_loss = BatchTotals::default();
    let mut accepted_by_origin: BTreeMap<&Arc<str>, BatchTotals> = BTreeMap::new();
    for ((link, origin), link_tallies) in &tallies {
        if *link == LinkRowId::NODE {
            continue;
        }
        let mut correction = link_tallies.correction();

        // A batch with an unreadable origin is copied under the unknown origin, so it looks lost to its real origin. If
        // this origin lacks 100 lines and the link has 70 unattributed lines, only 30 count as dropped. The other 70
        // leave this origin's accepted total, because they now count as accepted by the unknown origin.
        let unattributed = unattributed_by_link.entry(*link).or_default();
        let recovered_amount = correction.dropped.combine_fields(*unattributed, i64::min);
        *unattributed = unattributed.minus(recovered_amount);
        correction.accepted = correction.accepted.minus(recovered_amount);
        correction.dropped = correction.dropped.minus(recovered_amount);

        changes.add(*link, origin, TallyAccount::Accepted, correction.accepted);
        changes.add(*link, origin, TallyAccount::Delivered, correction.delivered);
        changes.add(*link, origin, TallyAccount::Dropped(DropReason::Corrupt), correction.dropped);

        if correction.dropped.lines > 0 {
            let loss = DroppedMetrics {
                origin: Arc::clone(origin),
                reason: DropReason::Corrupt,
                amount: correction.dropped,
                accepted_at,
                dropped_at: now,
            };
            losses::record_drop(tx, *link, &loss)?;
        }
        total_loss = total_loss.plus(correction.dropped);

        // A batch for several links counts once for the node, so a sum over the links would be too high. Estimate the
        // node's total as the largest link total.
        let link_total = link_tallies.accepted.unwrap_or_default().plus(correction.accepted);
        let origin_total = accepted_by_origin.entry(origin).or_default();
        *origin_total = origin_total.combine_fields(link_total, i64::max);
    }

    restore_node_totals(&tallies, accepted_by_origin, &mut changes);
    changes.write(tx)?;
    Ok(total_loss)
}

/// Replaces the node's unreadable accepted totals with the totals that were derived from its links.
fn restore_node_totals(
    tallies: &TalliesByLinkAndOrigin,
    accepted_by_origin: BTreeMap<&Arc<str>, BatchTotals>,
    changes: &mut TallyChanges,
) {
    let has_node_totals = tallies
        .iter()
        .any(|((link, _), totals)| *link == LinkRowId::NODE && totals.accepted.is_some());

    for (origin, amount) in accepted_by_origin {
        if has_node_totals && origin.as_ref() == UNKNOWN_ORIGIN {
            continue;
        }

        let node_totals = tallies.get(&(LinkRowId::NODE, Arc::clone(origin)));
        if node_totals.is_none_or(|totals| totals.accepted.is_none()) {
            changes.add(LinkRowId::NODE, origin, TallyAccount::Accepted, amount);
        }
    }
}

fn read_tallies(tx: &Connection) -> Result<TalliesByLinkAndOrigin, rusqlite::Error> {
    let mut tallies = TalliesByLinkAndOrigin::new();
    tally::visit_tallies(tx, |link, origin, account_name, amount| {
        if TallyAccount::PARTS_OF_DELIVERED
            .iter()
            .any(|account| account.as_str() == account_name)
        {
            return;
        }

        let link_tallies = tallies.entry((link, origin)).or_default();
        if account_name == TallyAccount::Accepted.as_str() {
            link_tallies.accepted = Some(amount);
        } else if account_name == TallyAccount::Delivered.as_str() {
            link_tallies.delivered = amount;
        } else {
            link_tallies.other_accounts = link_tallies.other_accounts.plus(amount);
        }
    })?;
    Ok(tallies)
}

impl UnbalancedSalvageTallies {
    /// Returns the amounts that make accepted equal to the sum of the remaining accounts. For example:
    ///
    /// | accepted   | delivered | other accounts | correction                  |
    /// |------------|-----------|----------------|-----------------------------|
    /// | 100        | 60        | 30             | dropped +10                 |
    /// | 100        | 60        | 50             | delivered -10               |
    /// | 100        | 60        | 110            | delivered -60, accepted +10 |
    /// | unreadable | 60        | 30             | accepted +90                |
    fn correction(self) -> TallyCorrection {
        let accounted_total = self.delivered.plus(self.other_accounts);
        let Some(accepted) = self.accepted else {
            return TallyCorrection { accepted: accounted_total, ..TallyCorrection::default() };
        };

        let zero = BatchTotals::default();
        let difference = accepted.minus(accounted_total);
        let dropped = difference.combine_fields(zero, i64::max);
        let deficit = difference.combine_fields(zero, i64::min);

        // Delivered never goes below zero. Any remaining difference means that accepted was too low, so raise it.
        let delivered = deficit.combine_fields(zero.minus(self.delivered), i64::max);
        TallyCorrection {
            accepted: delivered.plus(dropped).minus(difference),
            delivered,
            dropped,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(lines: i64) -> BatchTotals {
        BatchTotals { lines, ..BatchTotals::default() }
    }

    fn assert_correction(accepted: Option<i64>, delivered: i64, rest: i64, expected: (i64, i64, i64)) {
        let link_tallies = UnbalancedSalvageTallies {
            accepted: accepted.map(lines),
            delivered: lines(delivered),
            other_accounts: lines(rest),
        };
        let correction = link_tallies.correction();

        let (accepted_change, delivered_change, dropped) = expected;
        let expected = TallyCorrection {
            accepted: lines(accepted_change),
            delivered: lines(delivered_change),
            dropped: lines(dropped),
        };
        assert_eq!(correction, expected, "{link_tallies:?}");
        assert_eq!(
            accepted.unwrap_or(0) + accepted_change,
            delivered + delivered_change + rest + dropped,
            "{link_tallies:?} balances"
        );
    }

    #[test]
    fn the_correction_balances_the_counters_and_makes_none_negative() {
        assert_correction(Some(10), 4, 6, (0, 0, 0));
        assert_correction(Some(10), 4, 5, (0, 0, 1));
        assert_correction(Some(10), 4, 8, (0, -2, 0));
        assert_correction(Some(10), 4, 10, (0, -4, 0));
        assert_correction(Some(10), 4, 11, (1, -4, 0));
        assert_correction(Some(10), 0, 11, (1, 0, 0));
        assert_correction(None, 4, 6, (10, 0, 0));
        assert_correction(None, 0, 0, (0, 0, 0));
    }
}
