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

use crate::duration::RoundedDuration;

/// The timeout for the first lookup of a name. The resolver waits 5 s per dead nameserver and search domain.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout if the last lookup found no address.
const RETRY_LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout if cached addresses are available.
const REFRESH_LOOKUP_TIMEOUT: Duration = Duration::from_millis(250);
/// How often the name of an open connection is looked up.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The glibc and musl messages for a name that does not exist. The standard library exposes only the error text.
const UNKNOWN_NAME_MESSAGES: [&str; 4] = [
    "Name or service not known",
    "No address associated",
    "Name does not resolve",
    "Name has no usable address",
];

/// The cache of all names that this process has resolved. The topology bounds its size.
static DNS_CACHE: Mutex<BTreeMap<(String, u16), CachingHostResolver>> = Mutex::new(BTreeMap::new());

type DnsLookupFn = dyn Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A host name with its cached addresses. Clones share the cache.
#[derive(Clone)]
struct CachingHostResolver {
    host: Arc<str>,
    lookup_fn: Arc<DnsLookupFn>,
    state: watch::Sender<DnsLookupState>,
}

#[derive(Default)]
struct DnsLookupState {
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed.
    error: Option<String>,
    /// When the in-flight lookup started.
    lookup_started_at: Option<Instant>,
    /// The number of completed lookups.
    completed_lookups: u64,
}

/// A lookup that a caller can wait for.
struct PendingDnsLookup {
    /// The number of lookups that completed before this one.
    earlier_lookups: u64,
    deadline: Instant,
}

/// The addresses of `endpoint`. There is at least one.
pub(super) async fn resolve(endpoint: &Endpoint) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = endpoint.host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, endpoint.port)]);
    }

    cached_resolver(endpoint).resolve().await
}

/// The cache entry for `endpoint`, which is created on first use.
fn cached_resolver(endpoint: &Endpoint) -> CachingHostResolver {
    let mut cache = DNS_CACHE.lock();
    let resolver = cache
        .entry((endpoint.host.clone(), endpoint.port))
        .or_insert_with_key(|key| {
            let host_and_port = key.clone();
            CachingHostResolver::new(&endpoint.host, move || Ok(host_and_port.to_socket_addrs()?.collect()))
        });
    resolver.clone()
}

/// Completes once a name no longer resolves to the address that a link is connected to. `connections` returns the
/// current connections.
pub async fn wait_for_dns_change(connections: impl Fn() -> Vec<(Endpoint, SocketAddr)>) {
    let mut previous_misses = Vec::new();
    loop {
        sleep(ADDRESS_CHECK_INTERVAL).await;
        let misses = find_moved_connections(connections()).await;

        // Require two consecutive misses, because some nameservers return only a subset of the addresses.
        if let Some((name, from)) = misses.iter().find(|miss| previous_misses.contains(*miss)) {
            tracing::info!(%name, %from, "the name now resolves to a different address; reconnecting");
            return;
        }
        previous_misses = misses;
    }
}

/// The connections whose name resolves only to other addresses.
async fn find_moved_connections(connections: Vec<(Endpoint, SocketAddr)>) -> Vec<(Endpoint, SocketAddr)> {
    let lookups = join_all(connections.iter().map(|(endpoint, _)| resolve(endpoint))).await;

    let mut stale_connections = Vec::new();
    for ((endpoint, address), lookup) in connections.into_iter().zip(lookups) {
        let Ok(addresses) = lookup else { continue };

        // The kernel connects to loopback in place of 0.0.0.0.
        let is_current = addresses
            .iter()
            .map(SocketAddr::ip)
            .any(|ip| ip == address.ip() || ip.is_unspecified());
        if !is_current {
            stale_connections.push((endpoint, address));
        }
    }
    stale_connections
}

impl CachingHostResolver {
    fn new(host: &str, resolver: impl Fn() -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static) -> Self {
        Self {
            host: host.into(),
            lookup_fn: Arc::new(resolver),
            state: watch::Sender::default(),
        }
    }

    async fn resolve(&self) -> io::Result<Vec<SocketAddr>> {
        let lookup = self.start_or_join_lookup();
        let is_complete = |state: &DnsLookupState| state.completed_lookups > lookup.earlier_lookups;
        // On timeout, use the previous result.
        drop(timeout_at(lookup.deadline, self.state.subscribe().wait_for(is_complete)).await);

        let state = self.state.borrow();
        if state.addresses.is_empty() {
            let message = match &state.error {
                Some(error) => error.clone(),
                None => format!("no response within {}", RoundedDuration(FIRST_LOOKUP_TIMEOUT)),
            };
            return Err(io::Error::other(message));
        }
        Ok(state.addresses.clone())
    }

