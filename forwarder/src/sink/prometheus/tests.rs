//! Tests the sink against a scripted server.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use topology::Topology;
use topology::model::{DatabaseUpstream, Upstream};

use super::client::INVALID_REQUEST_BODY;
use super::*;
use crate::batch::{Batch, BatchEncoding, LeaseKey, LeaseOwner};
use crate::clock::Clock;
use crate::link_error::LinkErrorKind;
use crate::remote_write::{
    NAME_LABEL, RemoteWriteItem, RemoteWriteParser, RemoteWriteSenderInfo, RemoteWriteVersion,
};

mod linger;
mod order;
mod transient_failures;

struct NoopLeaseOwner;

impl LeaseOwner for NoopLeaseOwner {
    fn release(&self, _: LeaseKey) {}
}

fn new_lease(key: u64, lines: &str) -> Lease {
    let batch = Batch {
        origin: None,
        encoding: BatchEncoding::Plain,
        parts: Vec::new(),
        accepted_ms: 0..=0,
    };
    let mut lease = Lease::new(LeaseKey(key), batch, Arc::new(NoopLeaseOwner));
    lease.reduce_to(lines.into());
    lease
}

/// Sends `batches` at once. Returns the lines that are set aside.
async fn send_batches(sink: &mut PrometheusSink, batches: &[String]) -> Result<Vec<String>, SinkError> {
    for (key, lines) in (0..).zip(batches) {
        sink.send(new_lease(key, lines)).await?;
    }

    let mut rejected_lines = Vec::new();
    for _ in batches {
        if let SinkEvent::PartiallyAccepted { lease, .. } = sink.next_event().await? {
            lease.batch().append_lines(&mut rejected_lines).unwrap();
        }
    }

    Ok(String::from_utf8(rejected_lines)
        .unwrap()
        .lines()
        .map(str::to_owned)
        .collect())
}

#[derive(Default)]
struct RejectionRecorder(Mutex<Vec<(u64, SampleRejectionReason)>>);

impl SampleRejectionObserver for RejectionRecorder {
    fn on_samples_rejected(&self, samples: u64, error: SampleRejectionReason, _: &str) {
        self.0.lock().push((samples, error));
    }
}

const SUCCESS_RESPONSE: &str = "HTTP/1.1 204 No Content\r\n\r\n";

fn http_response(status: u16, headers: &str, text: &str) -> String {
    format!("HTTP/1.1 {status} X\r\n{headers}Content-Length: {}\r\n\r\n{text}", text.len())
}

/// The samples of a request, each as `name value seconds`, or just the name for a native histogram. `None` if the body
/// is not a valid request.
type ReceivedSamples = Option<Vec<String>>;

/// Reads the next version 1 remote write request, and rejects any other request. Returns `None` if the client closed
/// the connection. `posts` counts the requests that a database would log.
async fn read_request(stream: &mut TcpStream, posts: &AtomicUsize) -> Option<ReceivedSamples> {
    loop {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.ok()?);
        }
        let head = String::from_utf8(head).unwrap().to_lowercase();

        let length = head
            .split("content-length: ")
            .nth(1)
            .map_or("0", |rest| rest.split('\r').next().unwrap());
        let mut body = vec![0; length.parse().unwrap()];
        stream.read_exact(&mut body).await.ok()?;

        if head.starts_with("post") && !head.contains("write.v2") {
            posts.fetch_add(1, Ordering::Relaxed);
            let samples = if body == INVALID_REQUEST_BODY {
                None
            } else {
                Some(parse_samples(&body))
            };
            return Some(samples);
        }
        stream.write_all(http_response(415, "", "").as_bytes()).await.ok()?;
    }
}

fn parse_samples(body: &[u8]) -> Vec<String> {
    let message = snap::raw::Decoder::new().decompress_vec(body).unwrap();
    let mut message = RemoteWriteParser::new(&message, RemoteWriteVersion::V1).unwrap();

    let mut samples = Vec::new();
    while let Some(RemoteWriteItem::Series(series)) = message.next_item().unwrap() {
        let name = series
            .labels
            .iter()
            .find(|(label, _)| *label == NAME_LABEL)
            .unwrap()
            .1
            .escape_ascii();
        let point = &series.points[0];
        samples.push(match point.float_bits {
            Some(bits) => format!("{name} {} {}", f64::from_bits(bits), point.time_ms / 1000),
            None => name.to_string(),
        });
    }
    samples
}

