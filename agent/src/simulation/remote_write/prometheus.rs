//! A Prometheus without an out-of-order window. `tests/suites/interop/remote_write_input/rejections.rs` shows that the real
//! one behaves the same way.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use forwarder::dial::Progress;
use forwarder::http::{HttpError, Request, Response};
use forwarder::remote_write::protobuf::{Fields, Value, put_fixed64, put_nested, put_number};
use forwarder::remote_write::{Item, Message, NAME, Series, Version};
use forwarder::sink::prometheus::{Exchange, WriteError};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::sleep;

/// A metric name, a timestamp in ms, and the bits of a value.
pub(super) type Sample = (String, i64, u64);

/// The samples by name and timestamp.
#[derive(Debug, Default)]
pub(super) struct Storage(BTreeMap<String, BTreeMap<i64, u64>>);

impl Storage {
    /// Appends a request, and returns one error per rejected sample. Version 1.0 rolls back at the first error.
    pub(super) fn write(&mut self, samples: &[Sample], version: Version) -> Vec<&'static str> {
        let error = |(name, time_ms, bits): &Sample| match self.0.get(name)?.last_key_value()? {
            (last, _) if last > time_ms => Some("out of order sample"),
            (last, value) => (last == time_ms && value != bits).then_some("duplicate sample for timestamp"),
        };
        let errors = Vec::from_iter(samples.iter().filter_map(error));
        if version == Version::One && !errors.is_empty() {
            return errors[..1].into();
        }
        for (name, time_ms, bits) in samples {
            let series = self.0.entry(name.clone()).or_default();
            // A sample that is out of order only within its request is dropped without an error.
            if series.last_key_value().is_none_or(|(last, _)| last < time_ms) {
                series.insert(*time_ms, *bits);
            }
        }
        errors
    }

    pub(super) fn has(&self, (name, time_ms, bits): &Sample) -> bool {
        self.0.get(name).and_then(|it| it.get(time_ms)) == Some(bits)
    }

    /// Answers a remote read request. Every result has an external label.
    fn read(&self, request: &[u8]) -> Vec<u8> {
        let mut response = Vec::new();
        for query in values(request) {
            let [Value::Varint(first), Value::Varint(last), Value::Bytes(matcher), ..] =
                values(query.bytes().unwrap())[..]
            else {
                panic!("{query:?}")
            };
            let name = str::from_utf8(values(matcher)[2].bytes().unwrap()).unwrap();
            let samples = self
                .0
                .get(name)
                .into_iter()
                .flat_map(|it| it.range(first.cast_signed()..=last.cast_signed()));
            put_nested(1, &mut response, |out| {
                put_series(&[("__name__", name), ("region", "eu")], samples, out)
            });
        }
        response
    }
}

fn values(message: &[u8]) -> Vec<Value<'_>> {
    let mut fields = Fields(message);
    std::iter::from_fn(|| Some(fields.next().unwrap()?.1)).collect()
}

/// Appends a series with these timestamps and values.
pub(super) fn put_series<'a>(
    labels: &[(&str, &str)],
    samples: impl IntoIterator<Item = (&'a i64, &'a u64)>,
    out: &mut Vec<u8>,
) {
    let mut series = Series::default();
    series.labels.extend(labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));
    put_nested(1, out, |out| {
        series.write_key(out);
        for (time_ms, bits) in samples {
            put_nested(2, out, |out| {
                put_fixed64(1, *bits, out);
                put_number(2, time_ms.cast_unsigned(), out);
            });
        }
    });
}

/// The server and the path to it.
#[derive(Default)]
pub(super) struct Prometheus {
    pub(super) one_way: Duration,
    pub(super) storage: Mutex<Storage>,
    pub(super) is_down: Mutex<bool>,
    /// The number of upcoming writes whose responses are lost.
    pub(super) lost_responses: Mutex<u32>,
}

impl Prometheus {
    fn respond(&self, request: &Request<Bytes>) -> Option<Response<Bytes>> {
        let (response, body) =
            (Response::builder(), snap::raw::Decoder::new().decompress_vec(request.body()));
        match (request.uri().path(), body) {
            _ if *self.is_down.lock() => return None,
            ("/api/v1/status/buildinfo", _) => response.body(r#"{"version":"3.5.0","revision":""}"#.into()),
            ("/api/v1/read", Ok(body)) => response.body(
                snap::raw::Encoder::new().compress_vec(&self.storage.lock().read(&body)).unwrap().into(),
            ),
            ("/api/v1/write", Ok(body)) => {
                let is_version_2 = request.headers()["x-prometheus-remote-write-version"] == "2.0.0";
                return self.write(&body, if is_version_2 { Version::Two } else { Version::One });
            }
            _ => response.status(400).body(Bytes::new()),
        }
        .ok()
    }

    fn write(&self, body: &[u8], version: Version) -> Option<Response<Bytes>> {
        let (mut message, mut samples) = (Message::new(body, version).unwrap(), Vec::new());
        while let Some(Item::Series(series)) = message.next_item().unwrap() {
            let [(NAME, name)] = series.labels[..] else { panic!("{series:?}") };
            samples.extend(
                series
                    .points
                    .iter()
                    .map(|it| (name.escape_ascii().to_string(), it.time_ms, it.float.unwrap())),
            );
        }
        let errors = self.storage.lock().write(&samples, version);
        if let lost @ 1.. = &mut *self.lost_responses.lock() {
            *lost -= 1;
            return None;
        }
        let mut response = Response::builder().status(if errors.is_empty() { 204 } else { 400 });
        if version == Version::Two {
            response =
                response.header("x-prometheus-remote-write-samples-written", samples.len() - errors.len());
        }
        response.body(errors.join("\n").into()).ok()
    }
}

impl Exchange for Prometheus {
    fn exchange(
        &self,
        request: Request<Bytes>,
        _: Duration,
        _: Progress,
    ) -> BoxFuture<'_, Result<Response<Bytes>, WriteError>> {
        Box::pin(async move {
            sleep(self.one_way).await;
            let response = self.respond(&request);
            sleep(self.one_way).await;
            response.ok_or_else(|| HttpError::Broken("connection reset".to_owned()).into())
        })
    }
}
