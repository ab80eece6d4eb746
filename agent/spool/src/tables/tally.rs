//! Tallies are counters per link and origin: accepted, queued, delivered, dropped, set aside and held. They are updated
//! in the same transaction as the rows they count.

use std::sync::Arc;

use foldhash::HashMap;
use rusqlite::{Connection, Row, params};

use crate::{Amount, DropReason};

/// The link id used for the node's own tallies.
pub(crate) const NODE: i64 = 0;

impl Amount {
    /// Reads batches, lines and bytes, starting at column `first`.
    pub(crate) fn read(row: &Row<'_>, first: usize) -> Result<Self, rusqlite::Error> {
        Ok(Self { batches: row.get(first)?, lines: row.get(first + 1)?, bytes: row.get(first + 2)? })
    }

    /// The sum of both amounts.
    pub fn plus(self, other: Self) -> Self {
        self.each(other, |one, other| one + other)
    }

    pub(crate) fn minus(self, other: Self) -> Self {
        self.each(other, |one, other| one - other)
    }

    /// Combines each field with the same field of `other`.
    pub(crate) fn each(self, other: Self, of: impl Fn(i64, i64) -> i64) -> Self {
        Self {
            batches: of(self.batches, other.batches),
            lines: of(self.lines, other.lines),
            bytes: of(self.bytes, other.bytes),
        }
    }
}

/// The accounts of a tally. Their names are in the column `reason`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum Account {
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
    /// Unconfirmed and not yet copied from a corrupt file. Reported as part of the backlog.
    Salvage,
    /// Total dropped.
    Dropped(DropReason),
}

impl Account {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Dropped(reason) => reason.account(),
            other => other.into(),
        }
    }
}

/// An account of a link, summed over all origins.
pub(crate) fn amount(db: &Connection, link: i64, account: Account) -> Result<Amount, rusqlite::Error> {
    let sql = "SELECT coalesce(sum(batches), 0), coalesce(sum(lines), 0), coalesce(sum(bytes), 0)
               FROM tally WHERE link = ?1 AND reason = ?2";
    db.prepare_cached(sql)?.query_row(params![link, account.as_str()], |row| Amount::read(row, 0))
}

/// An account, summed over all links and origins.
pub(crate) fn total(db: &Connection, account: Account) -> Result<Amount, rusqlite::Error> {
    let sql = "SELECT coalesce(sum(batches), 0), coalesce(sum(lines), 0), coalesce(sum(bytes), 0) FROM tally WHERE reason = ?1";
    db.prepare_cached(sql)?.query_row([account.as_str()], |row| Amount::read(row, 0))
}

/// All accounts of a link, summed over all origins. One query reads them.
pub(crate) struct Accounts(Vec<(String, Amount)>);

impl Accounts {
    pub(crate) fn read(db: &Connection, link: i64) -> Result<Self, rusqlite::Error> {
        let mut rows =
            db.prepare_cached("SELECT reason, batches, lines, bytes FROM tally WHERE link = ?1")?;
        let rows = rows.query_map([link], |row| Ok((row.get(0)?, Amount::read(row, 1)?)))?;
        rows.collect::<Result<_, _>>().map(Self)
    }

    pub(crate) fn get(&self, account: Account) -> Amount {
        let rows = self.0.iter().filter(|(name, _)| name == account.as_str());
        rows.fold(Amount::default(), |sum, (_, amount)| sum.each(*amount, i64::saturating_add))
    }
}

/// The changes that one transaction makes to the tallies.
#[derive(Debug, Default)]
pub(crate) struct Tallies(HashMap<(i64, Arc<str>, Account), Amount>);

impl Tallies {
    /// Adds `amount` to an account of a link.
    pub(crate) fn add(&mut self, link: i64, origin: &Arc<str>, account: Account, amount: Amount) {
        let entry = self.0.entry((link, Arc::clone(origin), account)).or_default();
        *entry = entry.plus(amount);
    }

    /// Moves `amount` from one account of a link to another.
    pub(crate) fn transfer(
        &mut self,
        link: i64,
        origin: &Arc<str>,
        from: Account,
        to: Account,
        amount: Amount,
    ) {
        self.add(link, origin, from, Amount::default().minus(amount));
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
            let Amount { batches, lines, bytes } = amount;
            statement.execute(params![link, &**origin, account.as_str(), batches, lines, bytes])?;
        }
        Ok(())
    }
}
