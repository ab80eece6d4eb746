//! The simulation parameters that are generated from a seed.

use std::time::Duration;

use fastrand::Rng;

use super::{LINE_BYTES, MINUTE, SECOND};

/// The route from the agent to Graphite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ScenarioRoute {
    Direct,
    /// A consumer subscribes to the agent.
    Consumer,
    /// The agent forwards to a second agent.
    Hub,
}

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) route: ScenarioRoute,
    /// The number of ring shards, and of a consumer's interchangeable endpoints. At least one of the two is 1.
    pub(super) shards: usize,
    pub(super) endpoints: usize,
    /// The number of Graphite servers behind a round-robin load balancer.
    pub(super) backends: usize,
    pub(super) fresh_first: bool,
    pub(super) max_rate: Option<u32>,
    /// Extra topology keys for the link to Graphite, such as `hold` or a limit.
    pub(super) link_keys: &'static str,
    /// The write rate of the Graphite host, in lines per second.
    pub(super) graphite_rate: u32,
    /// The cache size in lines. When the cache is full, the host stops reading for `pause`, as carbon does.
    pub(super) cache_lines: u32,
    pub(super) read_pause: Duration,
    /// Whether reading resumes with the oldest connection after a pause, as in carbon, instead of round-robin.
    pub(super) reads_oldest_first: bool,
    /// Maximum number of connections that a port serves concurrently. The rest wait in the accept queue.
    pub(super) max_connections: usize,
    /// Graphite or proxy timeouts for idle and for half-closed connections.
    pub(super) idle_timeout: Option<Duration>,
    pub(super) fin_timeout: Option<Duration>,
    /// The one-way latency of each path.
    pub(super) latency: Duration,
    /// The bandwidth to Graphite, in bytes per second.
    pub(super) bandwidth: u32,
    /// The size of the buffer at each end of a connection.
    pub(super) buffer_bytes: usize,
    pub(super) episodes: Vec<TrafficEpisode>,
}