    /// Starts a lookup unless one is in flight.
    fn start_or_join_lookup(&self) -> PendingDnsLookup {
        let now = Instant::now();
        let mut is_new = false;
        let mut lookup = PendingDnsLookup { earlier_lookups: 0, deadline: now };
        self.state.send_modify(|state| {
            is_new = state.lookup_started_at.is_none();
            let started_at = *state.lookup_started_at.get_or_insert(now);
            lookup.earlier_lookups = state.completed_lookups;
            lookup.deadline = started_at + state.lookup_timeout();
        });

        if is_new {
            // Use a plain thread, because a blocking task in the runtime would delay process exit.
            let resolver = self.clone();
            let thread = std::thread::Builder::new().name("lookup".to_owned()).spawn(move || {
                let result = (resolver.lookup_fn)();
                resolver.on_lookup_result(result);
            });
            if let Err(error) = thread {
                self.on_lookup_result(Err(error));
            }
        }
        lookup
    }

    fn on_lookup_result(&self, result: io::Result<Vec<SocketAddr>>) {
        self.state.send_modify(|state| {
            state.lookup_started_at = None;
            state.completed_lookups += 1;

            match result {
                Ok(addresses) => {
                    state.addresses = addresses;
                    state.error = None;
                }
                Err(error) => state.on_lookup_error(&self.host, error.to_string()),
            }
        });
    }
}

impl DnsLookupState {
    fn lookup_timeout(&self) -> Duration {
        if self.completed_lookups == 0 {
            FIRST_LOOKUP_TIMEOUT
        } else if self.addresses.is_empty() {
            RETRY_LOOKUP_TIMEOUT
        } else {
            REFRESH_LOOKUP_TIMEOUT
        }
    }

    fn on_lookup_error(&mut self, name: &str, error: String) {
        let is_unknown_name = UNKNOWN_NAME_MESSAGES.iter().any(|message| error.contains(message));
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

    type DnsLookupResult = io::Result<Vec<SocketAddr>>;

    /// A name whose lookups wait for the test.
    struct MockDns {
        resolver: CachingHostResolver,
        results: SyncSender<DnsLookupResult>,
    }

    impl MockDns {
        fn new() -> Self {
            let (results, receiver) = sync_channel(1);
            let receiver = Mutex::new(receiver);
            let resolver =
                CachingHostResolver::new("hub", move || receiver.lock().recv().map_err(io::Error::other)?);
            Self { resolver, results }
        }

        /// Completes the in-flight lookup.
        async fn complete_lookup(&self, result: DnsLookupResult) {
            self.results.send(result).unwrap();
            self.resolver
                .state
                .subscribe()
                .wait_for(|state| state.lookup_started_at.is_none())
                .await
                .unwrap();
        }
    }

    fn loopback_addresses(last_octet: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last_octet], 1).into()]
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_response_is_used_for_the_next_connect() {
        let dns = MockDns::new();
        assert_eq!(dns.resolver.resolve().await.unwrap_err().to_string(), "no response within 30s");

        for last_octet in [1, 2] {
            dns.complete_lookup(Ok(loopback_addresses(last_octet))).await;
            assert_eq!(dns.resolver.resolve().await.unwrap(), loopback_addresses(last_octet));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_name_keeps_its_addresses_until_a_nameserver_denies_it() {
        let dns = MockDns::new();
        dns.resolver.on_lookup_result(Ok(loopback_addresses(1)));
        dns.resolver.start_or_join_lookup();

        dns.complete_lookup(Err(io::Error::other("Temporary failure in name resolution")))
            .await;
        assert_eq!(dns.resolver.resolve().await.unwrap(), loopback_addresses(1));

        dns.complete_lookup(Err(io::Error::other("Name or service not known")))
            .await;
        assert_eq!(dns.resolver.resolve().await.unwrap_err().to_string(), "Name or service not known");
    }

    #[tokio::test(start_paused = true)]
    async fn a_link_leaves_only_an_address_that_its_endpoint_does_not_have() {
        for (host, is_moved) in [("127.0.0.1", false), ("0.0.0.0", false), ("127.0.0.2", true)] {
            let change = wait_for_dns_change(|| {
                vec![(Endpoint { host: host.to_owned(), port: 1 }, loopback_addresses(1)[0])]
            });
            assert_eq!(
                tokio::time::timeout(10 * ADDRESS_CHECK_INTERVAL, change)
                    .await
                    .is_ok(),
                is_moved,
                "{host}"
            );
        }
    }
}
