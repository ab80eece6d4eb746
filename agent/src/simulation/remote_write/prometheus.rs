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

// Protobuf field numbers.
const QUERY_RESULT_FIELD: u8 = 1;
const SERIES_FIELD: u8 = 1;
const SAMPLE_FIELD: u8 = 2;
const VALUE_FIELD: u8 = 1;
const TIMESTAMP_FIELD: u8 = 2;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Sample {
    pub(super) name: String,
    pub(super) time_ms: i64,
    pub(super) value_bits: u64,
}

/// The samples by name and timestamp.
#[derive(Debug, Default)]
pub(super) struct Storage(BTreeMap<String, BTreeMap<i64, u64>>);

impl Storage {
    /// Appends a request, and returns one error per rejected sample. Version 1.0 rolls back at the first error.
    pub(super) fn write(&mut self, samples: &[Sample], version: Version) -> Vec<&'static str> {
        let errors: Vec<_> = samples.iter().filter_map(|sample| self.rejection_reason(sample)).collect();
        if version == Version::One && !errors.is_empty() {
            return vec![errors[0]];
        }

        for sample in samples {
            let series = self.0.entry(sample.name.clone()).or_default();
            // A sample that is out of order only within its request is dropped without an error.
            let is_in_order = series.last_key_value().is_none_or(|(&last_ms, _)| last_ms < sample.time_ms);
            if is_in_order {
                series.insert(sample.time_ms, sample.value_bits);
            }
        }
        errors
    }

    fn rejection_reason(&self, sample: &Sample) -> Option<&'static str> {
        let (&last_ms, &last_bits) = self.0.get(&sample.name)?.last_key_value()?;
        if sample.time_ms < last_ms {
            Some("out of order sample")
        } else if sample.time_ms == last_ms && sample.value_bits != last_bits {
            Some("duplicate sample for timestamp")
        } else {
            None
        }
    }

    pub(super) fn has(&self, sample: &Sample) -> bool {
        let Some(series) = self.0.get(&sample.name) else { return false };
        series.get(&sample.time_ms) == Some(&sample.value_bits)
    }

    /// Responds to a remote read request. Every result has an external label.
    fn read(&self, request: &[u8]) -> Vec<u8> {
        let mut response = Vec::new();
        for query in values(request) {
            let [Value::Varint(first), Value::Varint(last), Value::Bytes(matcher), ..] =
                values(query.bytes().unwrap())[..]
            else {
                panic!("{query:?}")
            };
            let name = str::from_utf8(values(matcher)[2].bytes().unwrap()).unwrap();

            let samples = match self.0.get(name) {
                Some(series) => series.range(first.cast_signed()..=last.cast_signed()).collect(),
                None => Vec::new(),
            };
            put_nested(QUERY_RESULT_FIELD, &mut response, |out| {
                put_series(&[("__name__", name), ("region", "eu")], samples, out)
            });
        }
        response
    }
}

fn values(message: &[u8]) -> Vec<Value<'_>> {
    let mut fields = Fields(message);
    let mut values = Vec::new();
    while let Some((_, value)) = fields.next().unwrap() {
        values.push(value);
    }
    values
}

/// Appends a series with these timestamps and values.
pub(super) fn put_series<'a>(
    labels: &[(&str, &str)],
    samples: impl IntoIterator<Item = (&'a i64, &'a u64)>,
    out: &mut Vec<u8>,
) {
    let mut series = Series::default();
    series.labels.extend(labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));

    put_nested(SERIES_FIELD, out, |out| {
        series.write_key(out);
        for (time_ms, value_bits) in samples {
            put_nested(SAMPLE_FIELD, out, |out| {
                put_fixed64(VALUE_FIELD, *value_bits, out);
                put_number(TIMESTAMP_FIELD, time_ms.cast_unsigned(), out);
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
    /// Returns `None` if the client gets no response.
    fn respond(&self, request: &Request<Bytes>) -> Option<Response<Bytes>> {
        if *self.is_down.lock() {
            return None;
        }

        let body = snap::raw::Decoder::new().decompress_vec(request.body());
        match (request.uri().path(), body) {
            ("/api/v1/status/buildinfo", _) => {
                Some(Response::new(r#"{"version":"3.5.0","revision":""}"#.into()))
            }
            ("/api/v1/read", Ok(body)) => {
                let results = self.storage.lock().read(&body);
                let response_body = snap::raw::Encoder::new().compress_vec(&results).unwrap();
                Some(Response::new(response_body.into()))
            }
            ("/api/v1/write", Ok(body)) => {
                let is_version_2 = request.headers()["x-prometheus-remote-write-version"] == "2.0.0";
                let version = if is_version_2 { Version::Two } else { Version::One };
                self.write(&body, version)
            }
            _ => Response::builder().status(400).body(Bytes::new()).ok(),
        }
    }

    fn write(&self, body: &[u8], version: Version) -> Option<Response<Bytes>> {
        let mut message = Message::new(body, version).unwrap();
        let mut samples = Vec::new();
        while let Some(Item::Series(series)) = message.next_item().unwrap() {
            let [(NAME, name)] = series.labels[..] else { panic!("{series:?}") };
            for point in &series.points {
                samples.push(Sample {
                    name: name.escape_ascii().to_string(),
                    time_ms: point.time_ms,
                    value_bits: point.float.unwrap(),
                });
            }
        }
        let errors = self.storage.lock().write(&samples, version);

        let mut responses_to_lose = self.lost_responses.lock();
        if *responses_to_lose > 0 {
            *responses_to_lose -= 1;
            return None;
        }

        let status = if errors.is_empty() { 204 } else { 400 };
        let mut response = Response::builder().status(status);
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