struct ScriptedWriteServer {
    upstream: PrometheusUpstream,
    recorder: Arc<RejectionRecorder>,
    database_state: SharedRemoteDatabaseState,
    requests: Arc<AtomicUsize>,
}

impl ScriptedWriteServer {
    /// Starts a server. An empty response makes it close the connection.
    async fn start(respond: impl FnMut(ReceivedSamples) -> String + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = format!("prometheus+http://{}", listener.local_addr().unwrap());
        let text = format!("mesh: m\nagents: {{ a: {{ forward: {{ name: p, to: '{to}' }} }} }}");
        let link = Topology::parse(&text).unwrap().agents.remove(0).forward.remove(0);
        let Upstream::Database(DatabaseUpstream::Prometheus(upstream)) = link.upstream else {
            panic!()
        };

        let requests = Arc::<AtomicUsize>::default();
        let counter = Arc::clone(&requests);
        let respond = Arc::new(Mutex::new(respond));
        #[expect(clippy::disallowed_methods, reason = "the server stops with the test runtime")]
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let respond = Arc::clone(&respond);
                let counter = Arc::clone(&counter);
                tokio::spawn(async move {
                    while let Some(samples) = read_request(&mut stream, &counter).await {
                        let response = respond.lock()(samples);
                        if response.is_empty() || stream.write_all(response.as_bytes()).await.is_err() {
                            break;
                        }
                    }
                });
            }
        });

        Self {
            upstream,
            recorder: Arc::default(),
            database_state: SharedRemoteDatabaseState::default(),
            requests,
        }
    }

    /// Starts a server that rejects malformed requests, like a real database.
    async fn start_database(mut respond: impl FnMut(Vec<String>) -> String + Send + 'static) -> Self {
        Self::start(move |samples| match samples {
            Some(samples) if samples == ["packetboat.probe"] => {
                http_response(500, "", "native histograms are disabled")
            }
            Some(samples) => respond(samples),
            None => http_response(400, "", "snappy: corrupt input"),
        })
        .await
    }

    async fn open_sink(&self) -> Result<PrometheusSink, RemoteWriteError> {
        let observer = Arc::<RejectionRecorder>::clone(&self.recorder);
        PrometheusSink::open(&self.upstream, self.database_state.clone(), observer).await
    }

    /// Sends these lines as one batch. Returns the sink's error, or the reason if the batch was deferred.
    async fn send_batch(&self, sink: &mut PrometheusSink, lines: &str) -> Result<Option<String>, SinkError> {
        sink.send(new_lease(1, lines)).await?;
        match sink.next_event().await? {
            SinkEvent::Confirmed(..) => Ok(None),
            SinkEvent::PartiallyAccepted { reason, .. } => Ok(Some(reason)),
            other => panic!("{other:?}"),
        }
    }

    /// Makes the failing jobs look as if they had been failing for 30 s longer.
    fn backdate_failures(&self) {
        for failing_since in self.database_state.lock().first_failure_by_job.values_mut() {
            *failing_since -= Duration::from_secs(30);
        }
    }

    fn request_count(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }

    fn rejections(&self) -> Vec<(u64, SampleRejectionReason)> {
        self.recorder.0.lock().clone()
    }
}

/// Rejects a request if one of its samples starts with `prefix`.
fn reject_prefix(prefix: &'static str, rejection: String) -> impl FnMut(Vec<String>) -> String {
    move |samples| {
        if samples.iter().any(|sample| sample.starts_with(prefix)) {
            rejection.clone()
        } else {
            SUCCESS_RESPONSE.to_owned()
        }
    }
}

fn format_lines(names: impl Iterator<Item = String>, second: u32) -> String {
    names.map(|name| format!("{name} 1 {second}\n")).collect()
}

