//! The databases and settings that a salvage needs to copy a batch.

use forwarder::Epoch;
use rusqlite::{Connection, Transaction};

use crate::SpoolLinkConfig;
use crate::ids::LinkRowId;

/// A link of the topology: its id, and its settings.
pub(super) type LinkWithConfig<'c> = (LinkRowId, &'c SpoolLinkConfig);

/// The two files of a salvage, and the settings that apply to all of its batches.
#[derive(Clone, Copy)]
pub(super) struct SalvageContext<'a> {
    /// The file to copy from. It is only read, and any read may fail.
    pub(super) corrupt_db: &'a Connection,
    /// The open transaction on the new file. The links and the tallies have already been copied into that file.
    pub(super) new_db: &'a Transaction<'a>,
    /// The configured links, in the order of the topology.
    pub(super) links: &'a [LinkWithConfig<'a>],
    /// A random epoch, from which the replacements for unreadable epochs are derived.
    pub(super) salvage_epoch: Epoch,
}
