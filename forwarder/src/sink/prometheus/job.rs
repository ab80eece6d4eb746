//! The batches of one sender on their way into the database: one request, and more if that is refused.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Duration;

use tokio::time::Instant;

use super::answer::{Answer, Refusal};
use super::client::{Client, Doubt, WriteError};
use super::meaning::Meaning;
use super::search::{Point, Search};
use super::waiting::{Load, hash};
use super::{LinkMemory, Refusals, SampleFault};
use crate::batch::Receipt;
use crate::clock::Clock;
use crate::remote_write::{self, Kind};
use crate::sink::Event;
use crate::window;

/// The window holds the batches that the database takes in this time.
const ALLOWED: Duration = Duration::from_secs(2);
/// A sample may be this many ms ahead of the database. Prometheus 2.42 would take later ones, and then refuse the present.
const AHEAD_MAX_MS: i64 = 10 * 60 * 1000;
/// If a request fails for this long while the database can be reached, a sample may be the cause.
const FAILING_MAX: Duration = Duration::from_secs(30);
/// The statuses that say that the content of a request is at fault. A filter answers 403.
const OF_REQUEST: &[u16] = &[400, 403, 409, 422];
/// The statuses with which a database refuses a tenant. It works for another one if it took its samples within this time.
const OF_TENANT: &[u16] = &[400, 401, 403, 429];
const WORKS_FOR: Duration = Duration::from_secs(600);
/// After a fruitless search, the next refusals of that sender get none for this long.
const FRUITLESS_FOR: Duration = Duration::from_secs(10);
/// At least so many series must show that the database has a request whose answer is lost, in at most so many requests.
const WITNESSES_MIN: usize = 8;
const WITNESS_REQUESTS_MAX: usize = 256;

pub(super) struct Job {
    loads: Vec<Load>,
    /// The load and the place in it of each sample, by its id.
    places: Vec<(usize, usize)>,
    search: Search,
    /// The ids of samples whose time has not come.
    ahead: Vec<usize>,
    /// The weight of all batches that the sink held when the job began, until its first answer.
    held_bytes: Option<usize>,
    /// Whether the database may have the next request of the search.
    has_lost_answer: bool,
    /// The last answer with each fault.
    said: BTreeMap<SampleFault, String>,
    memory: LinkMemory,
}

impl Job {
    pub(super) fn new(loads: Vec<Load>, held_bytes: usize, memory: LinkMemory) -> Self {
        let (mut places, mut points, mut ahead, mut batches) = (Vec::new(), Vec::new(), Vec::new(), 0);
        let mut known = memory.lock();
        let latest_ms = known.ahead_ms.map_or(i64::MAX, |ms| Clock::system().now_ms() + ms + AHEAD_MAX_MS);
        for (number, load) in loads.iter().enumerate() {
            for (place, sample) in load.samples.iter().enumerate() {
                let (id, batch) = (places.len(), batches + sample.part);
                places.push((number, place));
                if sample.time_ms > latest_ms {
                    ahead.push(id);
                } else if known.taken.is_empty() || !known.taken.remove(&fingerprint(load, place)) {
                    points.push(Point {
                        id,
                        series: sample.series,
                        kind: sample.kind,
                        time_ms: sample.time_ms,
                        batch,
                    });
                }
            }
            batches += load.lease.batch().parts.len();
        }
        let search = Search::new(points, &mut known.suspects, loads[0].may_repeat);
        drop(known);
        Self {
            loads,
            places,
            search,
            ahead,
            held_bytes: Some(held_bytes),
            has_lost_answer: false,
            said: BTreeMap::new(),
            memory,
        }
    }

    pub(super) fn loads(&self) -> &[Load] {
        &self.loads
    }

