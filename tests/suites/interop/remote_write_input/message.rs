//! Builds and posts remote write requests.

use std::net::SocketAddr;

use prost::Message;

use super::LIMIT;

#[derive(Message)]
pub(crate) struct Request {
    #[prost(message, repeated, tag = "1")]
    pub(crate) series: Vec<Series>,
}

#[derive(Message)]
pub(crate) struct Series {
    #[prost(message, repeated, tag = "1")]
    pub(crate) labels: Vec<Label>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) samples: Vec<Sample>,
    #[prost(message, repeated, tag = "3")]
    exemplars: Vec<Exemplar>,
    #[prost(message, repeated, tag = "4")]
    pub(crate) histograms: Vec<Histogram>,
}

#[derive(Message)]
struct Exemplar {
    #[prost(message, repeated, tag = "1")]
    labels: Vec<Label>,
    #[prost(int64, tag = "3")]
    time_ms: i64,
}

/// A native histogram whose observations are all in the zero bucket.
#[derive(Message)]
pub(crate) struct Histogram {
    #[prost(uint64, required, tag = "1")]
    pub(crate) count: u64,
    #[prost(uint64, required, tag = "6")]
    pub(crate) zeros: u64,
    #[prost(int64, tag = "15")]
    pub(crate) time_ms: i64,
}

impl Series {
    /// A native histogram with an exemplar.
    pub(crate) fn histogram(name: &str, time_ms: i64, count: u64) -> Self {
        let labels = vec![Label { name: "trace".to_owned(), value: count.to_string() }];
        let histograms = vec![Histogram { count, zeros: count, time_ms }];
        Self { exemplars: vec![Exemplar { labels, time_ms }], histograms, ..series(name, &[], 0, &[]) }
    }
}

#[derive(Message)]
pub(crate) struct Label {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    value: String,
}

#[derive(Message)]
pub(crate) struct Sample {
    #[prost(double, required, tag = "1")]
    value: f64,
    #[prost(int64, tag = "2")]
    time_ms: i64,
}

#[derive(Message)]
pub(crate) struct Request2 {
    #[prost(string, repeated, tag = "4")]
    pub(crate) symbols: Vec<String>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) series: Vec<Series2>,
}

#[derive(Message)]
pub(crate) struct Series2 {
    #[prost(uint32, repeated, tag = "1")]
    pub(crate) labels: Vec<u32>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) samples: Vec<Sample>,
    #[prost(bytes, repeated, tag = "3")]
    pub(crate) histograms: Vec<Vec<u8>>,
    #[prost(bytes, repeated, tag = "4")]
    pub(crate) exemplars: Vec<Vec<u8>>,
}

/// A series with one sample per millisecond.
pub(crate) fn series(name: &str, labels: &[(&str, &str)], first_ms: i64, values: &[f64]) -> Series {
    let label = |(name, value): &(&str, &str)| Label { name: (*name).to_owned(), value: (*value).to_owned() };
    Series {
        labels: [("__name__", name)].iter().chain(labels).map(label).collect(),
        samples: (first_ms..).zip(values).map(|(time_ms, &value)| Sample { value, time_ms }).collect(),
        ..Series::default()
    }
}

pub(crate) fn snappy(message: &impl Message) -> Vec<u8> {
    snap::raw::Encoder::new().compress_vec(&message.encode_to_vec()).unwrap()
}

pub(crate) fn body(series: impl IntoIterator<Item = Series>) -> Vec<u8> {
    snappy(&Request { series: series.into_iter().collect() })
}

pub(crate) struct Answer(pub(crate) ureq::http::Response<String>);

impl Answer {
    pub(crate) fn status(&self) -> u16 {
        self.0.status().as_u16()
    }

    pub(crate) fn header(&self, name: &str) -> &str {
        self.0.headers().get(name).map_or("", |value| value.to_str().unwrap())
    }

    /// The numbers of samples, histograms and exemplars that the agent reports as written.
    pub(crate) fn written(&self) -> [&str; 3] {
        ["Samples", "Histograms", "Exemplars"]
            .map(|kind| self.header(&format!("X-Prometheus-Remote-Write-{kind}-Written")))
    }
}

pub(crate) fn post(to: SocketAddr, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Answer {
    let mut request = ureq::post(format!("http://{to}{path}"));
    for &(name, value) in headers {
        request = request.header(name, value);
    }

    let request = request.config().http_status_as_error(false).timeout_global(Some(LIMIT)).build();
    Answer(request.send(body).unwrap().map(|mut body| body.read_to_string().unwrap()))
}