#[tokio::test]
async fn a_status_of_success_is_a_receipt() {
    let server = ScriptedWriteServer::start_database(reject_prefix(
        "bad",
        http_response(400, "", "out of order sample\n"),
    ))
    .await;
    let mut sink = server.open_sink().await.unwrap();
    assert_eq!(server.send_batch(&mut sink, "a 1 1\n").await, Ok(None));

    for _ in 0..2 {
        assert_eq!(
            send_batches(&mut sink, &["bad 1 2\nb 1 2\n".to_owned()])
                .await
                .unwrap(),
            ["bad 1 2"]
        );
    }
    assert_eq!(server.rejections(), [(1, SampleRejectionReason::OutOfOrder)], "a sample counts once");

    let standby =
        ScriptedWriteServer::start_database(|_| http_response(202, "", "replicas did not match")).await;
    assert_eq!(
        standby
            .send_batch(&mut standby.open_sink().await.unwrap(), "a 1 1\n")
            .await,
        Ok(None)
    );
}

#[tokio::test]
async fn a_server_that_closes_between_two_requests_does_no_harm() {
    let server =
        ScriptedWriteServer::start_database(|_| http_response(200, "Connection: close\r\n", "")).await;
    let mut sink = server.open_sink().await.unwrap();

    for _ in 1..3 {
        assert_eq!(server.send_batch(&mut sink, "a 1 1\n").await, Ok(None));
    }
}

#[tokio::test]
async fn a_server_error_closes_the_sink_and_starts_a_backoff() {
    let unauthorized_server = ScriptedWriteServer::start(|_| http_response(401, "", "who are you")).await;
    let error = unauthorized_server.open_sink().await.err().unwrap();
    assert_eq!(error.to_string(), "the database answers 401 Unauthorized: \"who are you\"");

    let busy_server =
        ScriptedWriteServer::start_database(|_| http_response(429, "Retry-After: 1\r\n", "slowly")).await;
    let error = busy_server
        .send_batch(&mut busy_server.open_sink().await.unwrap(), "a 1 1\n")
        .await
        .unwrap_err();
    let text = "the database answers 429 Too Many Requests: \"slowly\"; retry after 1s";
    assert_eq!(error, SinkError::Upstream(text.to_owned(), LinkErrorKind::Database(429)));
    assert!(busy_server.rejections().is_empty());

    let start = Instant::now();
    busy_server.database_state.acquire_send_slot().await;
    assert!(start.elapsed() > Duration::from_millis(500), "the server asked for a second");

    let closing_server = ScriptedWriteServer::start_database(|_| String::new()).await;
    let result = closing_server
        .send_batch(&mut closing_server.open_sink().await.unwrap(), "a 1 1\n")
        .await;
    assert!(matches!(result, Err(SinkError::Closed(_))));
}

/// A load balancer responds instead of its backend.
#[tokio::test]
async fn a_load_balancer_response_is_not_a_receipt() {
    let permissive_server = ScriptedWriteServer::start(|_| SUCCESS_RESPONSE.to_owned()).await;
    assert!(matches!(
        permissive_server.open_sink().await.err().unwrap(),
        RemoteWriteError::AcceptsInvalidData
    ));

    let page = http_response(200, "Content-Type: text/html\r\n", "back soon");
    let server = ScriptedWriteServer::start_database(move |_| page.clone()).await;
    server
        .send_batch(&mut server.open_sink().await.unwrap(), "a 1 1\n")
        .await
        .unwrap_err();
}

