//! The simulation parameters that are generated from a seed.

use std::time::Duration;

use fastrand::Rng;

use super::{LINE_BYTES, MINUTE, SECOND};

/// The route from the agent to Graphite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    /// A consumer subscribes to the agent.
    Consumer,
    /// The agent forwards to a second agent.
    Hub,
}

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) route: Route,
    /// The number of ring shards, and of a consumer's interchangeable endpoints. At least one of the two is 1.
    pub(super) shards: usize,
    pub(super) endpoints: usize,
    /// The number of Graphite servers behind a round-robin load balancer.
    pub(super) backends: usize,
    pub(super) fresh_first: bool,
    pub(super) max_rate: Option<u32>,
    /// Extra topology keys for the link to Graphite, such as `hold` or a limit.
    pub(super) keys: &'static str,
    /// The write rate of the Graphite host, in lines per second.
    pub(super) rate: u32,
    /// The cache size in lines. When the cache is full, the host stops reading for `pause`, as carbon does.
    pub(super) cache: u32,
    pub(super) pause: Duration,
    /// Whether reading resumes with the oldest connection after a pause, as in carbon, instead of round-robin.
    pub(super) reads_oldest_first: bool,
    /// Maximum number of connections that a port serves concurrently. The rest wait in the accept queue.
    pub(super) connections_max: usize,
    /// Graphite or proxy timeouts for idle and for half-closed connections.
    pub(super) idle_timeout: Option<Duration>,
    pub(super) fin_timeout: Option<Duration>,
    /// The one-way latency of each path.
    pub(super) delay: Duration,
    /// The bandwidth to Graphite, in bytes per second.
    pub(super) bandwidth: u32,
    /// The size of the buffer at each end of a connection.
    pub(super) buffer: usize,
    pub(super) episodes: Vec<Episode>,
}

/// A backlog and live traffic, with faults. The link then drains, and is idle.
#[derive(Debug, Clone)]
pub(super) struct Episode {
    /// The number of lines in the initial burst.
    pub(super) backlog: usize,
    pub(super) seconds: u32,
    pub(super) lines_a_second: usize,
    pub(super) lines_a_batch: usize,
    /// Whether batches are interleaved with another queue's, so that the spool leases them one at a time.
    pub(super) is_interleaved: bool,
    pub(super) faults: Vec<Fault>,
    pub(super) idle: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    /// The index of the affected shard, endpoint or backend. `None` affects all of them.
    pub(super) port: Option<usize>,
    /// The start time, relative to the episode.
    pub(super) at: Duration,
    pub(super) lasts: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// The process stops reading, but its kernel keeps running.
    Freeze,
    /// Like `Freeze`, for a thread-per-connection server, which still closes empty connections.
    Block,
    /// The process never reads connections opened during the fault. Carbon can do this when its cache fills up.
    Forget,
    /// `kill -9`: connections with unread bytes are reset.
    Kill,
    /// Graceful carbon shutdown: each connection gets a FIN, even with unread bytes.
    Terminate,
    /// Like `Terminate`, behind a proxy that keeps accepting connections and closes each after three seconds.
    ProxyAlone,
    /// Like `Terminate`, after which carbon's pickle listener takes over the address.
    PicklePort,
    /// A network outage: all paths drop packets.
    Cut,
}

/// A fast local Graphite and an agent with default settings.
impl Default for Scenario {
    fn default() -> Self {
        Self {
            seed: 0,
            route: Route::Direct,
            shards: 1,
            endpoints: 1,
            backends: 1,
            fresh_first: true,
            max_rate: None,
            keys: "",
            rate: 100_000,
            cache: 0,
            pause: SECOND / 50,
            reads_oldest_first: false,
            connections_max: usize::MAX,
            idle_timeout: None,
            fin_timeout: None,
            delay: Duration::ZERO,
            bandwidth: 1 << 30,
            buffer: 1 << 20,
            episodes: Vec::new(),
        }
    }
}

impl Default for Episode {
    fn default() -> Self {
        Self {
            backlog: 0,
            seconds: 0,
            lines_a_second: 0,
            lines_a_batch: 1,
            is_interleaved: false,
            faults: Vec::new(),
            idle: Duration::ZERO,
        }
    }
}

fn one_of<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

