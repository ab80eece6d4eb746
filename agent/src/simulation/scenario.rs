//! Everything that a seed decides.

use std::time::Duration;

use fastrand::Rng;

use super::{LINE_BYTES, MINUTE, SECOND};

/// The way from the agent to Graphite.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Direct,
    /// A consumer subscribes at the agent.
    Consumer,
    /// The agent forwards to a second one.
    Hub,
}

#[derive(Debug, Clone)]
pub(super) struct Scenario {
    pub(super) seed: u64,
    pub(super) route: Route,
    /// The stores of a ring, or the interchangeable endpoints of a consumer. One of the two is 1.
    pub(super) shards: usize,
    pub(super) endpoints: usize,
    /// The Graphites behind the one address of a balancer, which takes them in turn.
    pub(super) backends: usize,
    pub(super) fresh_first: bool,
    pub(super) max_rate: Option<u32>,
    /// Further keys of a link to Graphite, such as `hold` or a limit.
    pub(super) keys: &'static str,
    /// The lines a second that Graphite's machine writes.
    pub(super) rate: u32,
    /// The lines that it reads ahead of that. Then it reads nothing for `pause`, as carbon does with a full cache.
    pub(super) cache: u32,
    pub(super) pause: Duration,
    /// Whether it goes on with its oldest connection after a pause, as carbon does. Otherwise the connections take turns.
    pub(super) reads_oldest_first: bool,
    /// The connections that a port serves at a time. Further ones wait until it accepts them.
    pub(super) connections_max: usize,
    /// Timeouts of Graphite or of a proxy: for idle connections, and for half-closed ones.
    pub(super) idle_timeout: Option<Duration>,
    pub(super) fin_timeout: Option<Duration>,
    /// The time of one way over each path.
    pub(super) delay: Duration,
    /// Bytes a second on the path to Graphite.
    pub(super) bandwidth: u32,
    /// The size of the buffer at each end of a connection.
    pub(super) buffer: usize,
    pub(super) episodes: Vec<Episode>,
}

/// A backlog and live traffic, with faults. The link then drains, and is idle.
#[derive(Debug, Clone)]
pub(super) struct Episode {
    /// The lines that come at once.
    pub(super) backlog: usize,
    pub(super) seconds: u32,
    pub(super) lines_a_second: usize,
    pub(super) lines_a_batch: usize,
    /// Whether batches of another queue lie between them, so that the spool leases each alone.
    pub(super) is_interleaved: bool,
    pub(super) faults: Vec<Fault>,
    pub(super) idle: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    /// The number of the store, endpoint or backend. `None`: all of them.
    pub(super) port: Option<usize>,
    /// Its beginning within the episode.
    pub(super) at: Duration,
    pub(super) lasts: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// The process reads nothing, and its kernel goes on.
    Freeze,
    /// The same with a thread for each connection: it still closes those that have no lines.
    Block,
    /// The process never reads the connections again that come meanwhile. Carbon can do that when its cache fills.
    Forget,
    /// `kill -9`: connections with unread bytes are reset.
    Kill,
    /// Carbon's orderly end: each connection gets a FIN, even with unread bytes.
    Terminate,
    /// The same behind a proxy, which goes on to accept connections, and closes each after three seconds.
    ProxyAlone,
    /// The same, and then carbon's port for pickles has the address.
    PicklePort,
    /// All paths drop their packets.
    Cut,
}

/// A fast Graphite next to an agent that has no keys set.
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
        // The kernel's receipt proves nothing once a timeout strikes.
        if scenario.keys == "confirm: kernel" {
            (scenario.idle_timeout, scenario.fin_timeout) = (None, None);
        }
        // The stores share one machine here. With long pauses or a very low rate, one of them would get nothing for minutes.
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
        // The kernel's receipt proves nothing once the process ends.
        let kinds: &[FaultKind] = if self.keys == "confirm: kernel" {
            &[Cut]
        } else if self.ports() > 1 && self.fin_timeout.is_some() {
            // The manual names this loss: the other stores would delay the probes of a stuck one.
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

    /// The lines a second that the slowest part allows.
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
