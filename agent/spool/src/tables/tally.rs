//! Tallies count batches, lines and bytes per link, origin and [`TallyAccount`]. They are updated in the same
//! transaction as the rows they count. The counters of the node as a whole are stored under [`LinkRowId::NODE`].

use std::collections::BTreeMap;
use std::sync::Arc;

use foldhash::HashMap;
use rusqlite::{Connection, params};

use crate::ids::{BatchDeliveryState, LinkRowId};
use crate::{BatchTotals, DropReason};

/// The accounts of a tally. Their names are in the column `reason`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum TallyAccount {
    /// Total accepted.
    Accepted,
    /// Currently committed and not confirmed.
    Backlog,
    /// Total confirmed by the next hop.
    Delivered,
    /// Currently set aside.
    Aside,
    /// Currently held for replay. Also counted as delivered.
    Held,
    /// Currently waiting for an end-to-end acknowledgement. Also counted in [`TallyAccount::Delivered`], which the
    /// broker's receipt increases.
    Unacknowledged,
    /// Like [`TallyAccount::Unacknowledged`], but evicted. `batches` counts rows of `evicted`, and the origin is empty.
    Evicted,
    /// Unconfirmed and not yet copied from a corrupt file. Reported as part of the backlog.
    ///
    /// Under [`LinkRowId::NODE`], the row is only a flag: it means that the tallies themselves were corrupt.
    Salvage,
    /// The points in open aggregation buckets. Only under [`LinkRowId::NODE`], with an empty origin.
    OpenBuckets,
    /// Total dropped.
    Dropped(DropReason),
}

impl TallyAccount {
    /// The accounts that break down [`TallyAccount::Delivered`], and so are not part of the balance (invariant I3 in
    /// ARCHITECTURE.md).
    pub(crate) const PARTS_OF_DELIVERED: [Self; 3] = [Self::Held, Self::Unacknowledged, Self::Evicted];

    /// The account that counts the deliveries in `state`.
    pub(crate) fn from_state(state: BatchDeliveryState) -> Self {
        match state {
            BatchDeliveryState::Queued => Self::Backlog,
            BatchDeliveryState::SetAside => Self::Aside,
            BatchDeliveryState::Held => Self::Held,
            BatchDeliveryState::Unacknowledged => Self::Unacknowledged,
        }
    }

    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Dropped(reason) => reason.account_name(),
            other => other.into(),
        }
    }
}

/// An account of a link, summed over all origins.
pub(crate) fn link_total(
    db: &Connection,
    link: LinkRowId,
    account: TallyAccount,
) -> Result<BatchTotals, rusqlite::Error> {
    let sql = "SELECT coalesce(sum(batches), 0), coalesce(sum(lines), 0), coalesce(sum(bytes), 0)
               FROM tally WHERE link = ?1 AND reason = ?2";
    db.prepare_cached(sql)?
        .query_row(params![link, account.as_str()], |row| BatchTotals::from_row(row, 0))
}

/// An account, summed over all links and origins.
pub(crate) fn account_total(db: &Connection, account: TallyAccount) -> Result<BatchTotals, rusqlite::Error> {
    let sql = "SELECT coalesce(sum(batches), 0), coalesce(sum(lines), 0), coalesce(sum(bytes), 0) FROM tally WHERE reason = ?1";
    db.prepare_cached(sql)?
        .query_row([account.as_str()], |row| BatchTotals::from_row(row, 0))
}

/// All accounts of a link. One query reads them.
pub(crate) struct LinkTallyTotals(Vec<TallyRow>);

struct TallyRow {
    origin: String,
    account: String,
    amount: BatchTotals,
}

impl LinkTallyTotals {
    pub(crate) fn read(db: &Connection, link: LinkRowId) -> Result<Self, rusqlite::Error> {
        let mut statement =
            db.prepare_cached("SELECT origin, reason, batches, lines, bytes FROM tally WHERE link = ?1")?;
        let rows = statement.query_map([link], |row| {
            Ok(TallyRow {
                origin: row.get(0)?,
                account: row.get(1)?,
                amount: BatchTotals::from_row(row, 2)?,
            })
        })?;
        rows.collect::<Result<_, _>>().map(Self)
    }

    /// The sum over all origins.
    pub(crate) fn get(&self, account: TallyAccount) -> BatchTotals {
        let mut total = BatchTotals::default();
        for row in self.rows(account) {
            total = total.combine_fields(row.amount, i64::saturating_add);
        }
        total
    }

    /// The lines of each origin that has batches in `account`.
    pub(crate) fn lines_by_origin(&self, account: TallyAccount) -> BTreeMap<String, i64> {
        self.rows(account)
            .filter(|row| row.amount.batches > 0)
            .map(|row| (row.origin.clone(), row.amount.lines))
            .collect()
    }

    fn rows(&self, account: TallyAccount) -> impl Iterator<Item = &TallyRow> {
        self.0.iter().filter(move |row| row.account == account.as_str())
    }
}

/// The changes that one transaction makes to the tallies.
#[derive(Debug, Default)]
pub(crate) struct TallyChanges(HashMap<(LinkRowId, Arc<str>, TallyAccount), BatchTotals>);