impl Scenario {
    pub(super) fn draw(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        let route = one_of(rng, &[Route::Direct, Route::Direct, Route::Direct, Route::Consumer, Route::Hub]);
        let ports = one_of(rng, &[1, 1, 3]);
        let has_faults = rng.bool();
        let timeout = |rng: &mut Rng| (has_faults && rng.u8(..4) == 0).then(|| SECOND * rng.u32(30..120));
        let keys = ["", "", "", "connections: 1", "hold: { for: 10m }", "max_age: 2m", "confirm: kernel"];
        let mut scenario = Self {
            seed,
            route,
            shards: if route == Route::Consumer { 1 } else { ports },
            endpoints: if route == Route::Consumer { ports } else { 1 },
            backends: 1,
            fresh_first: rng.u8(..3) > 0,
            max_rate: one_of(rng, &[None, None, None, Some(500), Some(20_000)]),
            keys: if route == Route::Consumer { "" } else { one_of(rng, &keys) },
            rate: one_of(rng, &[50, 200, 200, 2000, 10_000, 100_000]),
            cache: one_of(rng, &[0, 0, 3000, 20_000]),
            pause: Duration::from_millis(one_of(rng, &[100, 100, 500, 3000, 12_000, 25_000])),
            reads_oldest_first: rng.bool(),
            connections_max: usize::MAX,
            idle_timeout: timeout(rng),
            fin_timeout: timeout(rng),
            delay: Duration::from_millis(one_of(rng, &[0, 1, 50, 150])),
            bandwidth: one_of(rng, &[1 << 30, 1 << 30, 1_000_000, 50_000, 4000]),
            buffer: one_of(rng, &[128 << 10, 1 << 20]),
            episodes: Vec::new(),
        };
        // `confirm: kernel` does not guarantee delivery once a timeout fires.
        if scenario.keys == "confirm: kernel" {
            (scenario.idle_timeout, scenario.fin_timeout) = (None, None);
        }
        // The simulated shards share one host. Long pauses or a very low rate would starve one of them for minutes.
        if scenario.ports() > 1 {
            scenario.pause = scenario.pause.min(SECOND * 3);
            scenario.reads_oldest_first = false;
            scenario.rate = scenario.rate.max(200);
        }
        scenario.episodes = (0..3).map(|_| scenario.draw_episode(rng, has_faults)).collect();
        scenario
    }

    fn draw_episode(&self, rng: &mut Rng, has_faults: bool) -> Episode {
        use FaultKind::{Block, Cut, Freeze, Kill, PicklePort, ProxyAlone, Terminate};
        let lines_a_batch = one_of(rng, &[1, 1, 10, 100, 1000]);
        #[expect(clippy::cast_possible_truncation, reason = "a rate is a small positive number")]
        let rate = self.slowest_rate() as usize;
        // These bounds keep a run below a second of real time.
        let backlog = (rate * rng.usize(..200)).min(rng.usize(..1500 * lines_a_batch)).min(40_000);
        let lines_a_second = one_of(rng, &[1, 20, 200]).min(10 * lines_a_batch);
        let seconds = rng.u32(..60);
        // `confirm: kernel` does not guarantee delivery if the process exits.
        let kinds: &[FaultKind] = if self.keys == "confirm: kernel" {
            &[Cut]
        } else if self.ports() > 1 && self.fin_timeout.is_some() {
            // `Block` would cause a documented loss: the other shards would delay the probes of a stuck shard.
            &[Freeze, Kill, Terminate, ProxyAlone, PicklePort, Cut]
        } else {
            &[Freeze, Block, Kill, Terminate, ProxyAlone, PicklePort, Cut]
        };
        let mut at = Duration::ZERO;
        let mut faults = Vec::new();
        for _ in 0..if has_faults { rng.u8(..3) } else { 0 } {
            at += Duration::from_millis(rng.u64(..30_000) >> rng.u8(..6));
            let lasts = Duration::from_millis(rng.u64(..200_000) >> rng.u8(..6)) + SECOND;
            let port = rng.bool().then(|| rng.usize(..self.ports()));
            faults.push(Fault { kind: one_of(rng, kinds), port, at, lasts });
            at += lasts;
        }
        let idle = MINUTE * rng.u32(20..80);
        Episode { backlog, seconds, lines_a_second, lines_a_batch, is_interleaved: rng.bool(), faults, idle }
    }

    pub(super) fn ports(&self) -> usize {
        self.shards * self.endpoints
    }

    /// Returns the bottleneck rate in lines per second.
    pub(super) fn slowest_rate(&self) -> f64 {
        let path = f64::from(self.bandwidth) / LINE_BYTES as f64;
        f64::from(self.rate.min(self.max_rate.unwrap_or(u32::MAX))).min(path)
    }

    pub(super) fn has_timeouts(&self) -> bool {
        self.idle_timeout.or(self.fin_timeout).is_some()
    }

    pub(super) fn has_faults(&self) -> bool {
        self.has_timeouts() || self.episodes.iter().any(|it| !it.faults.is_empty())
    }

    pub(super) fn may_drop(&self) -> bool {
        self.keys.starts_with("max_")
    }
}
