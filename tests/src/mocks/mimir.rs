//! A mock of Mimir, which is not packaged and is slow to build. It follows the Mimir 3 source:
//! `pkg/distributor/validate.go` for names and timestamps, `pkg/distributor/errors.go` for limits, and
//! `pkg/ingester/errors.go` for sample order. Like Mimir, it stores the valid samples and responds with the first
//! error. It isolates tenants, and accepts only the first replica that it sees from an HA pair. Its `Samples-Written`
//! header counts received samples, even after an error (`pkg/distributor/push.go`). All other settings are Mimir's
//! defaults.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forwarder::remote_write::{Item, Message, Version};
use parking_lot::{Mutex, MutexGuard};

use crate::ports::Port;
use crate::servers::remote_write::Samples;

struct Series {
    labels: Vec<Label>,
    samples: Vec<Sample>,
}

struct Label {
    name: String,
    value: String,
}

#[derive(Clone, Copy)]
struct Sample {
    value: f64,
    time_ms: i64,
}

/// A Mimir mock that accepts remote write at `/api/v1/push`.
#[derive(Debug)]
pub struct Mimir {
    port: Port,
    tenant: Arc<Mutex<Tenant>>,
    stopped: Arc<AtomicBool>,
}

#[derive(Debug)]
struct Tenant {
    samples: Samples,
    series_max: usize,
    /// The replica that each tenant has elected.
    elected: BTreeMap<String, String>,
}

/// An HTTP status and a message that contains the error ID.
type Refusal = (u16, String);

impl Mimir {
    /// Starts a mock with a limit of `series_max` active series.
    pub fn start(series_max: usize) -> Self {
        let (port, stopped) = (Port::free(), Arc::<AtomicBool>::default());
        let tenant =
            Arc::new(Mutex::new(Tenant { samples: BTreeMap::new(), series_max, elected: BTreeMap::new() }));
        let listener = port.listen();
        std::thread::spawn({
            let (tenant, stopped) = (Arc::clone(&tenant), Arc::clone(&stopped));
            move || {
                for connection in listener.incoming().flatten() {
                    if stopped.load(Ordering::Relaxed) {
                        return;
                    }
                    let tenant = Arc::clone(&tenant);
                    std::thread::spawn(move || serve(&connection, &tenant));
                }
            }
        });
        Self { port, tenant, stopped }
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// All samples that it has stored.
    pub fn samples(&self) -> Samples {
        locked(&self.tenant).samples.clone()
    }

    /// Changes the active series limit.
    pub fn set_series_max(&self, series_max: usize) {
        locked(&self.tenant).series_max = series_max;
    }
}

impl Drop for Mimir {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        drop(TcpStream::connect(self.address()));
    }
}

fn locked(tenant: &Mutex<Tenant>) -> MutexGuard<'_, Tenant> {
    tenant.lock()
}

/// Serves requests until the connection closes.
fn serve(mut connection: &TcpStream, tenant: &Mutex<Tenant>) -> Option<()> {
    let mut reader = BufReader::new(connection);
    loop {
        let (mut length, mut prefix, mut version) = (0, String::new(), Version::One);
        loop {
            let mut line = String::new();
            reader.read_line(&mut line).ok().filter(|read| *read > 0)?;
            let line = line.trim().to_ascii_lowercase();
            if let Some(value) = line.strip_prefix("content-length:") {
                length = value.trim().parse().ok()?;
            }
            if let Some(value) = line.strip_prefix("x-scope-orgid:") {
                prefix = format!("{}/", value.trim());
            }
            if line.contains("io.prometheus.write.v2.request") {
                version = Version::Two;
            }
            if line.is_empty() {
                break;
            }
        }
        let mut body = vec![0; length];
        reader.read_exact(&mut body).ok()?;
        let request = decode(&body, version).map_err(|error| (400, error.to_string()));
        let received: usize = request.iter().flatten().map(|series| series.samples.len()).sum();
        let count = match version {
            Version::One => String::new(),
            Version::Two => format!("X-Prometheus-Remote-Write-Samples-Written: {received}\r\n"),
        };
        let answer = match request.and_then(|request| locked(tenant).push(&prefix, request)) {
            Ok(()) => format!("HTTP/1.1 200 OK\r\n{count}Content-Length: 0\r\n\r\n"),
            Err((status, text)) => {
                let wish = if status == 429 { "Retry-After: 6\r\n" } else { "" };
                format!(
                    "HTTP/1.1 {status} X\r\n{wish}{count}Content-Length: {}\r\n\r\n{text}\n",
                    text.len() + 1
                )
            }
        };
        connection.write_all(answer.as_bytes()).ok()?;
    }
}