/// The page appears on an open connection: permanently, for one request, or from one of several backends.
#[tokio::test]
async fn a_maintenance_page_is_never_a_receipt() {
    let plain_text = "Content-Type: text/plain\r\n";
    let schedules: [fn(usize) -> bool; 6] = [
        |_| true,
        |request| request == 0,
        |request| request % 2 == 0,
        |request| request % 3 == 0,
        |request| request % 4 == 0,
        |request| [0, 3].contains(&(request % 20)),
    ];

    for (database_response, page) in [
        (SUCCESS_RESPONSE.to_owned(), http_response(200, plain_text, "We are back soon")),
        (SUCCESS_RESPONSE.to_owned(), http_response(202, "", "")),
        (http_response(200, "", ""), http_response(200, "Server: nginx\r\n", "")),
        (http_response(200, plain_text, "ok"), http_response(200, plain_text, "maintenance")),
    ] {
        for is_page in schedules {
            let stored_samples = Arc::<Mutex<Vec<String>>>::default();
            let database_response = database_response.clone();
            let page = page.clone();
            let store = Arc::clone(&stored_samples);
            let mut request_index = None;
            let server = ScriptedWriteServer::start(move |samples| {
                // The schedule starts with the first request for the second batch.
                if let Some(index) = &mut request_index {
                    *index += 1;
                } else if let Some(samples) = &samples
                    && samples.iter().any(|sample| sample == "b 1 1")
                {
                    request_index = Some(0);
                }
                if request_index.is_some_and(is_page) {
                    return page.clone();
                }

                match samples {
                    None => http_response(400, "", "snappy: corrupt input"),
                    Some(samples) => {
                        store.lock().extend(samples);
                        database_response.clone()
                    }
                }
            })
            .await;

            let mut sink = server.open_sink().await.unwrap();
            assert_eq!(server.send_batch(&mut sink, "a 1 1\n").await, Ok(None));

            let is_confirmed = server.send_batch(&mut sink, "b 1 1\n").await == Ok(None);
            assert_eq!(is_confirmed, stored_samples.lock().contains(&"b 1 1".to_owned()));
        }
    }
}

/// Mimir reports only the first error in a request.
#[tokio::test]
async fn an_exemplar_error_neither_sets_samples_aside_nor_hides_a_rejected_one() {
    let error = |text| {
        http_response(
            400,
            "",
            &format!("send data to ingesters: failed pushing to ingester i: user=u: {text}"),
        )
    };

    for (lines, expected_reason) in
        [("a 1 1\na 1 2\n", None), ("a 1 1\nlate 1 1\n", Some("refused by the database: out_of_order"))]
    {
        let mut first_response = Some(error("err: out of order exemplar. timestamp=1"));
        let mut respond =
            reject_prefix("late", error("the sample has been rejected (err-mimir-sample-out-of-order)"));
        let server = ScriptedWriteServer::start_database(move |samples| {
            first_response.take().unwrap_or_else(|| respond(samples))
        })
        .await;

        let reason = server
            .send_batch(&mut server.open_sink().await.unwrap(), lines)
            .await
            .unwrap();
        assert_eq!(reason.as_deref(), expected_reason);
    }
}

#[tokio::test]
async fn a_batch_costs_one_request() {
    let server = ScriptedWriteServer::start_database(|_| SUCCESS_RESPONSE.to_owned()).await;
    let mut sink = server.open_sink().await.unwrap();
    assert_eq!(server.send_batch(&mut sink, "a 1 1\n").await, Ok(None));

    let earlier_requests = server.request_count();
    for second in 2..12 {
        assert_eq!(server.send_batch(&mut sink, &format!("a 1 {second}\n")).await, Ok(None));
    }

    assert_eq!(server.request_count() - earlier_requests, 10);
}

/// The samples are valid, but the database has stored a sample with a future timestamp.
#[tokio::test]
async fn a_database_that_rejects_current_samples_loses_nothing() {
    let rejection = http_response(400, "Date: Mon, 21 Dec 2026 20:00:00 GMT\r\n", "out of bounds\n");
    let server = ScriptedWriteServer::start(move |_| rejection.clone()).await;

    let result = server
        .send_batch(&mut server.open_sink().await.unwrap(), "a 1 1797883190\n")
        .await;
    assert_eq!(result, Ok(Some(SampleRejectionReason::TooOld.set_aside_reason())));
}

/// A proxy that expects TLS responds this way, for example.
#[tokio::test]
async fn a_server_that_rejects_everything_loses_nothing() {
    let server = ScriptedWriteServer::start(|_| {
        http_response(400, "", "The plain HTTP request was sent to HTTPS port")
    })
    .await;

    for _ in 0..5 {
        let error = server
            .send_batch(&mut server.open_sink().await.unwrap(), "a 1 1\nb 1 1\n")
            .await
            .unwrap_err();
        assert!(matches!(error, SinkError::Upstream(text, _) if text.contains("HTTPS port")));
    }

    assert!(server.rejections().is_empty());
    assert!(
        check_database_write_access(&server.upstream)
            .await
            .unwrap_err()
            .to_string()
            .contains("HTTPS port")
    );
}

