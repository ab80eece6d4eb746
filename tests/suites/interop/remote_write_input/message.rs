//! Builds and posts remote write requests.

use std::net::SocketAddr;

use prost::Message;

use super::WAIT_TIMEOUT;

#[derive(Message)]
pub(crate) struct ProtoRequestV1 {
    #[prost(message, repeated, tag = "1")]
    pub(crate) series: Vec<ProtoSeriesV1>,
}

#[derive(Message)]
pub(crate) struct ProtoSeriesV1 {
    #[prost(message, repeated, tag = "1")]
    pub(crate) labels: Vec<ProtoLabel>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) samples: Vec<ProtoSample>,
    #[prost(message, repeated, tag = "3")]
    exemplars: Vec<ProtoExemplar>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) histograms: Vec<ProtoHistogram>,
}

#[derive(Message)]
struct ProtoExemplar {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<ProtoLabel>,
    #[prost(int64, tag = "3")]
    time_ms: i64,
}

/// A native histogram whose observations are all in the zero bucket.
#[derive(Message)]
pub(crate) struct ProtoHistogram {
    #[prost(uint64, required, tag = "1")]
    pub(crate) count: u64,
    #[prost(uint64, required, tag = "6")]
    pub(crate) zeros: u64,
    #[prost(int64, tag = "15")]
    pub(crate) time_ms: i64,
}

impl ProtoSeriesV1 {
    /// A native histogram with an exemplar.
    pub(crate) fn histogram(name: &str, time_ms: i64, count: u64) -> Self {
        let labels = vec![ProtoLabel { name: "trace".to_owned(), value: count.to_string() }];
        let histograms = vec![ProtoHistogram { count, zeros: count, time_ms }];
        Self {
            exemplars: vec![ProtoExemplar { labels, time_ms }],
            histograms,
            ..float_series(name, &[], 0, &[])
        }
    }
}

#[derive(Message)]
pub(crate) struct ProtoLabel {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
pub(crate) struct ProtoSample {
    #[prost(double, required, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

#[derive(Message)]
pub(crate) struct ProtoRequestV2 {
    #[prost(string, repeated, tag = "4")]
    pub(crate) symbols: Vec<String>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) series: Vec<ProtoSeriesV2>,
}

#[derive(Message)]
pub(crate) struct ProtoSeriesV2 {
    #[prost(uint32, repeated, tag = "1")]
    pub(crate) labels: Vec<u32>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) samples: Vec<ProtoSample>,
    #[prost(bytes, repeated, tag = "3")]
    pub(crate) histograms: Vec<Vec<u8>>,
    #[prost(bytes, repeated, tag = "4")]
    pub(crate) exemplars: Vec<Vec<u8>>,
}

/// A series with one sample per millisecond.
pub(crate) fn float_series(
    name: &str,
    labels: &[(&str, &str)],
    first_ms: i64,
    values: &[f64],
) -> ProtoSeriesV1 {
    let label =
        |(name, value): &(&str, &str)| ProtoLabel { name: (*name).to_owned(), value: (*value).to_owned() };
    ProtoSeriesV1 {
        labels: [("__name__", name)].iter().chain(labels).map(label).collect(),
        samples: (first_ms..)
            .zip(values)
            .map(|(time_ms, &value)| ProtoSample { value, time_ms })
            .collect(),
        ..ProtoSeriesV1::default()
    }
}

pub(crate) fn encode_snappy(message: &impl Message) -> Vec<u8> {
    snap::raw::Encoder::new()
        .compress_vec(&message.encode_to_vec())
        .unwrap()
}

pub(crate) fn encode_request(series: impl IntoIterator<Item = ProtoSeriesV1>) -> Vec<u8> {
    encode_snappy(&ProtoRequestV1 { series: series.into_iter().collect() })
}

pub(crate) struct RemoteWriteReply(pub(crate) ureq::http::Response<String>);

impl RemoteWriteReply {
    pub(crate) fn status(&self) -> u16 {
        self.0.status().as_u16()
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        self.0.headers().get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// The numbers of samples, histograms and exemplars that the agent reports as written.
    pub(crate) fn written_counts(&self) -> [&str; 3] {
        ["Samples", "Histograms", "Exemplars"]
            .map(|kind| self.header(&format!("X-Prometheus-Remote-Write-{kind}-Written")))
    }
}

pub(crate) fn post(to: SocketAddr, path: &str, headers: &[(&str, &str)], body: &[u8]) -> RemoteWriteReply {
    let mut request = ureq::post(format!("http://{to}{path}"));
    for &(name, value) in headers {
        request = request.header(name, value);
    }

    let request = request
        .config()
        .http_status_as_error(false)
        .timeout_global(Some(WAIT_TIMEOUT))
        .build();
    RemoteWriteReply(
        request
            .send(body)
            .unwrap()
            .map(|mut body| body.read_to_string().unwrap()),
    )
}