    /// Sends requests until every sample has an answer.
    pub(super) async fn run(&mut self, client: &mut Client) -> Result<(), WriteError> {
        let behind_ms =
            self.memory.lock().ahead_ms.filter(|ms| *ms < -AHEAD_MAX_MS && !self.ahead.is_empty());
        if let Some(ms) = behind_ms {
            return Err(WriteError::Behind(Duration::from_millis(ms.unsigned_abs())));
        }
        client.look_at_log().await?;
        let (key, sender) = (self.loads[0].key(), self.loads[0].sender.id);
        let is_failing =
            self.memory.lock().failing.get(&key).is_some_and(|since| since.elapsed() >= FAILING_MAX);
        let was_fruitless = self.memory.lock().fruitless.take_if(|(of, _)| *of == sender);
        let was_fruitless = was_fruitless.filter(|(_, at)| at.elapsed() < FRUITLESS_FOR);
        if was_fruitless.is_some() {
            self.search.go_on_fruitless();
        }
        let result =
            self.search_twice(client, is_failing).await.or_else(|error| self.blame_tenant(error, is_failing));
        if self.search.is_fruitless() {
            self.memory.lock().fruitless = was_fruitless.or(Some((sender, Instant::now())));
        }
        self.memory.note_job(key, result.is_ok());
        result
    }

    fn tenant(&self) -> u64 {
        hash(&self.loads[0].sender.tenant)
    }

    /// Refuses all samples if the `error` concerns only their tenant. They would otherwise hold up the other tenants.
    fn blame_tenant(&mut self, error: WriteError, is_failing: bool) -> Result<(), WriteError> {
        let tenant = self.tenant();
        let is_lasting = is_failing || self.memory.refuses_tenant(tenant);
        let works = |(other, at): (&u64, &Option<Instant>)| {
            *other != tenant && at.is_some_and(|at| at.elapsed() < WORKS_FOR)
        };
        if !(is_lasting && error.has_status(OF_TENANT) && self.memory.lock().tenants.iter().any(works)) {
            return Err(error);
        }
        self.memory.note_tenant(tenant, None);
        self.search.refuse_all(SampleFault::Tenant);
        self.said.insert(SampleFault::Tenant, error.to_string());
        Ok(())
    }

    /// An error without a known fault counts against samples only if it comes again, and the database takes others.
    async fn search_twice(&mut self, client: &mut Client, is_failing: bool) -> Result<(), WriteError> {
        let (began, tenant) = (Instant::now(), self.tenant());
        let has_taken = |memory: &LinkMemory| memory.lock().tenants.get(&tenant) >= Some(&Some(began));
        let is_explained = self.search(client, is_failing).await?.is_none();
        if is_explained || self.search.has_only_old_suspects() && has_taken(&self.memory) {
            return Ok(());
        }
        self.search.doubt_unknown();
        let Some(error) = self.search(client, true).await? else { return Ok(()) };
        // A database whose storage fails may still take an empty request.
        let may_be_storage = !error.has_status(OF_REQUEST) && !has_taken(&self.memory);
        if !may_be_storage && client.takes_empty_request(&self.loads[0].sender).await {
            Ok(())
        } else {
            Err(error)
        }
    }

    /// Follows the search. With `blames`, it takes nearly every error for a refusal. Returns the last such error.
    async fn search(
        &mut self,
        client: &mut Client,
        mut blames: bool,
    ) -> Result<Option<WriteError>, WriteError> {
        let mut unexplained = None;
        while let Some(part) = self.search.next() {
            blames |= self.search.is_suspect();
            let bytes = part.iter().map(|it| self.entry(it.id).len()).sum();
            let (began, had_plain_names) = (Instant::now(), client.has_plain_names());
            let refusal = match self.write(client).await {
                Ok(Answer::Taken) => None,
                Ok(Answer::Refused(refusal)) => Some(refusal),
                Err(error)
                    if error.has_status(OF_REQUEST)
                        || error.has_status(&[500])
                        || blames && error.may_be_of_request() =>
                {
                    let is_first = unexplained.is_none() && !self.search.is_suspect();
                    if is_first && !client.takes_empty_request(&self.loads[0].sender).await {
                        return Err(error);
                    }
                    Some(Refusal::unexplained(unexplained.insert(error)))
                }
                Err(error) => {
                    self.memory.lock().window.overdue(bytes);
                    return Err(error);
                }
            };
            if let Some(in_flight) = self.held_bytes.take() {
                // As much again has gathered meanwhile.
                let bytes = 2 * self.loads.iter().map(|load| load.lease.batch().weight()).sum::<usize>();
                self.memory
                    .lock()
                    .window
                    .answered(window::Answer { bytes, in_flight, took: began.elapsed() }, ALLOWED);
            }
            self.has_lost_answer = false;
            self.answered(refusal, bytes, had_plain_names);
        }
        Ok(unexplained)
    }

