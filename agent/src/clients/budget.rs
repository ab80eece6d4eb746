//! A resource budget shared by all connections of a listener, such as the memory for large frames and transactions. One
//! setting limits the total, and each client may use a quarter of it. To prevent deadlock between sessions, a client
//! may wait for a share only while it holds none.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A budget shared by all connections. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Budget(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    most: usize,
    in_use: Mutex<InUse>,
    /// Notified when a share shrinks.
    returned: Notify,
}

#[derive(Debug, Default)]
struct InUse {
    all: usize,
    /// Current usage of each client that is subject to the per-client limit.
    by_client: HashMap<IpAddr, usize>,
}

/// A part of a [`Budget`], returned on drop.
#[derive(Debug)]
pub(crate) struct Share {
    budget: Budget,
    client: Option<IpAddr>,
    amount: usize,
}

impl Budget {
    pub(crate) fn new(capacity: usize) -> Self {
        Self(Arc::new(Shared { most: capacity, in_use: Mutex::default(), returned: Notify::new() }))
    }

    /// Returns an empty share. A `client` may use a quarter of the budget; `None` may use all of it.
    pub(crate) fn share(&self, client: Option<IpAddr>) -> Share {
        Share { budget: self.clone(), client, amount: 0 }
    }

    /// Waits until `amount` is available for `client`. Cancel-safe.
    pub(crate) async fn wait_for(&self, client: Option<IpAddr>, amount: usize) -> Share {
        let mut share = self.share(client);
        loop {
            // Register first, so that a release right after the attempt is not missed.
            let released = self.0.returned.notified();
            if share.resize(amount) {
                return share;
            }
            released.await;
        }
    }
}

impl Share {
    /// Changes the size of the share to `amount`. Returns `false` and changes nothing if too little is left.
    pub(crate) fn resize(&mut self, amount: usize) -> bool {
        if amount == self.amount {
            return true;
        }

        let budget = &*self.budget.0;
        let mut usage = budget.in_use.lock();
        let old_client_total = match self.client {
            Some(client) => usage.by_client.get(&client).copied().unwrap_or(self.amount),
            None => self.amount,
        };
        let client_total = old_client_total - self.amount + amount;
        let total = usage.all - self.amount + amount;

        let client_quota = budget.most / 4;
        let exceeds_quota = self.client.is_some() && client_total > client_quota;
        let is_growing = amount > self.amount;
        if is_growing && (total > budget.most || exceeds_quota) {
            return false;
        }

        self.amount = amount;
        usage.all = total;
        if let Some(client) = self.client {
            if client_total > 0 {
                usage.by_client.insert(client, client_total);
            } else {
                usage.by_client.remove(&client);
            }
        }

        if !is_growing {
            budget.returned.notify_waiters();
        }
        true
    }

    /// Splits `amount` off into a share that is released independently.
    pub(crate) fn split(&mut self, amount: usize) -> Self {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        Self { budget: self.budget.clone(), client: self.client, amount }
    }

    pub(crate) fn amount(&self) -> usize {
        self.amount
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_never_exceed_the_budget_and_are_returned() {
        let budget = Budget::new(10);
        let mut first = budget.share(None);
        let mut second = budget.share(None);

        assert!(first.resize(6));
        assert!(!second.resize(5), "only four units are left");
        assert!(second.resize(4));

        assert!(first.resize(3));
        assert!(second.resize(7));
        assert_eq!(second.amount(), 7);

        drop(second.split(5));
        assert!(first.resize(8));
        assert!(!first.resize(9));

        drop(second);
        assert!(first.resize(10));
    }

    #[test]
    fn all_sessions_of_a_client_share_a_quarter_of_the_budget() {
        let budget = Budget::new(40);
        let client = |number: u8| Some(IpAddr::from([192, 0, 2, number]));
        let mut first = budget.share(client(1));
        let mut second = budget.share(client(1));

        assert!(first.resize(6));
        assert!(second.resize(4));
        assert!(!first.resize(7));
        assert!(!budget.share(client(1)).resize(1));

        let mut other = budget.share(client(2));
        assert!(other.resize(10));
        assert!(budget.share(None).resize(20), "loopback has no limit of its own");

        drop(first.split(5));
        assert!(second.resize(9));

        drop((first, second, other));
        let usage = budget.0.in_use.lock();
        assert_eq!((usage.all, usage.by_client.len()), (0, 0));
    }
}
