//! A database that takes Prometheus remote write, as a sink. A status of success is its receipt.
//!
//! One request is under way at a time, because Prometheus takes the samples of a series in the order of their times only.
//! The next batches gather meanwhile, and go together. `Group` splits them into requests.
//!
//! A database may refuse a whole request because of one sample. So the sink splits a refused request, until it knows which
//! samples are refused by themselves. What becomes of these depends on the answer:
//!
//! - It names a fault that stays, such as a time that is too old. Then the sample is lost, and [`Refusals`] learns of it.
//! - It names a fault that may pass, such as a limit of series. Then the batch is put off, and the others go on.
//! - It names nothing that the sink knows. Then the session ends, because most such answers concern every sample: a full
//!   disk, for example. If they go on, the sink looks for a sample that causes them. It guesses only between probes,
//!   which show that the database still takes others, and a guess only puts a batch off. The probe is the last sample that
//!   the database has taken, so it adds no new value. `search.rs` checks the guess.
//!
//! A Prometheus with a sample of the future refuses those of the present as too old. This ends the session, too.

mod about;
mod answer;
mod client;
mod group;
mod line;
mod meaning;
mod memory;
mod receipt;
mod search;
mod suspects;
#[cfg(test)]
mod tests;
mod write_request;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use topology::model::PrometheusUpstream;

use self::answer::Answer;
pub use self::answer::Rejection;
pub use self::client::WriteError;
use self::client::{Cause, Client};
use self::group::{Done, Group};
use self::meaning::Meaning;
pub use self::memory::LinkMemory;
use self::search::{Search, Step};
use crate::batch::{Lease, Receipt};
use crate::clock::Clock;
use crate::dial::Progress;
use crate::duration::Rounded;
use crate::sink::{Event, Sink, SinkEnd};

/// The most bytes of lines that go together. As a request they have a fifth of that, which every proxy lets pass.
const GROUP_BYTES: usize = 256 * 1024;
/// The most leases that go together.
const GROUP_LEASES: usize = 64;
/// A sample may be this many ms ahead of the database. Prometheus 2.42 would take later ones.
const AHEAD_MAX_MS: i64 = 10 * 60 * 1000;
/// Every database takes samples that are no older than this, in ms. Prometheus takes those of the hour before its latest
/// sample, which may be ahead.
const PRESENT_MS: i64 = 45 * 60 * 1000;
/// If the database seems to have too much to do, and has taken nothing for this long, a sample may be the cause. A database
/// that stops answers in the same way, and takes some requests all the same.
const OVERLOAD_MAX: Duration = Duration::from_secs(30);

/// Why a database refuses a sample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SampleFault {
    /// The database has a later sample of the series.
    OutOfOrder,
    /// It is older than the database takes.
    TooOld,
    /// The database has another value for that time.
    Duplicate,
    /// Its time has not come yet.
    InFuture,
    /// Another reason that stays, such as a label that is too long.
    Other,
}

/// Learns of samples that the database refuses. It must not block.
pub trait Refusals: Send + Sync {
    /// The database refused the sample of this line. `text` is what it said, if it said anything.
    fn refused(&self, line: &str, fault: SampleFault, text: &str);
}

/// Checks whether the address leads to a database that lets this login write.
pub async fn try_out(upstream: &PrometheusUpstream) -> Result<(), WriteError> {
    Client::connect(upstream, LinkMemory::default()).await.map(drop)
}

type Exchange = BoxFuture<'static, (Client, Result<Answer, WriteError>)>;

/// A session with a database.
pub struct PrometheusSink {
    /// `None` while a request is under way.
    client: Option<Client>,
    exchange: Option<Exchange>,
    group: Group,
    /// Leases for the next group.
    waiting: Vec<Lease>,
    waiting_bytes: usize,
    events: VecDeque<Event>,
    refusals: Arc<dyn Refusals>,
    memory: LinkMemory,
    /// Whether the request under way is the probe.
    is_probe: bool,
    search: Option<Search>,
    /// The last line that the database has taken.
    last_taken: Option<String>,
    /// The last answer with each fault.
    said: HashMap<SampleFault, String>,
}

