//! An in-memory block device with a write cache. Writes become durable only when flushed.

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::bail;
use rustix::io::Errno;

const BLOCK_BYTES: usize = 4096;
/// Each compressed batch begins with these bytes.
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];
/// The first byte of a SQLite table leaf page.
const LEAF_PAGE_TYPE: u8 = 0x0d;

/// A disk. Unwritten blocks read as zeros.
#[derive(Default)]
pub(crate) struct BlockDevice {
    durable: BTreeMap<usize, Vec<u8>>,
    cached: BTreeMap<usize, Vec<u8>>,
    is_off: bool,
    scheduled_cut: Option<ScheduledPowerCut>,
    write_fault: Option<InjectedWriteFault>,
    failed_writes: u64,
}

/// A scheduled power failure.
struct ScheduledPowerCut {
    /// The number of flushes that succeed before the power fails.
    remaining_flushes: u64,
    loss_percent: u8,
    seed: u64,
}

/// Writes that will fail.
struct InjectedWriteFault {
    /// Returns whether a write that contains this block should fail.
    matches_block: fn(&[u8]) -> bool,
    remaining_writes: u64,
    /// Writes at this offset keep failing, because the kernel splits a long write and retries from the failed part.
    last_offset: Option<usize>,
}

impl InjectedWriteFault {
    /// Whether a write of `data` at `offset` must fail.
    fn applies_to(&self, offset: usize, data: &[u8]) -> bool {
        let is_retry = self.last_offset == Some(offset);
        is_retry || (self.remaining_writes > 0 && data.chunks(BLOCK_BYTES).any(self.matches_block))
    }
}

impl BlockDevice {
    /// Executes a command. Returns the power state (`on` or `off`) and the number of injected write failures.
    ///
    /// | command | effect |
    /// |---|---|
    /// | `cut PERCENT SEED` | cuts the power now, losing this percentage of the cached blocks |
    /// | `cut PERCENT SEED FLUSHES` | lets `FLUSHES` flushes succeed, and cuts the power during the next flush |
    /// | `fail batches WRITES` | fails the next `WRITES` writes that contain a batch |
    /// | `fail pages WRITES` | fails the next `WRITES` writes that contain a database page with a batch |
    /// | `restore` | restores the power and clears all injected faults |
    /// | `state` | none |
    pub(crate) fn execute_command(&mut self, command: &str) -> anyhow::Result<String> {
        match command.split(' ').collect::<Vec<_>>()[..] {
            ["cut", percent, seed] => self.cut_power(percent.parse()?, seed.parse()?),
            ["cut", percent, seed, flushes] => {
                self.scheduled_cut = Some(ScheduledPowerCut {
                    remaining_flushes: flushes.parse()?,
                    loss_percent: percent.parse()?,
                    seed: seed.parse()?,
                });
            }
            ["fail", kind @ ("batches" | "pages"), writes] => {
                let matches_block = if kind == "batches" {
                    has_batch
                } else {
                    is_page_with_batch
                };
                self.write_fault = Some(InjectedWriteFault {
                    matches_block,
                    remaining_writes: writes.parse()?,
                    last_offset: None,
                });
                self.failed_writes = 0;
            }
            ["restore"] => {
                self.is_off = false;
                self.scheduled_cut = None;
                self.write_fault = None;
            }
            ["state"] => {}
            _ => bail!("no such command"),
        }

        let power = if self.is_off { "off" } else { "on" };
        Ok(format!("{power} {}", self.failed_writes))
    }

    pub(crate) fn read(&self, offset: usize, bytes: usize) -> Result<Vec<u8>, Errno> {
        self.check_power()?;

        let mut data = Vec::with_capacity(bytes);
        for (number, range) in block_ranges(offset, bytes) {
            data.extend_from_slice(&self.block(number)[range]);
        }
        Ok(data)
    }

    /// A write that fails changes nothing.
    pub(crate) fn write(&mut self, offset: usize, mut data: &[u8]) -> Result<(), Errno> {
        self.check_power()?;

        if let Some(failure) = &mut self.write_fault
            && failure.applies_to(offset, data)
        {
            failure.remaining_writes = failure.remaining_writes.saturating_sub(1);
            failure.last_offset = Some(offset);
            self.failed_writes += 1;
            return Err(Errno::IO);
        }

        for (number, range) in block_ranges(offset, data.len()) {
            let (chunk, rest) = data.split_at(range.len());
            // Skip unchanged data, so that the many zeros written by mkfs use no memory.
            if self.block(number)[range.clone()] != *chunk {
                let mut block = self.block(number).to_vec();
                block[range].copy_from_slice(chunk);
                self.cached.insert(number, block);
            }
            data = rest;
        }
        Ok(())
    }

    pub(crate) fn flush(&mut self) -> Result<(), Errno> {
        match self.scheduled_cut {
            Some(ScheduledPowerCut { remaining_flushes: 0, loss_percent, seed }) => {
                self.cut_power(loss_percent, seed)
            }
            Some(ref mut cut) => cut.remaining_flushes -= 1,
            None => {}
        }

        self.check_power()?;
        self.durable.extend(std::mem::take(&mut self.cached));
        Ok(())
    }

    fn cut_power(&mut self, loss_percent: u8, seed: u64) {
        let mut random = fastrand::Rng::with_seed(seed);
        for (number, block) in std::mem::take(&mut self.cached) {
            let is_lost = random.u8(..100) < loss_percent;
            if !is_lost {
                self.durable.insert(number, block);
            }
        }

        self.is_off = true;
        self.scheduled_cut = None;
    }

    fn check_power(&self) -> Result<(), Errno> {
        if self.is_off { Err(Errno::IO) } else { Ok(()) }
    }

    fn block(&self, number: usize) -> &[u8] {
        let block = self.cached.get(&number).or_else(|| self.durable.get(&number));
        block.map_or(&[0; BLOCK_BYTES], Vec::as_slice)
    }
}

/// Splits a byte range into block numbers and the range within each block.
fn block_ranges(offset: usize, bytes: usize) -> impl Iterator<Item = (usize, Range<usize>)> {
    let end = offset + bytes;
    (offset / BLOCK_BYTES..end.div_ceil(BLOCK_BYTES)).map(move |number| {
        let start = number * BLOCK_BYTES;
        (number, offset.saturating_sub(start)..BLOCK_BYTES.min(end - start))
    })
}

fn has_batch(block: &[u8]) -> bool {
    memchr::memmem::find(block, &ZSTD_MAGIC).is_some()
}

/// Pages are block-aligned in the database file, but rarely in the write-ahead log.
fn is_page_with_batch(block: &[u8]) -> bool {
    block.starts_with(&[LEAF_PAGE_TYPE]) && has_batch(block)
}
