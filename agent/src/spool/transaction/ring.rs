//! Sorts the lines of batches by the stores of a ring.
//!
//! The new batches are numbered like those of a replay, so that no next hop of another link misses their numbers.

use forwarder::batch::{BATCH_LINES_MAX, BATCH_RAW_BYTES_MAX};
use forwarder::{Lane, Period, Wall, exporter_label, remote_write};
use topology::model::{Ring, RingPlace, Stores};

use super::{Counted, ReplayNumbers, RowLabel, SpoolTransaction};
use crate::spool::seal::CompressorPool;
use crate::spool::tables::seen::Record;
use crate::spool::{DropReason, RawBatch};

/// The new batches of one store. The lines of successive old batches share them, so that they compress well.
#[derive(Default)]
struct Share(Vec<RawBatch>);

impl SpoolTransaction<'_> {
    /// Takes `batches`, which are in `state`, from the link in row `from`. Their lines then wait for the links of a
    /// ring, whose numbers are `stores`. A store gets no copy from a batch that it shares. A damaged batch is lost.
    pub(in crate::spool) fn move_into_ring(
        &mut self,
        (from, state): (i64, i64),
        batches: &[(i64, Period)],
        stores: &[usize],
        numbers: &mut ReplayNumbers,
        now: Wall,
    ) -> Result<(), rusqlite::Error> {
        let config = self.config;
        let Some(RingPlace { ring, .. }) = &config.links[stores[0]].ring else { return Ok(()) };
        let mut shares: Vec<Share> = stores.iter().map(|_| Share::default()).collect();
        for &(id, accepted_at) in batches {
            let body = self.records.readers.other.of_batch(self.tx, id)?;
            let Some(content) = body.and_then(|body| body.content()) else {
                self.drop_batch(from, id, DropReason::Corrupt, now)?;
                continue;
            };
            if let Some(Counted { epoch, seqs, .. }) = self.withdraw(from, state, id)? {
                self.ends.add(Record::Renumbered, epoch, seqs);
            }
            let mut wanted: Stores = 0;
            for (store, &link) in stores.iter().enumerate() {
                wanted |= Stores::from(!self.is_needed_by(self.links[link].row, id)?) << store;
            }
            sort(&content, accepted_at, (ring, wanted), &mut shares);
            self.release_batches(id, id)?;
        }
        let compressors = CompressorPool::default();
        for (&link, Share(batches)) in stores.iter().zip(shares) {
            for RawBatch { raw, accepted_at, .. } in batches {
                let sealed = compressors.seal(RawBatch::of_content(raw, accepted_at), config.set_of(link));
                let (origin, identity, seq) = self.take_number(numbers)?;
                let (epoch, lane, id) = (numbers.epoch, Lane::Backlog, self.written.next_id);
                let label = RowLabel { identity, origin, epoch, seq, hops: None, part_of: None, lane };
                self.written.late.push(id..=id);
                self.append_for(&[link], &sealed, label)?;
            }
        }
        Ok(())
    }
}

/// Adds the `content` of a batch to the `shares` of the `wanted` stores. A piece of a request stays a piece.
fn sort(content: &[u8], accepted_at: Period, (ring, wanted): (&Ring, Stores), shares: &mut [Share]) {
    let stores_of = |name: &[u8]| wanted & ring.stores_of(&exporter_label::for_graphite(name));
    if remote_write::is_request(content) {
        for (store, Share(batches)) in shares.iter_mut().enumerate() {
            let piece = remote_write::select_by_name(content, |name| stores_of(name) & (1 << store) != 0);
            batches.extend(piece.map(|raw| RawBatch { raw, accepted_at, ..RawBatch::default() }));
        }
        return;
    }
    for line in content.split_inclusive(|&byte| byte == b'\n') {
        let stores = stores_of(&line[..memchr::memchr(b' ', line).unwrap_or(line.len())]);
        let shares = shares.iter_mut().enumerate().filter(|(store, _)| stores & (1 << store) != 0);
        shares.for_each(|(_, share)| share.add_line(line, accepted_at));
    }
}

impl Share {
    fn add_line(&mut self, line: &[u8], accepted_at: Period) {
        let has_room = |last: &&mut RawBatch| {
            last.lines < BATCH_LINES_MAX
                && last.raw.len() + line.len() <= BATCH_RAW_BYTES_MAX
                && !remote_write::is_request(&last.raw)
        };
        match self.0.last_mut().filter(has_room) {
            Some(last) => {
                last.raw.extend_from_slice(line);
                last.lines += 1;
                last.accepted_at = last.accepted_at.join(accepted_at);
            }
            None => {
                self.0.push(RawBatch { raw: line.to_vec(), lines: 1, accepted_at, ..RawBatch::default() })
            }
        }
    }
}
