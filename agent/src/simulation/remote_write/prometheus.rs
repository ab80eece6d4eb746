//! A Prometheus without an out-of-order window. `tests/suites/interop/remote_write_input/rejections.rs` shows that the
//! real one behaves the same way.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use forwarder::connect::SendProgressCallback;
use forwarder::http::{HttpError, Request, Response};
use forwarder::remote_write::protobuf::{
    ProtobufReader, ProtobufValue, put_fixed64_field, put_message_field, put_nonzero_varint_field,
};
use forwarder::remote_write::{
    NAME_LABEL, RemoteWriteItem, RemoteWriteParser, RemoteWriteSeries, RemoteWriteVersion,
};
use forwarder::sink::prometheus::{HttpTransport, RemoteWriteError};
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
pub(super) struct SimulatedSample {
    pub(super) name: String,
    pub(super) time_ms: i64,
    pub(super) value_bits: u64,
}

/// The samples by name and timestamp.
#[derive(Debug, Default)]
pub(super) struct SimulatedTsdb(BTreeMap<String, BTreeMap<i64, u64>>);

impl SimulatedTsdb {
    /// Appends a request, and returns one error per rejected sample. Version 1.0 rolls back at the first error.
    pub(super) fn write(
        &mut self,
        samples: &[SimulatedSample],
        version: RemoteWriteVersion,
    ) -> Vec<&'static str> {
        let errors: Vec<_> = samples
            .iter()
            .filter_map(|sample| self.rejection_reason(sample))
            .collect();
        if version == RemoteWriteVersion::V1 && !errors.is_empty() {
            return vec![errors[0]];
        }

        for sample in samples {
            let series = self.0.entry(sample.name.clone()).or_default();
            // A sample that is out of order only within its request is dropped without an error.
            let is_in_order = series
                .last_key_value()
                .is_none_or(|(&last_ms, _)| last_ms < sample.time_ms);
            if is_in_order {
                series.insert(sample.time_ms, sample.value_bits);
            }
        }
        errors
    }

    fn rejection_reason(&self, sample: &SimulatedSample) -> Option<&'static str> {
        let (&last_ms, &last_bits) = self.0.get(&sample.name)?.last_key_value()?;
        if sample.time_ms < last_ms {
            Some("out of order sample")
        } else if sample.time_ms == last_ms && sample.value_bits != last_bits {
            Some("duplicate sample for timestamp")
        } else {
            None
        }
    }

    pub(super) fn contains(&self, sample: &SimulatedSample) -> bool {
        let Some(series) = self.0.get(&sample.name) else {
            return false;
        };
        series.get(&sample.time_ms) == Some(&sample.value_bits)
    }

    /// Responds to a remote read request. Every result has an external label.
    fn handle_remote_read(&self, request: &[u8]) -> Vec<u8> {
        let mut response = Vec::new();
        for query in parse_field_values(request) {
            let [
                ProtobufValue::Varint(first),
                ProtobufValue::Varint(last),
                ProtobufValue::Bytes(matcher),
                ..,
            ] = parse_field_values(query.bytes().unwrap())[..]
            else {
                panic!("{query:?}")
            };
            let name = str::from_utf8(parse_field_values(matcher)[2].bytes().unwrap()).unwrap();

            let samples = match self.0.get(name) {
                Some(series) => series.range(first.cast_signed()..=last.cast_signed()).collect(),
                None => Vec::new(),
            };
            put_message_field(QUERY_RESULT_FIELD, &mut response, |out| {
                encode_series(&[("__name__", name), ("region", "eu")], samples, out)
            });
        }
        response
    }
}

fn parse_field_values(message: &[u8]) -> Vec<ProtobufValue<'_>> {
    let mut fields = ProtobufReader(message);
    let mut values = Vec::new();
    while let Some((_, value)) = fields.next().unwrap() {
        values.push(value);
    }
    values
}

/// Appends a series with these timestamps and values.
pub(super) fn encode_series<'a>(
    labels: &[(&str, &str)],
    samples: impl IntoIterator<Item = (&'a i64, &'a u64)>,
    out: &mut Vec<u8>,
) {
    let mut series = RemoteWriteSeries::default();
    series
        .labels
        .extend(labels.iter().map(|(name, value)| (name.as_bytes(), value.as_bytes())));

    put_message_field(SERIES_FIELD, out, |out| {
        series.append_encoded_labels(out);
        for (time_ms, value_bits) in samples {
            put_message_field(SAMPLE_FIELD, out, |out| {
                put_fixed64_field(VALUE_FIELD, *value_bits, out);
                put_nonzero_varint_field(TIMESTAMP_FIELD, time_ms.cast_unsigned(), out);
            });
        }
    });
}

/// The server and the path to it.
#[derive(Default)]
pub(super) struct SimulatedPrometheus {
    pub(super) latency: Duration,
    pub(super) storage: Mutex<SimulatedTsdb>,
    pub(super) is_down: Mutex<bool>,
    /// The number of upcoming writes whose responses are lost.
    pub(super) responses_to_lose: Mutex<u32>,
}

impl SimulatedPrometheus {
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
                let results = self.storage.lock().handle_remote_read(&body);
                let response_body = snap::raw::Encoder::new().compress_vec(&results).unwrap();
                Some(Response::new(response_body.into()))
            }
            ("/api/v1/write", Ok(body)) => {
                let is_version_2 = request.headers()["x-prometheus-remote-write-version"] == "2.0.0";
                let version = if is_version_2 {
                    RemoteWriteVersion::V2
                } else {
                    RemoteWriteVersion::V1
                };
                self.handle_remote_write(&body, version)
            }
            _ => Response::builder().status(400).body(Bytes::new()).ok(),
        }
    }

    fn handle_remote_write(&self, body: &[u8], version: RemoteWriteVersion) -> Option<Response<Bytes>> {
        let mut message = RemoteWriteParser::new(body, version).unwrap();
        let mut samples = Vec::new();
        while let Some(RemoteWriteItem::Series(series)) = message.next_item().unwrap() {
            let [(NAME_LABEL, name)] = series.labels[..] else {
                panic!("{series:?}")
            };
            for point in &series.points {
                samples.push(SimulatedSample {
                    name: name.escape_ascii().to_string(),
                    time_ms: point.time_ms,
                    value_bits: point.float_bits.unwrap(),
                });
            }
        }
        let errors = self.storage.lock().write(&samples, version);

        let mut responses_to_lose = self.responses_to_lose.lock();
        if *responses_to_lose > 0 {
            *responses_to_lose -= 1;
            return None;
        }

        let status = if errors.is_empty() { 204 } else { 400 };
        let mut response = Response::builder().status(status);
        if version == RemoteWriteVersion::V2 {
            response =
                response.header("x-prometheus-remote-write-samples-written", samples.len() - errors.len());
        }
        response.body(errors.join("\n").into()).ok()
    }
}

impl HttpTransport for SimulatedPrometheus {
    fn send_request(
        &self,
        request: Request<Bytes>,
        _: Duration,
        _: SendProgressCallback,
    ) -> BoxFuture<'_, Result<Response<Bytes>, RemoteWriteError>> {
        Box::pin(async move {
            sleep(self.latency).await;
            let response = self.respond(&request);
            sleep(self.latency).await;
            response.ok_or_else(|| HttpError::ConnectionLost("connection reset".to_owned()).into())
        })
    }
}