impl PrometheusSink {
    /// Connects to the database.
    pub async fn open(
        upstream: &PrometheusUpstream,
        memory: LinkMemory,
        refusals: Arc<dyn Refusals>,
    ) -> Result<Self, WriteError> {
        let client = Client::connect(upstream, memory.clone()).await?;
        let (known, last_taken) = memory.take();
        Ok(Self {
            client: Some(client),
            exchange: None,
            group: Group::new(known),
            waiting: Vec::new(),
            waiting_bytes: 0,
            events: VecDeque::new(),
            refusals,
            memory,
            is_probe: false,
            search: None,
            last_taken,
            said: HashMap::new(),
        })
    }

    /// Begins the next request. Returns `None` if nothing waits.
    fn next_exchange(&mut self) -> Result<Option<Exchange>, SinkEnd> {
        let Some(mut client) = self.client.take() else { return Ok(None) };
        self.is_probe = self.search.as_ref().is_some_and(|search| !search.is_proven || self.group.is_over());
        if self.is_probe && self.last_taken.is_none() {
            // The database has taken no part of the group.
            self.end_search()?;
        }
        if self.group.is_over() && !self.is_probe {
            self.next_group(&client)?;
        }
        let body = if self.is_probe {
            let probe = self.last_taken.as_deref().and_then(line::read);
            write_request::encode(probe.into_iter(), client.templates())
        } else if self.group.is_over() {
            self.client = Some(client);
            return Ok(None);
        } else {
            write_request::encode(self.group.next(), client.templates())
        };
        Ok(Some(Box::pin(async move {
            let answer = client.write(body).await;
            (client, answer)
        })))
    }

    /// Puts the waiting leases into a new group.
    fn next_group(&mut self, client: &Client) -> Result<(), SinkEnd> {
        if self.waiting.is_empty() {
            return Ok(());
        }
        let latest_ms = client.server_ms().map_or(i64::MAX, |now_ms| now_ms + AHEAD_MAX_MS);
        self.group = Group::new(self.group.take_known());
        for lease in self.waiting.drain(..) {
            if let Err(refused) = self.group.add(lease, latest_ms) {
                let (lease, error) = *refused;
                self.events.push_back(Event::Refused(lease, error.to_string()));
            }
        }
        self.waiting_bytes = 0;
        self.events.push_back(Event::Room);
        self.group.arrange();
        let now_ms = Clock::system().now_ms();
        if now_ms > latest_ms && self.group.has_refused(SampleFault::InFuture) {
            let behind = Rounded(Duration::from_millis((now_ms - latest_ms + AHEAD_MAX_MS).unsigned_abs()));
            let end =
                format!("its clock is {behind} behind the one of this host; correct the clock that is wrong");
            return Err(SinkEnd::Error(end));
        }
        self.settle();
        Ok(())
    }

    fn answered(&mut self, client: &mut Client, answer: Result<Answer, WriteError>) -> Result<(), SinkEnd> {
        if answer.is_ok() {
            self.memory.narrow_gap();
        }
        if self.is_probe {
            self.probed(answer)?;
        } else {
            match answer {
                Ok(Answer::Taken) => self.taken(),
                Ok(Answer::Refused { meaning, text }) => self.refused(client, meaning, text),
                Err(error) => self.failed(error)?,
            }
        }
        // One of the clocks may be wrong.
        let now_ms = Clock::system().now_ms();
        let now_ms = client.server_ms().map_or(now_ms, |server_ms| server_ms.min(now_ms));
        if self.group.has_too_old_after(now_ms - PRESENT_MS) {
            let end = "it refuses samples of the present time as too old, because it has one of the future";
            return Err(SinkEnd::Error(end.to_owned()));
        }
        self.check_guess();
        self.settle();
        Ok(())
    }

    /// Takes the next step of a search whose samples all have an answer.
    fn check_guess(&mut self) {
        let Some(search) = self.search.as_mut().filter(|_| self.group.is_over()) else { return };
        if !self.group.has_put_off() {
            self.search = None;
            return;
        }
        match search.next_step(self.group.has_unchecked()) {
            // The probe follows a group that is over.
            Some(Step::Probe) => {}
            Some(Step::Again) => self.group.again(),
            None => {
                self.group.checked();
                self.search = None;
            }
        }
    }

    fn taken(&mut self) {
        self.last_taken = self.group.newest_line().map(str::to_owned);
        self.group.taken();
        match &mut self.search {
            Some(search) => search.taken(),
            None => self.memory.worked(),
        }
    }

