//! Resolves host names, and detects address changes.
//!
//! Each connection attempt queries the system resolver. If the lookup is slow or fails, the attempt uses the last known
//! addresses. The lookup continues in the background, so a late response is available to the next attempt. At most one
//! lookup per name is in flight.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};
use topology::model::Endpoint;

use crate::duration::Rounded;

/// The timeout for the first lookup of a name. The resolver waits 5 s per dead nameserver and search domain.
const FIRST_WAIT: Duration = Duration::from_secs(30);
/// The timeout if the last lookup found no address.
const FAILED_WAIT: Duration = Duration::from_secs(5);
/// The timeout if cached addresses are available.
const KNOWN_WAIT: Duration = Duration::from_millis(250);
/// How often the name of an open connection is looked up.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// The glibc and musl messages for a name that does not exist. The standard library exposes only the error text.
const NO_SUCH_NAME: [&str; 4] = [
    "Name or service not known",
    "No address associated",
    "Name does not resolve",
    "Name has no usable address",
];

/// The cache of all names that this process has resolved. The topology bounds its size.
static NAMES: Mutex<BTreeMap<(String, u16), Name>> = Mutex::new(BTreeMap::new());

type Resolver = dyn Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync;

#[derive(Clone)]
struct Name {
    host: Arc<str>,
    resolver: Arc<Resolver>,
    known: watch::Sender<Known>,
}

#[derive(Default)]
struct Known {
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed.
    error: Option<String>,
    /// When the in-flight lookup started.
    asked_at: Option<Instant>,
    /// The number of completed lookups.
    lookups: u64,
}

/// The addresses of `endpoint`. There is at least one.
pub(super) async fn resolve(endpoint: &Endpoint) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = endpoint.host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, endpoint.port)]);
    }
    let new = |key: &(String, u16)| {
        let key = key.clone();
        Name::new(&endpoint.host, move || Ok(key.to_socket_addrs()?.collect()))
    };
    let name = NAMES.lock().entry((endpoint.host.clone(), endpoint.port)).or_insert_with_key(new).clone();
    name.addresses().await
}

/// Completes once a name no longer resolves to the address that a link is connected to. `connected` returns the current
/// connections.
pub async fn name_moved(connected: impl Fn() -> Vec<(Endpoint, SocketAddr)>) {
    let mut missed = Vec::new();
    loop {
        sleep(CHECK_EVERY).await;
        let missing: Vec<_> =
            join_all(connected().into_iter().map(if_missing)).await.into_iter().flatten().collect();
        // Require two consecutive misses, because some nameservers return only a subset of the addresses.
        if let Some((name, from)) = missing.iter().find(|it| missed.contains(*it)) {
            tracing::info!(%name, %from, "the name now resolves to a different address; reconnecting");
            return;
        }
        missed = missing;
    }
}

async fn if_missing((endpoint, address): (Endpoint, SocketAddr)) -> Option<(Endpoint, SocketAddr)> {
    // The kernel connects to loopback in place of 0.0.0.0.
    let is_other = |it: &SocketAddr| it.ip() != address.ip() && !it.ip().is_unspecified();
    resolve(&endpoint).await.ok()?.iter().all(is_other).then_some((endpoint, address))
}

impl Name {
    fn new(host: &str, resolver: impl Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { host: host.into(), resolver: Arc::new(resolver), known: watch::Sender::default() }
    }

