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
pub struct ResourceBudget(Arc<ResourceBudgetState>);

#[derive(Debug)]
struct ResourceBudgetState {
    capacity: usize,
    usage: Mutex<ResourceBudgetUsage>,
    /// Notified when a share shrinks.
    released: Notify,
}

#[derive(Debug, Default)]
struct ResourceBudgetUsage {
    total: usize,
    /// Current usage of each client that is subject to the per-client limit.
    by_client: HashMap<IpAddr, usize>,
}

/// A part of a [`ResourceBudget`], returned on drop.
#[derive(Debug)]
pub struct ResourceBudgetShare {
    budget: ResourceBudget,
    client: Option<IpAddr>,
    amount: usize,
}

impl ResourceBudget {
    /// Creates an unused budget of `capacity` units.
    pub fn new(capacity: usize) -> Self {
        Self(Arc::new(ResourceBudgetState { capacity, usage: Mutex::default(), released: Notify::new() }))
    }

    /// Returns an empty share. A `client` may use a quarter of the budget; `None` may use all of it.
    pub fn empty_share(&self, client: Option<IpAddr>) -> ResourceBudgetShare {
        ResourceBudgetShare { budget: self.clone(), client, amount: 0 }
    }

    /// Waits until `amount` is available for `client`. Cancel-safe.
    pub async fn wait_for_share(&self, client: Option<IpAddr>, amount: usize) -> ResourceBudgetShare {
        let mut share = self.empty_share(client);
        loop {
            // Register first, so that a release right after the attempt is not missed.
            let released = self.0.released.notified();
            if share.try_resize(amount) {
                return share;
            }
            released.await;
        }
    }
}

impl ResourceBudgetShare {
    /// Changes the size of the share to `amount`. Returns `false` and changes nothing if too little is left.
    pub fn try_resize(&mut self, amount: usize) -> bool {
        if amount == self.amount {
            return true;
        }

        let budget = &*self.budget.0;
        let mut usage = budget.usage.lock();
        let old_client_total = match self.client {
            Some(client) => usage.by_client.get(&client).copied().unwrap_or(self.amount),
            None => self.amount,
        };
        let client_total = old_client_total - self.amount + amount;
        let total = usage.total - self.amount + amount;

        let client_quota = budget.capacity / 4;
        let exceeds_quota = self.client.is_some() && client_total > client_quota;
        let is_growing = amount > self.amount;
        if is_growing && (total > budget.capacity || exceeds_quota) {
            return false;
        }

        self.amount = amount;
        usage.total = total;
        if let Some(client) = self.client {
            if client_total > 0 {
                usage.by_client.insert(client, client_total);
            } else {
                usage.by_client.remove(&client);
            }
        }

        if !is_growing {
            budget.released.notify_waiters();
        }
        true
    }

    /// Splits `amount` off into a share that is released independently.
    pub fn split_off(&mut self, amount: usize) -> Self {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        Self { budget: self.budget.clone(), client: self.client, amount }
    }

    /// How much of the budget this share holds.
    pub fn amount(&self) -> usize {
        self.amount
    }
}

impl Drop for ResourceBudgetShare {
    fn drop(&mut self) {
        self.try_resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_never_exceed_the_budget_and_are_returned() {
        let budget = ResourceBudget::new(10);
        let mut first = budget.empty_share(None);
        let mut second = budget.empty_share(None);

        assert!(first.try_resize(6));
        assert!(!second.try_resize(5), "only four units are left");
        assert!(second.try_resize(4));

        assert!(first.try_resize(3));
        assert!(second.try_resize(7));
        assert_eq!(second.amount(), 7);

        drop(second.split_off(5));
        assert!(first.try_resize(8));
        assert!(!first.try_resize(9));

        drop(second);
        assert!(first.try_resize(10));
    }

    #[test]
    fn all_sessions_of_a_client_share_a_quarter_of_the_budget() {
        let budget = ResourceBudget::new(40);
        let client = |number: u8| Some(IpAddr::from([192, 0, 2, number]));
        let mut first = budget.empty_share(client(1));
        let mut second = budget.empty_share(client(1));

        assert!(first.try_resize(6));
        assert!(second.try_resize(4));
        assert!(!first.try_resize(7));
        assert!(!budget.empty_share(client(1)).try_resize(1));

        let mut other = budget.empty_share(client(2));
        assert!(other.try_resize(10));
        assert!(budget.empty_share(None).try_resize(20), "loopback has no limit of its own");

        drop(first.split_off(5));
        assert!(second.try_resize(9));

        drop((first, second, other));
        let usage = budget.0.usage.lock();
        assert_eq!((usage.total, usage.by_client.len()), (0, 0));
    }
}
