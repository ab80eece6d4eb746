//! Limits the memory for series dictionaries across all connections of the process.

use parking_lot::Mutex;

/// The memory budget for encoder dictionaries.
pub(super) static ENCODER_BUDGET: DictionaryMemoryBudget = DictionaryMemoryBudget::new(32 << 20);
/// The memory budget for decoder dictionaries.
pub(super) static DECODER_BUDGET: DictionaryMemoryBudget = DictionaryMemoryBudget::new(128 << 20);

/// The number of unreserved bytes.
#[derive(Debug)]
pub(super) struct DictionaryMemoryBudget(Mutex<usize>);

/// A part of a [`DictionaryMemoryBudget`], returned on drop.
#[derive(Debug)]
pub(super) struct DictionaryMemoryReservation {
    budget: &'static DictionaryMemoryBudget,
    bytes: usize,
}

impl DictionaryMemoryBudget {
    pub(super) const fn new(bytes: usize) -> Self {
        Self(Mutex::new(bytes))
    }

    pub(super) fn new_reservation(&'static self) -> DictionaryMemoryReservation {
        DictionaryMemoryReservation { budget: self, bytes: 0 }
    }
}

impl DictionaryMemoryReservation {
    /// The bytes of the budget that are not reserved.
    pub(super) fn free_budget_bytes(&self) -> usize {
        *self.budget.0.lock()
    }

    /// Keeps `used_bytes` reserved, and reserves up to `requested_bytes` more. Returns the additional bytes reserved.
    pub(super) fn reserve_up_to(&mut self, used_bytes: usize, requested_bytes: usize) -> usize {
        let mut free_bytes = self.budget.0.lock();
        let available_bytes = (*free_bytes + self.bytes).saturating_sub(used_bytes);
        let additional_bytes = requested_bytes.min(available_bytes);

        *free_bytes = available_bytes - additional_bytes;
        self.bytes = used_bytes + additional_bytes;
        additional_bytes
    }
}

impl Drop for DictionaryMemoryReservation {
    fn drop(&mut self) {
        self.reserve_up_to(0, 0);
    }
}
