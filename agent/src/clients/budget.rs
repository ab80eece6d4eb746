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
    pub(crate) fn new(most: usize) -> Self {
        Self(Arc::new(Shared { most, in_use: Mutex::default(), returned: Notify::new() }))
    }

    /// Returns an empty share. A `client` may use a quarter of the budget; `None` may use all of it.
    pub(crate) fn share(&self, client: Option<IpAddr>) -> Share {
        Share { budget: self.clone(), client, amount: 0 }
    }

    /// Waits until `amount` is available for `client`. Cancel-safe.
    pub(crate) async fn wait_for(&self, client: Option<IpAddr>, amount: usize) -> Share {
        let mut share = self.share(client);
        loop {
            let returned = self.0.returned.notified();
            if share.resize(amount) {
                return share;
            }
            returned.await;
        }
    }
}

impl Share {
    /// Changes the size of the share to `amount`. Returns `false` and changes nothing if too little is left.
    pub(crate) fn resize(&mut self, amount: usize) -> bool {
        if amount == self.amount {
            return true;
        }
        let Shared { most, in_use, returned } = &*self.budget.0;
        let mut in_use = in_use.lock();
        let by_client = self.client.and_then(|client| in_use.by_client.get(&client)).copied();
        let all = in_use.all - self.amount + amount;
        let its = by_client.unwrap_or(self.amount) - self.amount + amount;
        let is_too_much = all > *most || (self.client.is_some() && its > *most / 4);
        if amount > self.amount && is_too_much {
            return false;
        }
        in_use.all = all;
        if let Some(client) = self.client {
            if its > 0 {
                in_use.by_client.insert(client, its);
            } else {
                in_use.by_client.remove(&client);
            }
        }
        if std::mem::replace(&mut self.amount, amount) > amount {
            returned.notify_waiters();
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
        let (mut one, mut two) = (budget.share(None), budget.share(None));
        assert!(one.resize(6));
        assert!(!two.resize(5), "only four units are left");
        assert!(two.resize(4));
        assert!(one.resize(3));
        assert!(two.resize(7));
        assert_eq!(two.amount(), 7);
        drop(two.split(5));
        assert!(one.resize(8));
        assert!(!one.resize(9));
        drop(two);
        assert!(one.resize(10));
    }

    #[test]
    fn all_sessions_of_a_client_share_a_quarter_of_the_budget() {
        let budget = Budget::new(40);
        let client = |number: u8| Some(IpAddr::from([192, 0, 2, number]));
        let (mut one, mut two) = (budget.share(client(1)), budget.share(client(1)));
        assert!(one.resize(6) && two.resize(4));
        assert!(!one.resize(7) && !budget.share(client(1)).resize(1));
        let mut other = budget.share(client(2));
        assert!(other.resize(10));
        assert!(budget.share(None).resize(20), "loopback has no limit of its own");
        drop(one.split(5));
        assert!(two.resize(9));
        drop((one, two, other));
        let in_use = budget.0.in_use.lock();
        assert_eq!((in_use.all, in_use.by_client.len()), (0, 0));
    }
}
