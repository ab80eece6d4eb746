//! Limits the memory for series dictionaries across all connections of the process.

use parking_lot::Mutex;

/// The memory budget for encoder dictionaries.
pub(super) static SENDING: Budget = Budget::new(32 << 20);
/// The memory budget for decoder dictionaries.
pub(super) static RECEIVING: Budget = Budget::new(128 << 20);

/// The number of unreserved bytes.
#[derive(Debug)]
pub(super) struct Budget(Mutex<usize>);

/// A part of a [`Budget`], returned on drop.
#[derive(Debug)]
pub(super) struct Share {
    budget: &'static Budget,
    bytes: usize,
}

impl Budget {
    pub(super) const fn new(bytes: usize) -> Self {
        Self(Mutex::new(bytes))
    }

    pub(super) fn share(&'static self) -> Share {
        Share { budget: self, bytes: 0 }
    }
}

impl Share {
    /// The bytes of the budget that are not reserved.
    pub(super) fn free(&self) -> usize {
        *self.budget.0.lock()
    }

    /// Keeps `used_bytes` reserved, and reserves up to `requested_bytes` more. Returns the additional bytes reserved.
    pub(super) fn hold(&mut self, used_bytes: usize, requested_bytes: usize) -> usize {
        let mut free_bytes = self.budget.0.lock();
        let available_bytes = (*free_bytes + self.bytes).saturating_sub(used_bytes);
        let additional_bytes = requested_bytes.min(available_bytes);

        *free_bytes = available_bytes - additional_bytes;
        self.bytes = used_bytes + additional_bytes;
        additional_bytes
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.hold(0, 0);
    }
}
