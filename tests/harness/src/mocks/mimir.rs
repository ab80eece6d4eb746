//! A mock of Mimir, which is not packaged and is slow to build. It follows the Mimir 3 source:
//! `pkg/distributor/validate.go` for names and timestamps, `pkg/distributor/errors.go` for limits, and
//! `pkg/ingester/errors.go` for sample order. Like Mimir, it stores the valid samples and responds with the first
//! error. It isolates tenants, and accepts only the first replica that it sees from an HA pair. Its `Samples-Written`
//! header counts received samples, even after an error (`pkg/distributor/push.go`). All other settings are Mimir's
//! defaults.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use forwarder::remote_write::{RemoteWriteItem, RemoteWriteParser, RemoteWriteVersion};
use parking_lot::Mutex;

use crate::ports::TestPort;
use crate::servers::remote_write::SamplesBySeries;

const ACCEPTED: u16 = 202;
const BAD_REQUEST: u16 = 400;
const TOO_MANY_REQUESTS: u16 = 429;

struct MimirSeries {
    labels: Vec<MimirLabel>,
    samples: Vec<MimirSample>,
}

struct MimirLabel {
    name: String,
    value: String,
}

#[derive(Clone, Copy)]
struct MimirSample {
    value: f64,
    time_ms: i64,
}

/// A Mimir mock that accepts remote write at `/api/v1/push`.
#[derive(Debug)]
pub struct MockMimir {
    port: TestPort,
    storage: Arc<Mutex<MimirStorage>>,
    stopped: Arc<AtomicBool>,
}

#[derive(Debug)]
struct MimirStorage {
    samples: SamplesBySeries,
    max_series: usize,
    /// The replica that each tenant has elected.
    elected_replicas: BTreeMap<String, String>,
}

/// The response to a request that was not stored completely.
struct MimirPushRejection {
    status: u16,
    /// The response body, which contains Mimir's error ID.
    message: String,
}

impl MimirPushRejection {
    fn bad_request(message: String) -> Self {
        Self { status: BAD_REQUEST, message }
    }
}

/// The request headers that the mock interprets.
struct MimirPushHeaders {
    content_length: usize,
    /// `TENANT/`, or empty if the request names no tenant.
    tenant_prefix: String,
    version: RemoteWriteVersion,
}

impl MockMimir {
    /// Starts a mock with a limit of `max_series` active series.
    pub fn start(max_series: usize) -> Self {
        let port = TestPort::reserve();
        let stopped = Arc::<AtomicBool>::default();
        let storage = Arc::new(Mutex::new(MimirStorage {
            samples: BTreeMap::new(),
            max_series,
            elected_replicas: BTreeMap::new(),
        }));

        let listener = port.listen();
        std::thread::spawn({
            let storage = Arc::clone(&storage);
            let stopped = Arc::clone(&stopped);
            move || {
                for connection in listener.incoming().flatten() {
                    if stopped.load(Ordering::Relaxed) {
                        return;
                    }
                    let storage = Arc::clone(&storage);
                    std::thread::spawn(move || serve_connection(&connection, &storage));
                }
            }
        });

        Self { port, storage, stopped }
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.port.address()
    }

    /// All samples that it has stored.
    pub fn samples(&self) -> SamplesBySeries {
        self.storage.lock().samples.clone()
    }

    /// Changes the active series limit.
    pub fn set_max_series(&self, max_series: usize) {
        self.storage.lock().max_series = max_series;
    }
}

impl Drop for MockMimir {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::Relaxed);
        // Wake the accept thread so that it exits.
        drop(TcpStream::connect(self.address()));
    }
}

/// Serves requests until the connection closes.
fn serve_connection(mut connection: &TcpStream, storage: &Mutex<MimirStorage>) -> Option<()> {
    let mut reader = BufReader::new(connection);
    loop {
        let headers = read_headers(&mut reader)?;
        let mut body = vec![0; headers.content_length];
        reader.read_exact(&mut body).ok()?;

        let mut received_samples = 0;
        let result = match decode_request(&body, headers.version) {
            Ok(request) => {
                received_samples = request.iter().map(|series| series.samples.len()).sum();
                storage.lock().push(&headers.tenant_prefix, request)
            }
            Err(error) => Err(MimirPushRejection::bad_request(error.to_string())),
        };

        let response = format_response(result, headers.version, received_samples);
        connection.write_all(response.as_bytes()).ok()?;
    }
}

/// Reads a request up to its body. Returns `None` if the connection closes or the length is malformed.
fn read_headers(reader: &mut impl BufRead) -> Option<MimirPushHeaders> {
    let mut headers = MimirPushHeaders {
        content_length: 0,
        tenant_prefix: String::new(),
        version: RemoteWriteVersion::V1,
    };
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line).ok()? == 0 {
            return None;
        }

        let line = line.trim().to_ascii_lowercase();
        if line.is_empty() {
            return Some(headers);
        }

        if let Some(value) = line.strip_prefix("content-length:") {
            headers.content_length = value.trim().parse().ok()?;
        }
        if let Some(value) = line.strip_prefix("x-scope-orgid:") {
            headers.tenant_prefix = format!("{}/", value.trim());
        }
        if line.contains("io.prometheus.write.v2.request") {
            headers.version = RemoteWriteVersion::V2;
        }
    }
}