/// The sink cannot determine which clock is skewed.
#[tokio::test]
async fn a_database_with_a_late_clock_loses_nothing() {
    let server =
        ScriptedWriteServer::start(|_| http_response(400, "Date: Mon, 21 Dec 2026 08:00:00 GMT\r\n", ""))
            .await;
    let line = format!("a 1 {}\n", Clock::system().now_seconds());

    let error = server
        .send_batch(&mut server.open_sink().await.unwrap(), &line)
        .await
        .unwrap_err();
    assert!(matches!(error, SinkError::Upstream(text, _) if text.contains("behind this host")));
    assert!(server.rejections().is_empty());
}

/// The cause is a filtering proxy or an error that the sink does not recognize.
#[tokio::test]
async fn a_sample_that_gets_an_error_holds_up_no_other() {
    for rejection in [
        http_response(403, "", "blocked by rule 7"),
        http_response(500, "", ""),
        http_response(400, "", "what"),
    ] {
        let server = ScriptedWriteServer::start_database(reject_prefix("bad", rejection)).await;
        let mut sink = server.open_sink().await.unwrap();
        let names = || (0..99).map(|number| format!("m{number}"));

        for second in 1..4 {
            assert_eq!(server.send_batch(&mut sink, &format_lines(names(), second)).await, Ok(None));
            let mixed_batch = format_lines(names().chain(["bad".to_owned()]), second + 10);
            assert_eq!(
                send_batches(&mut sink, &[mixed_batch]).await.unwrap(),
                [format!("bad 1 {}", second + 10)]
            );
        }

        assert_eq!(server.rejections(), [(1, SampleRejectionReason::Unknown); 3]);
    }
}

/// Prometheus rejects an old sample before writing, and everything else because it cannot write.
#[tokio::test]
async fn on_a_full_disk_every_sample_waits() {
    let is_full = Arc::<AtomicBool>::default();
    let is_disk_full = Arc::clone(&is_full);
    let server = ScriptedWriteServer::start_database(move |samples| {
        if !is_disk_full.load(Ordering::Relaxed) {
            SUCCESS_RESPONSE.to_owned()
        } else if samples == ["a 1 1"] {
            http_response(400, "", "out of order sample")
        } else {
            http_response(500, "", "write to WAL: no space left on device")
        }
    })
    .await;
    let names = || (0..99).map(|number| format!("m{number}"));
    assert_eq!(
        server
            .send_batch(&mut server.open_sink().await.unwrap(), "a 1 1\n")
            .await,
        Ok(None)
    );

    is_full.store(true, Ordering::Relaxed);
    for _ in 0..5 {
        let error = server
            .send_batch(&mut server.open_sink().await.unwrap(), &format_lines(names(), 2))
            .await
            .unwrap_err();
        assert!(matches!(&error, SinkError::Upstream(text, _) if text.contains("no space")), "{error}");
    }

    is_full.store(false, Ordering::Relaxed);
    assert_eq!(
        server
            .send_batch(&mut server.open_sink().await.unwrap(), &format_lines(names(), 2))
            .await,
        Ok(None)
    );
    assert!(server.rejections().is_empty());
}

/// A response such as 503 usually applies to every sample, so the sink waits first.
#[tokio::test]
#[ignore = "waits for real timeouts; tests/run includes it"]
async fn a_sample_that_seems_to_overload_the_database_holds_up_no_other_for_long() {
    let rejections =
        [http_response(503, "", "busy"), http_response(429, "Retry-After: 1\r\n", ""), String::new()];
    futures_util::future::join_all(rejections.map(async |rejection| {
        let server = ScriptedWriteServer::start_database(reject_prefix("bad", rejection)).await;
        let batches = ["a 1 2\nbad 1 2\n".to_owned()];
        send_batches(&mut server.open_sink().await.unwrap(), &batches)
            .await
            .unwrap_err();

        server.backdate_failures();
        assert_eq!(
            send_batches(&mut server.open_sink().await.unwrap(), &batches)
                .await
                .unwrap(),
            ["bad 1 2"]
        );
    }))
    .await;
}

