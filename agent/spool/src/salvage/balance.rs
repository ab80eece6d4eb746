//! Balances the tallies after a salvage: accepted = delivered + backlog + dropped + set aside.
//!
//! The accepted, delivered and dropped totals come from the corrupt file. The backlog and the set-aside batches are
//! recounted as they are copied. If accepted exceeds the sum of the other accounts, the difference was in unreadable
//! batches and counts as dropped. If it is lower, some delivered batches were queued again and no longer count as
//! delivered. Batches copied under the unknown origin do not count as lost, although they are missing from their real
//! origin's tallies.

use std::collections::BTreeMap;
use std::sync::Arc;

use forwarder::{Period, Wall};
use rusqlite::Connection;

use crate::ids::LinkId;
use crate::tables::losses::{self, Dropped};
use crate::tables::salvage::UNKNOWN_ORIGIN;
use crate::tables::tally::{self, Account, Tallies};
use crate::{Amount, DropReason};

/// The tallies of one link and origin before the correction.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct LinkTallies {
    /// `None` if it could not be read.
    accepted: Option<Amount>,
    delivered: Amount,
    /// The sum of all other accounts.
    rest: Amount,
}

/// The amounts to add to the accounts so that [`LinkTallies`] balance.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Correction {
    accepted: Amount,
    delivered: Amount,
    dropped: Amount,
}

/// Balances each link's tallies in `tx`, the transaction that finishes a salvage at time `at`. `accepted_at`
/// approximates when the lost metrics were accepted. Returns the total loss across all links.
pub(crate) fn balance(tx: &Connection, at: Wall, accepted_at: Period) -> Result<Amount, rusqlite::Error> {
    let mut tallies = Tallies::default();
    let mut lost = Amount::default();
    let all = read(tx)?;
    let mut accepted_by_links: BTreeMap<&Arc<str>, Amount> = BTreeMap::new();
    let unknown = all.iter().filter(|((_, origin), _)| &**origin == UNKNOWN_ORIGIN);
    let mut unknown: BTreeMap<LinkId, Amount> =
        unknown.map(|((link, _), it)| (*link, it.correction().accepted)).collect();
    for ((link, origin), link_tallies) in all.iter().filter(|((link, _), _)| *link != LinkId::NODE) {
        let Correction { accepted, delivered, dropped } = link_tallies.correction();
        let unknown = unknown.entry(*link).or_default();
        let copied = dropped.each(*unknown, i64::min);
        *unknown = unknown.minus(copied);
        let (accepted, dropped) = (accepted.minus(copied), dropped.minus(copied));
        tallies.add(*link, origin, Account::Accepted, accepted);
        tallies.add(*link, origin, Account::Delivered, delivered);
        tallies.add(*link, origin, Account::Dropped(DropReason::Corrupt), dropped);
        if dropped.lines > 0 {
            let (origin, reason) = (Arc::clone(origin), DropReason::Corrupt);
            losses::add(tx, *link, &Dropped { origin, reason, amount: dropped, accepted_at, at })?;
        }
        lost = lost.plus(dropped);
        let by_links = accepted_by_links.entry(origin).or_default();
        *by_links = by_links.each(link_tallies.accepted.unwrap_or_default().plus(accepted), i64::max);
    }
    // A batch for several links counts once for the node.
    if all.iter().any(|((link, _), it)| *link == LinkId::NODE && it.accepted.is_some()) {
        accepted_by_links.retain(|origin, _| &***origin != UNKNOWN_ORIGIN);
    }
    for (origin, by_links) in accepted_by_links {
        if all.get(&(LinkId::NODE, Arc::clone(origin))).and_then(|node| node.accepted).is_none() {
            tallies.add(LinkId::NODE, origin, Account::Accepted, by_links);
        }
    }
    tallies.write(tx)?;
    Ok(lost)
}

fn read(tx: &Connection) -> Result<BTreeMap<(LinkId, Arc<str>), LinkTallies>, rusqlite::Error> {
    let mut all: BTreeMap<(LinkId, Arc<str>), LinkTallies> = BTreeMap::new();
    tally::each(tx, |link, origin, reason, amount| {
        if Account::PARTS_OF_DELIVERED.iter().any(|account| account.as_str() == reason) {
            return;
        }
        let link_tallies = all.entry((link, origin)).or_default();
        match reason.as_str() {
            reason if reason == Account::Accepted.as_str() => link_tallies.accepted = Some(amount),
            reason if reason == Account::Delivered.as_str() => link_tallies.delivered = amount,
            _ => link_tallies.rest = link_tallies.rest.plus(amount),
        }
    })?;
    Ok(all)
}

impl LinkTallies {
    fn correction(self) -> Correction {
        let known = self.delivered.plus(self.rest);
        let Some(accepted) = self.accepted else {
            return Correction { accepted: known, ..Correction::default() };
        };
        let open = accepted.minus(known);
        let zero = Amount::default();
        // Delivered never goes below zero. Any remaining difference means that accepted was too low, so raise it.
        let delivered = open.each(zero, i64::min).each(zero.minus(self.delivered), i64::max);
        let dropped = open.each(zero, i64::max);
        Correction { accepted: delivered.plus(dropped).minus(open), delivered, dropped }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(lines: i64) -> Amount {
        Amount { lines, ..Amount::default() }
    }

    fn check(accepted: Option<i64>, delivered: i64, rest: i64, expected: (i64, i64, i64)) {
        let link_tallies =
            LinkTallies { accepted: accepted.map(lines), delivered: lines(delivered), rest: lines(rest) };
        let found = link_tallies.correction();
        let (accepted_more, delivered_more, dropped) = expected;
        let expected = Correction {
            accepted: lines(accepted_more),
            delivered: lines(delivered_more),
            dropped: lines(dropped),
        };
        assert_eq!(found, expected, "{link_tallies:?}");
        assert_eq!(
            accepted.unwrap_or(0) + accepted_more,
            delivered + delivered_more + rest + dropped,
            "{link_tallies:?} balances"
        );
    }

    #[test]
    fn the_correction_balances_the_counters_and_makes_none_negative() {
        check(Some(10), 4, 6, (0, 0, 0));
        check(Some(10), 4, 5, (0, 0, 1));
        check(Some(10), 4, 8, (0, -2, 0));
        check(Some(10), 4, 10, (0, -4, 0));
        check(Some(10), 4, 11, (1, -4, 0));
        check(Some(10), 0, 11, (1, 0, 0));
        check(None, 4, 6, (10, 0, 0));
        check(None, 0, 0, (0, 0, 0));
    }
}