    /// Sends the next request. If an answer is lost and the next attempt is refused, the database may have taken the first.
    async fn write(&mut self, client: &mut Client) -> Result<Answer, WriteError> {
        // This stays if the session ends meanwhile.
        self.has_lost_answer = true;
        client.has_lost_answer = false;
        let entries = Vec::from_iter(self.search.next().into_iter().flatten().map(|it| self.entry(it.id)));
        let answer = client.write(&self.loads[0].sender, &entries).await;
        self.has_lost_answer = client.has_lost_answer;
        if matches!(answer, Ok(Answer::Refused(_)))
            && let Some(doubt) = self.doubt()
            && client.has(&doubt).await?
        {
            return Ok(Answer::Taken);
        }
        answer
    }

    fn entry(&self, id: usize) -> &[u8] {
        entry(&self.loads, self.places[id])
    }

    fn answered(&mut self, refusal: Option<Refusal>, bytes: usize, had_plain_names: bool) {
        let Some(refusal) = refusal else {
            self.memory.note_tenant(self.tenant(), Some(Instant::now()));
            return self.search.taken_except(|_| false);
        };
        if refusal.meaning == Meaning::Name && !had_plain_names {
            self.memory.use_plain_names();
            let is_plain = |it: &Point| remote_write::has_plain_names(entry(&self.loads, self.places[it.id]));
            return self.search.taken_except(|it| !is_plain(it));
        }
        if refusal.meaning.fault() == SampleFault::TooLarge {
            self.memory.too_large(bytes);
        }
        self.search.refused(&refusal, Clock::system().now_ms());
        self.said.insert(refusal.meaning.fault(), refusal.text);
    }

    /// The samples that can tell whether the database has taken the next request, if its answer is lost. Each batch has a series
    /// among them, because the database may have got some batches before.
    fn doubt(&self) -> Option<Doubt> {
        let part = self.search.next().filter(|_| self.has_lost_answer)?;
        let mut by_series = BTreeMap::<_, Vec<&Point>>::new();
        part.iter()
            .filter(|it| it.kind != Kind::Note)
            .for_each(|it| by_series.entry(it.series).or_default().push(it));
        let (mut earlier, mut batches) = (Vec::new(), HashSet::new());
        for (number, points) in by_series.values().filter(|points| points.len() > 1).enumerate() {
            let (others, covered) = (&points[..points.len() - 1], batches.len());
            batches.extend(others.iter().map(|it| it.batch));
            if number < WITNESSES_MIN || batches.len() > covered {
                // If the database lacks the request, it takes the first sample, and that does no harm.
                earlier.extend([others[0].id, others[others.len() - 1].id]);
            }
        }
        earlier.dedup();
        let entries = |ids: Vec<usize>| ids.into_iter().map(|id| self.entry(id).to_vec()).collect();
        let last = by_series.values().map(|points| points[points.len() - 1].id).collect();
        // Without earlier samples, the database takes the request again.
        (1..=WITNESS_REQUESTS_MAX).contains(&earlier.len()).then(|| Doubt {
            sender: self.loads[0].sender.clone(),
            earlier: entries(earlier),
            last: entries(last),
            samples: part.iter().map(|it| self.fingerprint(it.id)).collect(),
        })
    }