#[tokio::test]
async fn a_database_that_fails_for_long_gets_nothing_set_aside() {
    let server = ScriptedWriteServer::start_database(|samples| {
        if samples.is_empty() {
            SUCCESS_RESPONSE.to_owned()
        } else {
            http_response(500, "", "")
        }
    })
    .await;

    for _ in 0..3 {
        server
            .send_batch(&mut server.open_sink().await.unwrap(), "a 1 2\nb 1 2\n")
            .await
            .unwrap_err();
        server.backdate_failures();
    }
}

/// A proxy may have a lower size limit than the database.
#[tokio::test]
async fn a_request_that_is_too_large_is_split_in_half() {
    let server = ScriptedWriteServer::start_database(|samples| {
        if samples.len() > 100 {
            http_response(413, "", "")
        } else {
            SUCCESS_RESPONSE.to_owned()
        }
    })
    .await;
    let batch = format_lines((0..1000).map(|number| format!("m{number}")), 1);

    assert_eq!(
        server
            .send_batch(&mut server.open_sink().await.unwrap(), &batch)
            .await,
        Ok(None)
    );
}

#[tokio::test]
async fn floats_are_delivered_when_native_histograms_are_rejected() {
    let server = ScriptedWriteServer::start_database(reject_prefix(
        "h",
        http_response(500, "", "native histograms are disabled"),
    ))
    .await;
    let mut sink = server.open_sink().await.unwrap();
    let mut lease = new_lease(1, "");
    lease.reduce_to(crate::remote_write::tests::example_chunk(&RemoteWriteSenderInfo::default()));

    sink.send(lease).await.unwrap();
    let Ok(SinkEvent::PartiallyAccepted { lease, reason, accepted_lines }) = sink.next_event().await else {
        panic!("nothing was deferred")
    };

    assert_eq!(reason, SampleRejectionReason::Histograms.set_aside_reason());
    assert_eq!(accepted_lines, 1);
    assert_eq!(lease.batch().append_lines(&mut Vec::new()).unwrap().histograms, 1);
}

/// A proxy may limit requests per second, and a database samples per second.
#[tokio::test]
async fn a_rate_limit_slows_the_link_down_and_defers_nothing() {
    let mut last_request_at: Option<Instant> = None;
    let server = ScriptedWriteServer::start(move |samples| {
        let is_early = last_request_at.is_some_and(|time| time.elapsed() < Duration::from_millis(40));
        last_request_at = Some(Instant::now());
        if is_early {
            return http_response(503, "", "too many requests");
        }

        match samples {
            None => http_response(400, "", "snappy: corrupt input"),
            Some(_) => SUCCESS_RESPONSE.to_owned(),
        }
    })
    .await;

    for _ in 0..20 {
        let Ok(mut sink) = server.open_sink().await else {
            continue;
        };
        match server.send_batch(&mut sink, "a 1 1\nb 1 1\n").await {
            Ok(reason) => {
                assert_eq!(reason, None);
                return;
            }
            Err(error) => assert!(matches!(error, SinkError::Upstream(..)), "{error}"),
        }
    }
    panic!("the server accepted nothing");
}

/// Prometheus responds with 503 during startup. After an agent crash, it then rejects each duplicate individually.
#[tokio::test]
async fn rejected_samples_reset_the_request_backoff() {
    let server =
        ScriptedWriteServer::start_database(|_| http_response(400, "", "out of order sample\n")).await;
    let mut sink = server.open_sink().await.unwrap();
    server.database_state.on_throttled(None);

    server.send_batch(&mut sink, "a 1 1\nb 1 1\n").await.unwrap();

    server.database_state.acquire_send_slot().await;
    assert_eq!(futures_util::FutureExt::now_or_never(server.database_state.acquire_send_slot()), Some(()));
}