impl TallyChanges {
    /// Adds `amount` to an account of a link.
    pub(crate) fn add(
        &mut self,
        link: LinkRowId,
        origin: &Arc<str>,
        account: TallyAccount,
        amount: BatchTotals,
    ) {
        let entry = self.0.entry((link, Arc::clone(origin), account)).or_default();
        *entry = entry.plus(amount);
    }

    /// Moves `amount` from one account of a link to another.
    pub(crate) fn transfer(
        &mut self,
        link: LinkRowId,
        origin: &Arc<str>,
        from: TallyAccount,
        to: TallyAccount,
        amount: BatchTotals,
    ) {
        self.add(link, origin, from, BatchTotals::default().minus(amount));
        self.add(link, origin, to, amount);
    }

    /// Writes the changes within the transaction `tx`.
    pub(crate) fn write(&self, tx: &Connection) -> Result<(), rusqlite::Error> {
        let mut statement = tx.prepare_cached(
            "INSERT INTO tally (link, origin, reason, batches, lines, bytes) VALUES (?1, ?2, ?3, ?4, ?5, ?6)
             ON CONFLICT (link, origin, reason) DO UPDATE SET
                 batches = batches + excluded.batches, lines = lines + excluded.lines, bytes = bytes + excluded.bytes",
        )?;

        for ((link, origin, account), amount) in &self.0 {
            let BatchTotals { batches, lines, bytes } = amount;
            statement.execute(params![link, &**origin, account.as_str(), batches, lines, bytes])?;
        }
        Ok(())
    }
}

/// The lines that the node has accepted plus the lines that its links have delivered.
pub(crate) fn accepted_plus_delivered_lines(db: &Connection) -> Result<i64, rusqlite::Error> {
    // Link 0 is `LinkRowId::NODE`.
    let sql = "SELECT CAST(total(lines) AS INTEGER) FROM tally WHERE reason = iif(link = 0, 'accepted', 'delivered')";
    db.prepare_cached(sql)?.query_row([], |row| row.get(0))
}

/// Folds the tallies of `origin` into the tallies of `node`, unless the spool still has batches from `origin`. The
/// totals do not change.
pub(crate) fn merge_drained_origin_tallies(
    tx: &Connection,
    origin: &str,
    node: &str,
) -> Result<(), rusqlite::Error> {
    let has_batches_sql = "SELECT 1 FROM tally WHERE origin = ?1
        AND reason IN ('backlog', 'aside', 'held', 'unacknowledged') AND batches <> 0";
    if origin == node || tx.prepare(has_batches_sql)?.exists([origin])? {
        return Ok(());
    }

    tx.execute(
        "INSERT INTO tally SELECT link, ?2, reason, batches, lines, bytes FROM tally WHERE origin = ?1
         ON CONFLICT DO UPDATE SET
             batches = batches + excluded.batches, lines = lines + excluded.lines, bytes = bytes + excluded.bytes",
        [origin, node],
    )?;
    tx.execute("DELETE FROM tally WHERE origin = ?1", [origin])?;
    Ok(())
}

/// Deletes the [`TallyAccount::Salvage`] accounts.
pub(crate) fn clear_salvage_accounts(tx: &Connection) -> Result<(), rusqlite::Error> {
    tx.execute("DELETE FROM tally WHERE reason = 'salvage'", [])?;
    Ok(())
}

/// Calls `visit` with the link, origin, account name and amount of every row.
pub(crate) fn visit_tallies(
    db: &Connection,
    mut visit: impl FnMut(LinkRowId, Arc<str>, String, BatchTotals),
) -> Result<(), rusqlite::Error> {
    let mut statement = db.prepare("SELECT link, origin, reason, batches, lines, bytes FROM tally")?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        visit(row.get(0)?, row.get(1)?, row.get(2)?, BatchTotals::from_row(row, 3)?);
    }
    Ok(())
}

/// The origin of all accepted metrics, or `fallback` if there is not exactly one.
pub(crate) fn sole_origin_or_fallback(db: &Connection, fallback: &str) -> Result<Arc<str>, rusqlite::Error> {
    let sql = "SELECT coalesce((SELECT min(origin) FROM tally WHERE reason = 'accepted'
        HAVING min(origin) = max(origin)), ?1)";
    db.query_row(sql, [fallback], |row| row.get(0))
}

/// The lines that the node has accepted, and whether a salvage has flagged the tallies as corrupt.
pub(crate) fn accepted_lines_and_corruption(db: &Connection) -> Result<(i64, bool), rusqlite::Error> {
    let sql = "SELECT coalesce(sum(lines), 0), coalesce(max(reason = 'salvage'), 0) FROM tally
        WHERE link = ?1 AND reason IN ('accepted', 'salvage')";
    db.prepare_cached(sql)?
        .query_row([LinkRowId::NODE], |row| row.try_into())
}

/// Reads every page of the table, to detect corruption.
pub(crate) fn verify_tallies_readable(db: &Connection) -> Result<(), rusqlite::Error> {
    db.query_row("SELECT total(batches + lines + bytes) FROM tally", [], |_| Ok(()))
}
