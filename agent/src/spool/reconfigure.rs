//! Gives an open spool the links and limits of a changed topology. The file stays open, so it keeps its room on a full
//! disk, and a deleted file keeps its backlog.
//!
//! The numbers of the links change. A [`SpoolHandle`](super::SpoolHandle) from before stays valid, because it reaches a
//! link through its leases, and those know the present number.

use std::collections::HashMap;
use std::mem::take;

use crate::spool::file::limits::SpoolLimits;
use crate::spool::file::opened::{OpenedSpool, draw_epoch};
use crate::spool::file::reserve::disk_free_bytes;
use crate::spool::{OpenError, Records, Spool, SpoolConfig, SpoolError, SpoolLink};

impl Spool {
    /// Applies `config`, which has the same directory, and begins a new epoch. The links named in `running` keep their leases.
    /// All batches of the others wait again, as after a start. After an error nothing has changed.
    pub(super) fn reconfigure(&mut self, config: SpoolConfig, running: &[String]) -> Result<(), SpoolError> {
        let epoch = draw_epoch().map_err(|cause| OpenError::io(&config.dir, cause))?;
        let limits = self.limits_for(&config);
        let (mut links, mut records) = OpenedSpool::record(&mut self.db, &config, &limits, epoch)?;
        let earlier = self.replace_links(&mut links, &config, running);
        self.in_memory.postponed.retain_mut(|(link, ..)| {
            let number = links.iter().position(|new| new.row == earlier[*link]);
            number.inspect(|number| *link = *number).is_some()
        });
        records.dead_letters.trimmed += self.records.dead_letters.trimmed;
        // The leases that stay have passed all earlier rows, even those that are deleted now.
        self.records = Records { next_id: records.next_id.max(self.records.next_id), ..records };
        self.config = config;
        self.links = links;
        self.disk.limits = limits;
        self.disk.reserve.resize(limits.reserve_bytes);
        self.upkeep.forget_links();
        self.forget_recent();
        self.measure();
        Ok(())
    }

    fn limits_for(&self, config: &SpoolConfig) -> SpoolLimits {
        // A disk that is full for a while must not lower a default limit, or `drop_oldest` would drop for it.
        let default = self.config.max_size_bytes.is_none().then_some(self.disk.limits.max_size_bytes);
        let max_size_bytes = config.max_size_bytes.or(default);
        let free_to_us = disk_free_bytes(&config.dir).unwrap_or(0) + self.disk.file.held_bytes();
        SpoolLimits::new(max_size_bytes, config.when_full, free_to_us, self.disk.file.database_bytes())
    }

    /// Moves retries and leases from the present links to the new `links`. Returns the rows of the present links.
    fn replace_links(
        &mut self,
        links: &mut [SpoolLink],
        config: &SpoolConfig,
        running: &[String],
    ) -> Vec<i64> {
        let rows = self.links.iter().map(|link| link.row).collect();
        let mut earlier: HashMap<i64, SpoolLink> =
            take(&mut self.links).into_iter().map(|link| (link.row, link)).collect();
        for (number, link) in links.iter_mut().enumerate() {
            let Some(before) = earlier.get_mut(&link.row) else { continue };
            link.retries.keep_earlier(&before.retries);
            if running.contains(&config.links[number].name) {
                std::mem::swap(&mut link.leases, &mut before.leases);
                link.leases.renumber(number);
            }
        }
        earlier.values().for_each(|link| link.leases.retire());
        rows
    }
}