/// Mimir stores samples of existing series, and responds with 429 for new series.
#[tokio::test]
async fn a_series_limit_blocks_only_new_series() {
    let text = "the request has been rejected because the tenant exceeded the active series limit, set to 1. 1 series were \
                rejected from this request of a total of 9 (err-mimir-max-active-series). To adjust";
    let server = ScriptedWriteServer::start_database(reject_prefix(
        "new",
        http_response(429, "Retry-After: 60\r\n", text),
    ))
    .await;
    let mut sink = server.open_sink().await.unwrap();
    let names = |kind: &'static str, count| (0..count).map(move |number| format!("{kind}{number}"));
    let mixed_batch = |second| format_lines(names("old", 500).chain(names("new", 20)), second);
    assert_eq!(
        server.send_batch(&mut sink, &mixed_batch(1)).await,
        Ok(Some(SampleRejectionReason::SeriesLimit.set_aside_reason()))
    );

    let earlier_requests = server.request_count();
    for second in 2..12 {
        assert_eq!(send_batches(&mut sink, &[mixed_batch(second)]).await.unwrap().len(), 20);
        assert_eq!(
            server
                .send_batch(&mut sink, &format_lines(names("old", 500), second + 20))
                .await,
            Ok(None)
        );
    }

    let requests = server.request_count() - earlier_requests;
    assert_eq!(requests, 30, "one request for each batch, and one to see whether the limit holds");
}

/// Mimir and Cortex reject dotted names by default.
#[tokio::test]
async fn a_database_without_dotted_names_gets_plain_ones() {
    let stored_samples = Arc::<Mutex<Vec<String>>>::default();
    let store = Arc::clone(&stored_samples);
    let server = ScriptedWriteServer::start_database(move |samples| {
        store
            .lock()
            .extend(samples.iter().filter(|sample| !sample.contains('.')).cloned());
        if let Some(bad) = samples.iter().find(|sample| sample.contains('.')) {
            let text = format!(
                "received a series with invalid metric name: '{bad}' (err-mimir-metric-name-invalid)"
            );
            return http_response(400, "", &text);
        }
        SUCCESS_RESPONSE.to_owned()
    })
    .await;

    for second in 1..3 {
        let lines = format!("mail.queue.too-old 1 {second}\nplain;host=a.b 1 {second}\n");
        assert_eq!(
            server
                .send_batch(&mut server.open_sink().await.unwrap(), &lines)
                .await,
            Ok(None)
        );
    }

    let mut stored_samples = std::mem::take(&mut *stored_samples.lock());
    stored_samples.sort();
    stored_samples.dedup();
    assert_eq!(
        stored_samples,
        ["mail_queue_too_old 1 1", "mail_queue_too_old 1 2", "plain 1 1", "plain 1 2"]
    );
    assert!(server.rejections().is_empty());
}

/// Prometheus 2.46 to 2.55 report success for such series. A proxy that forwards only remote write hides the version.
#[tokio::test]
async fn a_hidden_prometheus_that_drops_dotted_names_gets_plain_ones() {
    let stored_samples = Arc::<Mutex<Vec<String>>>::default();
    let store = Arc::clone(&stored_samples);
    let server = ScriptedWriteServer::start(move |samples| match samples {
        None => http_response(400, "", "snappy: corrupt input"),
        Some(samples) if samples == ["packetboat_probe"] => {
            http_response(500, "", "native histograms are disabled")
        }
        Some(samples) => {
            store
                .lock()
                .extend(samples.into_iter().filter(|sample| !sample.contains('.')));
            SUCCESS_RESPONSE.to_owned()
        }
    })
    .await;

    assert_eq!(
        server
            .send_batch(&mut server.open_sink().await.unwrap(), "cpu.load 1 1\n")
            .await,
        Ok(None)
    );
    assert_eq!(*stored_samples.lock(), ["cpu_load 1 1"]);
}

#[tokio::test]
async fn a_victoriametrics_import_path_is_rejected() {
    let mut server = ScriptedWriteServer::start_database(|_| SUCCESS_RESPONSE.to_owned()).await;
    server.upstream.url.path = "/api/v1/import/prometheus".to_owned();
    assert!(matches!(server.open_sink().await, Err(RemoteWriteError::ImportPath)));
}