fn format_response(
    result: Result<(), MimirPushRejection>,
    version: RemoteWriteVersion,
    received_samples: usize,
) -> String {
    let count_header = match version {
        RemoteWriteVersion::V1 => String::new(),
        RemoteWriteVersion::V2 => {
            format!("X-Prometheus-Remote-Write-Samples-Written: {received_samples}\r\n")
        }
    };

    match result {
        Ok(()) => format!("HTTP/1.1 200 OK\r\n{count_header}Content-Length: 0\r\n\r\n"),
        Err(MimirPushRejection { status, message }) => {
            let retry_header = if status == TOO_MANY_REQUESTS {
                "Retry-After: 6\r\n"
            } else {
                ""
            };
            format!(
                "HTTP/1.1 {status} X\r\n{retry_header}{count_header}Content-Length: {}\r\n\r\n{message}\n",
                message.len() + 1
            )
        }
    }
}

fn decode_request(
    body: &[u8],
    version: RemoteWriteVersion,
) -> Result<Vec<MimirSeries>, Box<dyn std::error::Error>> {
    let bytes = snap::raw::Decoder::new().decompress_vec(body)?;
    let mut message = RemoteWriteParser::new(&bytes, version)?;

    let mut request = Vec::new();
    while let Some(item) = message.next_item()? {
        let RemoteWriteItem::Series(series) = item else {
            continue;
        };

        let labels = series.labels.iter().map(|&(name, value)| MimirLabel {
            name: String::from_utf8_lossy(name).into_owned(),
            value: String::from_utf8_lossy(value).into_owned(),
        });
        let samples = series.points.iter().filter_map(|point| {
            let value = f64::from_bits(point.float_bits?);
            Some(MimirSample { value, time_ms: point.time_ms })
        });
        request.push(MimirSeries { labels: labels.collect(), samples: samples.collect() });
    }
    Ok(request)
}

impl MimirStorage {
    /// `prefix` identifies the tenant, and is prepended to its series names.
    fn push(&mut self, prefix: &str, request: Vec<MimirSeries>) -> Result<(), MimirPushRejection> {
        if let Some(first_series) = request.first()
            && let Some(replica) = label_value(&first_series.labels, "__replica__")
        {
            let elected_replica = self
                .elected_replicas
                .entry(prefix.to_owned())
                .or_insert_with(|| replica.to_owned());
            if elected_replica != replica {
                let message = "replicas did not match, rejecting sample".to_owned();
                return Err(MimirPushRejection { status: ACCEPTED, message });
            }
        }

        let total = request.len();
        let mut first_error = None;
        let mut over_limit = 0;
        for series in request {
            let name = format!("{prefix}{}", series_name(&series.labels));
            if let Err(message) = validate_metric_name(&series.labels) {
                first_error.get_or_insert(message);
                continue;
            }

            let is_new = !self.samples.contains_key(&name);
            if is_new && self.samples.len() >= self.max_series {
                over_limit += 1;
                continue;
            }

            let stored_samples = self.samples.entry(name.clone()).or_default();
            for sample in series.samples {
                if let Err(message) = store_sample(stored_samples, sample, &name) {
                    first_error.get_or_insert(message);
                }
            }
        }

        if over_limit > 0 {
            let message = format!(
                "the request has been rejected because the tenant exceeded the active series limit, set to {}. {over_limit} series \
                 were rejected from this request of a total of {total} (err-mimir-max-active-series). To adjust the related \
                 per-tenant limit, configure -distributor.max-active-series-per-user, or contact your service administrator.",
                self.max_series
            );
            return Err(MimirPushRejection { status: TOO_MANY_REQUESTS, message });
        }

        match first_error {
            Some(message) => Err(MimirPushRejection::bad_request(message)),
            None => Ok(()),
        }
    }
}

fn label_value<'a>(labels: &'a [MimirLabel], name: &str) -> Option<&'a str> {
    let label = labels.iter().find(|label| label.name == name)?;
    Some(&label.value)
}

/// Formats a series as `name;label=value`.
fn series_name(labels: &[MimirLabel]) -> String {
    let mut name = label_value(labels, "__name__").unwrap_or_default().to_owned();
    for label in labels.iter().filter(|label| label.name != "__name__") {
        name += &format!(";{}={}", label.name, label.value);
    }
    name
}

/// The validation scheme `legacy`.
fn validate_metric_name(labels: &[MimirLabel]) -> Result<(), String> {
    let name = label_value(labels, "__name__").unwrap_or_default();
    if name.is_empty() {
        return Err("received series has no metric name (err-mimir-missing-metric-name)".to_owned());
    }

    let is_legal = |char: char| char.is_ascii_alphanumeric() || char == '_' || char == ':';
    if !name.chars().all(is_legal) || name.starts_with(|char: char| char.is_ascii_digit()) {
        return Err(format!(
            "received a series with invalid metric name: '{name}' (err-mimir-metric-name-invalid)"
        ));
    }
    Ok(())
}

/// Without an out-of-order window, an ingester accepts only samples newer than the latest sample in the series.
fn store_sample(
    stored_samples: &mut BTreeMap<i64, f64>,
    sample: MimirSample,
    series: &str,
) -> Result<(), String> {
    let reject = |text: &str| {
        Err(format!(
            "failed pushing to ingester ingester-1: user=anonymous: the sample has been rejected because another sample with \
             {text}. The affected sample has timestamp {} and is from series {series}",
            sample.time_ms
        ))
    };

    match stored_samples.last_key_value() {
        Some((last_ms, _)) if *last_ms > sample.time_ms => reject(
            "a more recent timestamp has already been ingested and out-of-order samples are not allowed \
             (err-mimir-sample-out-of-order)",
        ),
        Some((last_ms, last)) if *last_ms == sample.time_ms && *last != sample.value => reject(
            "the same timestamp, but a different value, has already been ingested (err-mimir-sample-duplicate-timestamp)",
        ),
        _ => {
            stored_samples.insert(sample.time_ms, sample.value);
            Ok(())
        }
    }
}