    fn refused(&mut self, client: &mut Client, meaning: Meaning, text: String) {
        match meaning {
            Meaning::Sample(fault) => {
                self.said.insert(fault, text);
                self.group.refused(fault);
            }
            Meaning::AllTooOld => {
                self.said.insert(SampleFault::TooOld, text);
                self.group.too_old();
            }
            // The same samples go again under other names.
            Meaning::Name if client.use_plain_names() => {
                tracing::info!(text, "the database takes no dotted names, so it gets `_` in place of dots");
            }
            Meaning::Name => self.group.put_off("the database does not take the names"),
            Meaning::SeriesLimit => {
                self.group
                    .put_off("the database takes no new series, because it has reached its limit of series");
            }
        }
    }

    /// Handles an answer that names no sample, or none at all.
    fn failed(&mut self, error: WriteError) -> Result<(), SinkEnd> {
        let may_be_a_sample = match error.cause() {
            Cause::Samples => true,
            // To split a request would make it worse.
            Cause::Load => {
                self.search.is_some() || self.group.is_suspect() || self.memory.has_failed_for(OVERLOAD_MAX)
            }
            Cause::Other => false,
        };
        if !may_be_a_sample {
            self.memory.failed();
            return Err(error.into());
        }
        let is_proven = self.search.is_some() || self.last_taken.is_none();
        if is_proven {
            self.group.failed(&error.kind(), self.last_taken.is_some());
        }
        match &mut self.search {
            Some(search) => search.refusal = error,
            None => self.search = Some(Search::new(error, is_proven)),
        }
        Ok(())
    }

    /// Handles the answer to the probe.
    fn probed(&mut self, answer: Result<Answer, WriteError>) -> Result<(), SinkEnd> {
        let is_first = self.search.as_ref().is_some_and(|search| !search.is_proven);
        match answer {
            Ok(Answer::Taken) => {}
            // Another node has written a later sample of this series. A Prometheus with a full disk says so, too. So the
            // search begins without a probe, and finds a newer one.
            Ok(Answer::Refused { .. }) if is_first => self.last_taken = None,
            _ => return self.end_search(),
        }
        if let Some(search) = self.search.as_mut().filter(|_| is_first) {
            self.group.failed(&search.refusal.kind(), self.last_taken.is_some());
            search.is_proven = true;
        }
        Ok(())
    }

    /// Ends the session if there is a search, because the database takes nothing.
    fn end_search(&mut self) -> Result<(), SinkEnd> {
        let Some(search) = self.search.take() else { return Ok(()) };
        self.memory.failed();
        Err(search.refusal.into())
    }

    /// Reports refused samples, and the leases that have all their answers. A batch is put off on a guess only after the
    /// last probe of the group.
    fn settle(&mut self) {
        for (line, fault) in self.group.take_refused() {
            self.refusals.refused(line, fault, self.said.get(&fault).map_or("", String::as_str));
        }
        for done in self.group.take_done(self.search.is_none()) {
            self.events.push_back(match done {
                Done::Taken(lease) => {
                    let receipt = Receipt::of(&lease);
                    Event::Confirmed(lease, receipt)
                }
                Done::PutOff { lease, reason, taken_lines } => {
                    Event::PutOff { lease, reason: reason.to_string(), taken_lines }
                }
            });
        }
    }
}

impl Drop for PrometheusSink {
    fn drop(&mut self) {
        self.memory.keep(self.group.take_known(), self.last_taken.take());
    }
}

impl Sink for PrometheusSink {
    async fn send(&mut self, lease: Lease) -> Result<(), SinkEnd> {
        self.waiting_bytes += lease.batch().raw_bytes();
        self.waiting.push(lease);
        Ok(())
    }

    async fn event(&mut self) -> Result<Event, SinkEnd> {
        loop {
            if let Some(event) = self.events.pop_front() {
                return Ok(event);
            }
            if let Some(exchange) = &mut self.exchange {
                let (mut client, answer) = exchange.await;
                self.exchange = None;
                self.answered(&mut client, answer)?;
                self.client = Some(client);
                continue;
            }
            self.exchange = self.next_exchange()?;
            if self.exchange.is_none() && self.events.is_empty() {
                std::future::pending().await
            }
        }
    }

    fn report_to(&mut self, progress: Progress) {
        if let Some(client) = &mut self.client {
            client.report_to(progress);
        }
    }

    fn has_room(&self) -> bool {
        self.waiting.len() < GROUP_LEASES && self.waiting_bytes < GROUP_BYTES
    }
}