    async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let (lookups, until) = self.ask();
        // On timeout, use the previous result.
        drop(timeout_at(until, self.known.subscribe().wait_for(|known| known.lookups > lookups)).await);
        let known = self.known.borrow();
        if known.addresses.is_empty() {
            let silent = || format!("no response within {}", Rounded(FIRST_WAIT));
            return Err(io::Error::other(known.error.clone().unwrap_or_else(silent)));
        }
        Ok(known.addresses.clone())
    }

    /// Starts a lookup unless one is in flight. Returns the number of completed lookups, and the deadline for this one.
    fn ask(&self) -> (u64, Instant) {
        let now = Instant::now();
        let (mut is_new, mut waiting) = (false, (0, now));
        self.known.send_modify(|known| {
            is_new = known.asked_at.is_none();
            waiting = (known.lookups, *known.asked_at.get_or_insert(now) + known.wait());
        });
        if is_new {
            // Use a plain thread, because a blocking task in the runtime would delay process exit.
            let name = self.clone();
            let thread = std::thread::Builder::new().name("lookup".to_owned());
            if let Err(error) = thread.spawn(move || name.answered((name.resolver)())) {
                self.answered(Err(error));
            }
        }
        waiting
    }

    fn answered(&self, answer: io::Result<Vec<SocketAddr>>) {
        self.known.send_modify(|known| {
            (known.asked_at, known.lookups) = (None, known.lookups + 1);
            match answer {
                Ok(addresses) => (known.addresses, known.error) = (addresses, None),
                Err(error) => known.failed(&self.host, error.to_string()),
            }
        });
    }
}

impl Known {
    fn wait(&self) -> Duration {
        match (self.lookups, &self.addresses[..]) {
            (0, _) => FIRST_WAIT,
            (_, []) => FAILED_WAIT,
            _ => KNOWN_WAIT,
        }
    }

    fn failed(&mut self, name: &str, error: String) {
        if NO_SUCH_NAME.iter().any(|words| error.contains(words)) {
            // The addresses may have been reassigned.
            self.addresses.clear();
        } else if self.error.is_none() && !self.addresses.is_empty() {
            tracing::warn!(
                name,
                error,
                "DNS lookup failed, using the last known addresses; check the nameservers in /etc/resolv.conf"
            );
        }
        self.error = Some(error);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{SyncSender, sync_channel};

    use super::*;

    type Answer = io::Result<Vec<SocketAddr>>;

    /// A name whose lookups wait for the test.
    struct Rig(Name, SyncSender<Answer>);

    impl Rig {
        fn new() -> Self {
            let (answer, answers) = sync_channel(1);
            let answers = Mutex::new(answers);
            Self(Name::new("hub", move || answers.lock().recv().map_err(io::Error::other)?), answer)
        }

        /// Completes the in-flight lookup.
        async fn answer(&self, answer: Answer) {
            self.1.send(answer).unwrap();
            self.0.known.subscribe().wait_for(|known| known.asked_at.is_none()).await.unwrap();
        }
    }

    fn at(last: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last], 1).into()]
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_response_is_used_for_the_next_connect() {
        let rig = Rig::new();
        assert_eq!(rig.0.addresses().await.unwrap_err().to_string(), "no response within 30s");
        for last in [1, 2] {
            rig.answer(Ok(at(last))).await;
            assert_eq!(rig.0.addresses().await.unwrap(), at(last));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_keeps_its_addresses_until_a_nameserver_denies_it() {
        let rig = Rig::new();
        rig.0.answered(Ok(at(1)));
        rig.0.ask();
        rig.answer(Err(io::Error::other("Temporary failure in name resolution"))).await;
        assert_eq!(rig.0.addresses().await.unwrap(), at(1));
        rig.answer(Err(io::Error::other("Name or service not known"))).await;
        assert_eq!(rig.0.addresses().await.unwrap_err().to_string(), "Name or service not known");
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_leaves_only_an_address_that_its_endpoint_does_not_have() {
        for (host, is_moved) in [("127.0.0.1", false), ("0.0.0.0", false), ("127.0.0.2", true)] {
            let moved = name_moved(|| vec![(Endpoint { host: host.to_owned(), port: 1 }, at(1)[0])]);
            assert_eq!(tokio::time::timeout(10 * CHECK_EVERY, moved).await.is_ok(), is_moved, "{host}");
        }
    }
}
