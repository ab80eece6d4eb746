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

/// A host name with its cached addresses. Clones share the cache.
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

/// A lookup that a caller can wait for.
struct PendingLookup {
    /// The number of lookups that completed before this one.
    earlier_lookups: u64,
    deadline: Instant,
}

/// The addresses of `endpoint`. There is at least one.
pub(super) async fn resolve(endpoint: &Endpoint) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = endpoint.host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, endpoint.port)]);
    }

    cached_resolver(endpoint).addresses().await
}

/// The cache entry for `endpoint`, which is created on first use.
fn cached_resolver(endpoint: &Endpoint) -> Name {
    let mut cache = NAMES.lock();
    let resolver = cache.entry((endpoint.host.clone(), endpoint.port)).or_insert_with_key(|key| {
        let host_and_port = key.clone();
        Name::new(&endpoint.host, move || Ok(host_and_port.to_socket_addrs()?.collect()))
    });
    resolver.clone()
}

/// Completes once a name no longer resolves to the address that a link is connected to. `connections` returns the
/// current connections.
pub async fn name_moved(connections: impl Fn() -> Vec<(Endpoint, SocketAddr)>) {
    let mut previous_misses = Vec::new();
    loop {
        sleep(CHECK_EVERY).await;
        let misses = find_stale_connections(connections()).await;

        // Require two consecutive misses, because some nameservers return only a subset of the addresses.
        if let Some((name, from)) = misses.iter().find(|miss| previous_misses.contains(*miss)) {
            tracing::info!(%name, %from, "the name now resolves to a different address; reconnecting");
            return;
        }
        previous_misses = misses;
    }
}

/// The connections whose name resolves only to other addresses.
async fn find_stale_connections(connections: Vec<(Endpoint, SocketAddr)>) -> Vec<(Endpoint, SocketAddr)> {
    let lookups = join_all(connections.iter().map(|(endpoint, _)| resolve(endpoint))).await;

    let mut stale_connections = Vec::new();
    for ((endpoint, address), lookup) in connections.into_iter().zip(lookups) {
        let Ok(addresses) = lookup else { continue };

        // The kernel connects to loopback in place of 0.0.0.0.
        let is_current =
            addresses.iter().map(SocketAddr::ip).any(|ip| ip == address.ip() || ip.is_unspecified());
        if !is_current {
            stale_connections.push((endpoint, address));
        }
    }
    stale_connections
}

impl Name {
    fn new(host: &str, resolver: impl Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self { host: host.into(), resolver: Arc::new(resolver), known: watch::Sender::default() }
    }

    async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        let lookup = self.ask();
        let is_complete = |state: &Known| state.lookups > lookup.earlier_lookups;
        // On timeout, use the previous result.
        drop(timeout_at(lookup.deadline, self.known.subscribe().wait_for(is_complete)).await);

        let state = self.known.borrow();
        if state.addresses.is_empty() {
            let message = match &state.error {
                Some(error) => error.clone(),
                None => format!("no response within {}", Rounded(FIRST_WAIT)),
            };
            return Err(io::Error::other(message));
        }
        Ok(state.addresses.clone())
    }

    /// Starts a lookup unless one is in flight.
    fn ask(&self) -> PendingLookup {
        let now = Instant::now();
        let mut is_new = false;
        let mut lookup = PendingLookup { earlier_lookups: 0, deadline: now };
        self.known.send_modify(|state| {
            is_new = state.asked_at.is_none();
            let started_at = *state.asked_at.get_or_insert(now);
            lookup.earlier_lookups = state.lookups;
            lookup.deadline = started_at + state.wait();
        });

        if is_new {
            // Use a plain thread, because a blocking task in the runtime would delay process exit.
            let resolver = self.clone();
            let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
                let result = (resolver.resolver)();
                resolver.answered(result);
            });
            if let Err(error) = thread {
                self.answered(Err(error));
            }
        }
        lookup
    }

    fn answered(&self, result: io::Result<Vec<SocketAddr>>) {
        self.known.send_modify(|state| {
            state.asked_at = None;
            state.lookups += 1;

            match result {
                Ok(addresses) => {
                    state.addresses = addresses;
                    state.error = None;
                }
                Err(error) => state.failed(&self.host, error.to_string()),
            }
        });
    }
}

impl Known {
    fn wait(&self) -> Duration {
        if self.lookups == 0 {
            FIRST_WAIT
        } else if self.addresses.is_empty() {
            FAILED_WAIT
        } else {
            KNOWN_WAIT
        }
    }

    fn failed(&mut self, name: &str, error: String) {
        let is_unknown_name = NO_SUCH_NAME.iter().any(|message| error.contains(message));
        let is_first_failure = self.error.is_none();

        if is_unknown_name {
            // The addresses may have been reassigned.
            self.addresses.clear();
        } else if is_first_failure && !self.addresses.is_empty() {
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
    struct Rig {
        resolver: Name,
        results: SyncSender<Answer>,
    }

    impl Rig {
        fn new() -> Self {
            let (results, receiver) = sync_channel(1);
            let receiver = Mutex::new(receiver);
            let resolver = Name::new("hub", move || receiver.lock().recv().map_err(io::Error::other)?);
            Self { resolver, results }
        }

        /// Completes the in-flight lookup.
        async fn answer(&self, result: Answer) {
            self.results.send(result).unwrap();
            self.resolver.known.subscribe().wait_for(|state| state.asked_at.is_none()).await.unwrap();
        }
    }

    fn at(last_octet: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last_octet], 1).into()]
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_response_is_used_for_the_next_connect() {
        let dns = Rig::new();
        assert_eq!(dns.resolver.addresses().await.unwrap_err().to_string(), "no response within 30s");

        for last_octet in [1, 2] {
            dns.answer(Ok(at(last_octet))).await;
            assert_eq!(dns.resolver.addresses().await.unwrap(), at(last_octet));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_keeps_its_addresses_until_a_nameserver_denies_it() {
        let dns = Rig::new();
        dns.resolver.answered(Ok(at(1)));
        dns.resolver.ask();

        dns.answer(Err(io::Error::other("Temporary failure in name resolution"))).await;
        assert_eq!(dns.resolver.addresses().await.unwrap(), at(1));

        dns.answer(Err(io::Error::other("Name or service not known"))).await;
        assert_eq!(dns.resolver.addresses().await.unwrap_err().to_string(), "Name or service not known");
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_leaves_only_an_address_that_its_endpoint_does_not_have() {
        for (host, is_moved) in [("127.0.0.1", false), ("0.0.0.0", false), ("127.0.0.2", true)] {
            let change = name_moved(|| vec![(Endpoint { host: host.to_owned(), port: 1 }, at(1)[0])]);
            assert_eq!(tokio::time::timeout(10 * CHECK_EVERY, change).await.is_ok(), is_moved, "{host}");
        }
    }
}