fn decode(body: &[u8], version: Version) -> Result<Vec<Series>, Box<dyn std::error::Error>> {
    let bytes = snap::raw::Decoder::new().decompress_vec(body)?;
    let (mut message, mut all) = (Message::new(&bytes, version)?, Vec::new());
    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
    while let Some(item) = message.next_item()? {
        let Item::Series(series) = item else { continue };
        let labels =
            series.labels.iter().map(|&(name, value)| Label { name: text(name), value: text(value) });
        let samples = series
            .points
            .iter()
            .filter_map(|it| Some(Sample { value: f64::from_bits(it.float?), time_ms: it.time_ms }));
        all.push(Series { labels: labels.collect(), samples: samples.collect() });
    }
    Ok(all)
}

impl Tenant {
    /// `prefix` identifies the tenant, and is prepended to its series names.
    fn push(&mut self, prefix: &str, request: Vec<Series>) -> Result<(), Refusal> {
        let mut labels = request.iter().take(1).flat_map(|first| &first.labels);
        if let Some(Label { value, .. }) = labels.find(|label| label.name == "__replica__")
            && self.elected.entry(prefix.to_owned()).or_insert_with(|| value.clone()) != value
        {
            return Err((202, "replicas did not match, rejecting sample".to_owned()));
        }
        let (total, mut first, mut new) = (request.len(), None, 0);
        for series in request {
            let name = format!("{prefix}{}", name(&series.labels));
            if let Err(text) = validate(&series.labels) {
                first.get_or_insert((400, text));
            } else if !self.samples.contains_key(&name) && self.samples.len() >= self.series_max {
                new += 1;
            } else {
                let stored = self.samples.entry(name.clone()).or_default();
                for sample in series.samples {
                    if let Err(text) = store(stored, sample, &name) {
                        first.get_or_insert((400, text));
                    }
                }
            }
        }
        if new > 0 {
            let text = format!(
                "the request has been rejected because the tenant exceeded the active series limit, set to {}. {new} series \
                 were rejected from this request of a total of {total} (err-mimir-max-active-series). To adjust the related \
                 per-tenant limit, configure -distributor.max-active-series-per-user, or contact your service administrator.",
                self.series_max
            );
            return Err((429, text));
        }
        first.map_or(Ok(()), Err)
    }
}

/// `name;label=value`.
fn name(labels: &[Label]) -> String {
    let is_name = |label: &&Label| label.name == "__name__";
    let mut name = labels.iter().find(is_name).map(|label| label.value.clone()).unwrap_or_default();
    for label in labels.iter().filter(|label| !is_name(label)) {
        name += &format!(";{}={}", label.name, label.value);
    }
    name
}

/// The validation scheme `legacy`.
fn validate(labels: &[Label]) -> Result<(), String> {
    let fits = |char: char| char.is_ascii_alphanumeric() || char == '_' || char == ':';
    let name = labels.iter().find(|label| label.name == "__name__").map_or("", |label| &*label.value);
    if name.is_empty() {
        return Err("received series has no metric name (err-mimir-missing-metric-name)".to_owned());
    }
    if !name.chars().all(fits) || name.starts_with(|char: char| char.is_ascii_digit()) {
        return Err(format!(
            "received a series with invalid metric name: '{name}' (err-mimir-metric-name-invalid)"
        ));
    }
    Ok(())
}

/// Without an out-of-order window, an ingester accepts only samples newer than the latest sample in the series.
fn store(stored: &mut BTreeMap<i64, f64>, sample: Sample, series: &str) -> Result<(), String> {
    let refuse = |text: &str| {
        Err(format!(
            "failed pushing to ingester ingester-1: user=anonymous: the sample has been rejected because another sample with \
             {text}. The affected sample has timestamp {} and is from series {series}",
            sample.time_ms
        ))
    };
    match stored.last_key_value() {
        Some((last_ms, _)) if *last_ms > sample.time_ms => refuse(
            "a more recent timestamp has already been ingested and out-of-order samples are not allowed \
             (err-mimir-sample-out-of-order)",
        ),
        Some((last_ms, last)) if *last_ms == sample.time_ms && *last != sample.value => refuse(
            "the same timestamp, but a different value, has already been ingested (err-mimir-sample-duplicate-timestamp)",
        ),
        _ => {
            stored.insert(sample.time_ms, sample.value);
            Ok(())
        }
    }
}