/// A backlog and live traffic, with faults. The link then drains, and is idle.
#[derive(Debug, Clone)]
pub(super) struct TrafficEpisode {
    /// The number of lines in the initial burst.
    pub(super) backlog_lines: usize,
    pub(super) traffic_seconds: u32,
    pub(super) lines_per_second: usize,
    pub(super) lines_per_batch: usize,
    /// Whether batches are interleaved with another queue's, so that the spool leases them one at a time.
    pub(super) is_interleaved: bool,
    pub(super) faults: Vec<InjectedFault>,
    pub(super) idle_time: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct InjectedFault {
    pub(super) kind: InjectedFaultKind,
    /// The index of the affected shard, endpoint or backend. `None` affects all of them.
    pub(super) port: Option<usize>,
    /// The start time, relative to the episode.
    pub(super) start: Duration,
    pub(super) duration: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InjectedFaultKind {
    /// The process stops reading, but its kernel keeps running.
    Freeze,
    /// Like `Freeze`, for a thread-per-connection server, which still closes empty connections.
    Block,
    /// The process never reads connections opened during the fault. Carbon can do this when its cache fills up.
    IgnoreNewConnections,
    /// `kill -9`: connections with unread bytes are reset.
    Kill,
    /// Graceful carbon shutdown: each connection gets a FIN, even with unread bytes.
    Terminate,
    /// Like `Terminate`, behind a proxy that keeps accepting connections and closes each after three seconds.
    ProxyWithoutBackend,
    /// Like `Terminate`, after which carbon's pickle listener takes over the address.
    PicklePort,
    /// The host loses power, and is reachable again only once Graphite listens. No connection is closed or refused.
    PowerLoss,
    /// A network outage: all paths drop packets.
    NetworkOutage,
}

/// A fast local Graphite and an agent with default settings.
impl Default for Scenario {
    fn default() -> Self {
        Self {
            seed: 0,
            route: ScenarioRoute::Direct,
            shards: 1,
            endpoints: 1,
            backends: 1,
            fresh_first: true,
            max_rate: None,
            link_keys: "",
            graphite_rate: 100_000,
            cache_lines: 0,
            read_pause: SECOND / 50,
            reads_oldest_first: false,
            max_connections: usize::MAX,
            idle_timeout: None,
            fin_timeout: None,
            latency: Duration::ZERO,
            bandwidth: 1 << 30,
            buffer_bytes: 1 << 20,
            episodes: Vec::new(),
        }
    }
}

impl Default for TrafficEpisode {
    fn default() -> Self {
        Self {
            backlog_lines: 0,
            traffic_seconds: 0,
            lines_per_second: 0,
            lines_per_batch: 1,
            is_interleaved: false,
            faults: Vec::new(),
            idle_time: Duration::ZERO,
        }
    }
}

fn random_choice<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

/// A quarter of the scenarios with faults have a given server timeout.
fn random_timeout(rng: &mut Rng, has_faults: bool) -> Option<Duration> {
    if !has_faults {
        return None;
    }
    match rng.u8(..4) {
        0 => Some(SECOND * rng.u32(30..120)),
        _ => None,
    }
}

/// Returns a duration below `limit_ms`, with a bias towards short durations.
fn random_duration(rng: &mut Rng, limit_ms: u64) -> Duration {
    let millis = rng.u64(..limit_ms);
    let halvings = rng.u8(..6);
    Duration::from_millis(millis >> halvings)
}

impl Scenario {
    /// Generates a scenario. Tests refer to particular seeds, so the order of the random draws must not change.
    pub(super) fn from_seed(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let route = random_choice(
            rng,
            &[
                ScenarioRoute::Direct,
                ScenarioRoute::Direct,
                ScenarioRoute::Direct,
                ScenarioRoute::Consumer,
                ScenarioRoute::Hub,
            ],
        );
        let ports = random_choice(rng, &[1, 1, 3]);
        let has_faults = rng.bool();
        let keys = ["", "", "", "connections: 1", "hold: { for: 10m }", "max_age: 2m", "confirm: kernel"];

        let mut scenario = Self {
            seed,
            route,
            shards: if route == ScenarioRoute::Consumer { 1 } else { ports },
            endpoints: if route == ScenarioRoute::Consumer { ports } else { 1 },
            backends: 1,
            fresh_first: rng.u8(..3) > 0,
            max_rate: random_choice(rng, &[None, None, None, Some(500), Some(20_000)]),
            link_keys: if route == ScenarioRoute::Consumer {
                ""
            } else {
                random_choice(rng, &keys)
            },
            graphite_rate: random_choice(rng, &[50, 200, 200, 2000, 10_000, 100_000]),
            cache_lines: random_choice(rng, &[0, 0, 3000, 20_000]),
            read_pause: Duration::from_millis(random_choice(rng, &[100, 100, 500, 3000, 12_000, 25_000])),
            reads_oldest_first: rng.bool(),
            max_connections: usize::MAX,
            idle_timeout: random_timeout(rng, has_faults),
            fin_timeout: random_timeout(rng, has_faults),
            latency: Duration::from_millis(random_choice(rng, &[0, 1, 50, 150])),
            bandwidth: random_choice(rng, &[1 << 30, 1 << 30, 1_000_000, 50_000, 4000]),
            buffer_bytes: random_choice(rng, &[128 << 10, 1 << 20]),
            episodes: Vec::new(),
        };

        // `confirm: kernel` does not guarantee delivery once a timeout fires.
        if scenario.has_kernel_confirmation() {
            scenario.idle_timeout = None;
            scenario.fin_timeout = None;
        }

        // The simulated shards share one host. Long pauses or a very low rate would starve one of them for minutes.
        if scenario.port_count() > 1 {
            scenario.read_pause = scenario.read_pause.min(SECOND * 3);
            scenario.reads_oldest_first = false;
            scenario.graphite_rate = scenario.graphite_rate.max(200);
        }

        for _ in 0..3 {
            let episode = scenario.random_episode(rng, has_faults);
            scenario.episodes.push(episode);
        }
        scenario
    }

    fn random_episode(&self, rng: &mut Rng, has_faults: bool) -> TrafficEpisode {
        let lines_per_batch = random_choice(rng, &[1, 1, 10, 100, 1000]);
        #[expect(clippy::cast_possible_truncation, reason = "a rate is a small positive number")]
        let rate = self.bottleneck_rate() as usize;

        // These bounds keep a run below a second of real time.
        let drain_seconds = rng.usize(..200);
        let max_backlog = rng.usize(..1500 * lines_per_batch).min(40_000);
        let lines_per_second = random_choice(rng, &[1, 20, 200]).min(10 * lines_per_batch);

        TrafficEpisode {
            backlog_lines: (rate * drain_seconds).min(max_backlog),
            lines_per_second,
            lines_per_batch,
            traffic_seconds: rng.u32(..60),
            faults: if has_faults {
                self.random_faults(rng)
            } else {
                Vec::new()
            },
            idle_time: MINUTE * rng.u32(20..80),
            is_interleaved: rng.bool(),
        }
    }

    /// Generates up to two faults, which do not overlap.
    fn random_faults(&self, rng: &mut Rng) -> Vec<InjectedFault> {
        let mut faults = Vec::new();
        let mut previous_end = Duration::ZERO;
        for _ in 0..rng.u8(..3) {
            let start = previous_end + random_duration(rng, 30_000);
            let duration = random_duration(rng, 200_000) + SECOND;
            let port = if rng.bool() {
                Some(rng.usize(..self.port_count()))
            } else {
                None
            };
            let kind = random_choice(rng, self.tolerated_faults());

            faults.push(InjectedFault { kind, port, start, duration });
            previous_end = start + duration;
        }
        faults
    }

    fn tolerated_faults(&self) -> &'static [InjectedFaultKind] {
        use InjectedFaultKind::{
            Block, Freeze, Kill, NetworkOutage, PicklePort, ProxyWithoutBackend, Terminate,
        };

        if self.has_kernel_confirmation() {
            // `confirm: kernel` does not guarantee delivery if the process exits.
            &[NetworkOutage]
        } else if self.port_count() > 1 && self.fin_timeout.is_some() {
            // `Block` would cause a documented loss: the other shards would delay the probes of a stuck shard.
            &[Freeze, Kill, Terminate, ProxyWithoutBackend, PicklePort, NetworkOutage]
        } else {
            &[Freeze, Block, Kill, Terminate, ProxyWithoutBackend, PicklePort, NetworkOutage]
        }
    }

    pub(super) fn port_count(&self) -> usize {
        self.shards * self.endpoints
    }

    /// Returns the bottleneck rate in lines per second.
    pub(super) fn bottleneck_rate(&self) -> f64 {
        let graphite_rate = f64::from(self.graphite_rate);
        let rate_limit = self.max_rate.map_or(f64::INFINITY, f64::from);
        let path_rate = f64::from(self.bandwidth) / LINE_BYTES as f64;
        graphite_rate.min(rate_limit).min(path_rate)
    }

    pub(super) fn has_kernel_confirmation(&self) -> bool {
        self.link_keys == "confirm: kernel"
    }

    pub(super) fn has_timeouts(&self) -> bool {
        self.idle_timeout.is_some() || self.fin_timeout.is_some()
    }

    pub(super) fn has_faults(&self) -> bool {
        self.has_timeouts() || self.episodes.iter().any(|episode| !episode.faults.is_empty())
    }

    pub(super) fn may_drop_lines(&self) -> bool {
        self.link_keys.starts_with("max_")
    }
}