    fn fingerprint(&self, id: usize) -> u64 {
        let (load, place) = self.places[id];
        fingerprint(&self.loads[load], place)
    }

    /// Ends each lease, and reports the samples that are refused for the first time.
    pub(super) fn finish(&mut self, refusals: &dyn Refusals) -> Vec<Event> {
        let (mut left, mut new) = (vec![BTreeMap::new(); self.loads.len()], BTreeMap::new());
        let refused = self.search.missing().into_iter().filter_map(|(id, fault)| Some((id, fault?)));
        let mut refused =
            Vec::from_iter(refused.chain(self.ahead.iter().map(|&id| (id, SampleFault::InFuture))));
        let sample = |id: usize| &self.loads[self.places[id].0].samples[self.places[id].1];
        // Prometheus drops the exemplars of a series that it does not have, so these wait with their samples.
        let series: HashMap<_, _> = refused.iter().map(|&(id, fault)| (sample(id).series, fault)).collect();
        let notes = (0..self.places.len()).filter(|&id| sample(id).kind == Kind::Note);
        refused.extend(notes.filter_map(|id| Some((id, *series.get(&sample(id).series)?))));
        for (id, fault) in refused {
            let (load, place) = self.places[id];
            left[load].insert(place, fault);
            let is_new = self.loads[load].samples[place].kind != Kind::Note
                && self.memory.counts(self.fingerprint(id));
            *new.entry(fault).or_default() += u64::from(is_new);
        }
        for (fault, samples) in new.into_iter().filter(|(_, samples)| *samples > 0) {
            refusals.refused(samples, fault, self.said.get(&fault).map_or("", String::as_str));
        }
        self.loads.drain(..).zip(left).map(|(load, left)| end(load, &left)).collect()
    }
}

/// The next session must not send again what the database has, because it would refuse that as out of order.
impl Drop for Job {
    fn drop(&mut self) {
        self.memory.suspect(&self.search.suspects);
        if self.loads.is_empty() {
            return;
        }
        let mut is_taken = vec![true; self.places.len()];
        let missing = self.search.missing().into_iter().map(|(id, _)| id);
        missing.chain(self.ahead.iter().copied()).for_each(|id| is_taken[id] = false);
        self.memory.taken((0..is_taken.len()).filter(|&id| is_taken[id]).map(|id| self.fingerprint(id)));
        self.memory.lock().doubts.extend(self.doubt());
    }
}

impl Load {
    /// It is the same if the batch comes again.
    fn key(&self) -> u64 {
        hash(self.samples.first().map(|_| fingerprint(self, 0)))
    }
}

fn entry(loads: &[Load], (load, place): (usize, usize)) -> &[u8] {
    &loads[load].entries[loads[load].samples[place].bytes.clone()]
}

fn fingerprint(load: &Load, place: usize) -> u64 {
    let sample = &load.samples[place];
    hash((sample.series, &load.entries[sample.bytes.clone()]))
}

/// Ends the lease of a load. The database lacks the samples at the places `left`.
fn end(Load { mut lease, .. }: Load, left: &BTreeMap<usize, SampleFault>) -> Event {
    let Some(fault) = left.values().min() else {
        let receipt = Receipt::of(&lease);
        return Event::Confirmed(lease, receipt);
    };
    let (mut content, lines) = (Vec::new(), lease.batch().lines());
    // The batch was decoded before.
    drop(lease.batch().append_content(&mut content));
    let is_left = |place: usize| left.contains_key(&place);
    let rest = remote_write::select(&content, is_left).unwrap_or_else(|_| {
        let lines = content.split_inclusive(|&byte| byte == b'\n').enumerate();
        lines.filter(|(place, _)| is_left(*place)).flat_map(|(_, line)| line).copied().collect()
    });
    lease.leave(rest);
    let taken_lines = lines.saturating_sub(lease.batch().lines());
    Event::PutOff { lease, reason: fault.reason(), taken_lines }
}
