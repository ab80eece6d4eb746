//! The three OTLP transports: gRPC, HTTP with protobuf, and HTTP with JSON. A gRPC call is an HTTP/2 POST whose message
//! has a 5-byte prefix and whose status is sent in the response trailers.

use std::convert::Infallible;
use std::net::IpAddr;

use access::clients::budget::ResourceBudgetShare;
use async_compression::tokio::bufread::GzipDecoder;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bytes::Bytes;
use forwarder::remote_write::protobuf::{put_bytes_field, put_message_field, put_nonzero_varint_field};
use http_body_util::StreamBody;
use hyper::body::Frame;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::json;
use tokio::io::{AsyncBufRead, AsyncReadExt as _};

use super::{BACKPRESSURE_TIMEOUT, OtlpError};
use crate::post::{self, GZIP_DECODER_BYTES};
use crate::remote_write::pipeline::{MAX_BODY_BYTES, SeriesIngestPipeline};

const GRPC_SERVICE_PREFIX: &str = "/opentelemetry.proto.collector.";
const GRPC_ESCAPED_CHARS: &AsciiSet = &CONTROLS.add(b'%');
/// A gRPC message starts with a compression flag and a 4-byte length.
const GRPC_PREFIX_BYTES: usize = 5;

/// Field numbers of the response messages, named `MESSAGE_FIELD`.
mod field {
    pub(super) const RESPONSE_PARTIAL_SUCCESS: u8 = 1;
    pub(super) const PARTIAL_SUCCESS_REJECTED_DATA_POINTS: u8 = 1;
    pub(super) const PARTIAL_SUCCESS_ERROR_MESSAGE: u8 = 2;

    pub(super) const STATUS_CODE: u8 = 1;
    pub(super) const STATUS_MESSAGE: u8 = 2;
    pub(super) const STATUS_DETAILS: u8 = 3;
    pub(super) const ANY_TYPE_URL: u8 = 1;
    pub(super) const ANY_VALUE: u8 = 2;
    pub(super) const RETRY_INFO_RETRY_DELAY: u8 = 1;
    pub(super) const DURATION_SECONDS: u8 = 1;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OtlpTransport {
    Grpc,
    Protobuf,
    Json,
}

/// Checks that a request exports metrics.
pub(super) fn check_method_and_path(head: &Parts) -> Result<(), OtlpError> {
    if head.method != Method::POST {
        return Err(OtlpError::WrongMethod);
    }

    let path = head.uri.path();
    match (path, path.strip_prefix(GRPC_SERVICE_PREFIX)) {
        ("/v1/metrics", _) | (_, Some("metrics.v1.MetricsService/Export")) => Ok(()),
        ("/v1/traces" | "/v1/logs", _) | (_, Some(_)) => Err(OtlpError::UnsupportedSignal),
        _ => Err(OtlpError::WrongPath),
    }
}

impl OtlpTransport {
    pub(super) fn from_request_head(head: &Parts) -> Option<Self> {
        let content_type = head
            .headers
            .get(header::CONTENT_TYPE)?
            .to_str()
            .ok()?
            .split(';')
            .next()?;
        let content_type = content_type.trim().trim_end_matches("+proto");
        [Self::Grpc, Self::Protobuf, Self::Json]
            .into_iter()
            .find(|transport| transport.content_type().eq_ignore_ascii_case(content_type))
    }

    fn content_type(self) -> &'static str {
        match self {
            Self::Grpc => "application/grpc",
            Self::Protobuf => "application/x-protobuf",
            Self::Json => "application/json",
        }
    }

    /// Reads and decompresses the request message. Also returns its memory reservation.
    pub(crate) async fn read_body(
        self,
        pipeline: &SeriesIngestPipeline,
        client: IpAddr,
        headers: &HeaderMap,
        body: &mut (impl AsyncBufRead + Unpin),
    ) -> Result<(Vec<u8>, ResourceBudgetShare), OtlpError> {
        if self == Self::Grpc {
            return read_grpc_message(pipeline, client, headers, body).await;
        }

        let length = headers
            .get(header::CONTENT_LENGTH)
            .and_then(|value| value.to_str().ok()?.parse().ok());
        let encoding = headers.get(header::CONTENT_ENCODING);
        read_and_decompress_message(pipeline, client, length.unwrap_or(0), encoding, body).await
    }

    /// Builds the response to send after the commit. It reports a partial success if `warning` is not empty.
    pub(super) fn success_response(self, rejected_points: u64, warning: &str) -> Response {
        let body = match self {
            Self::Grpc => grpc_success_body(&encode_protobuf_receipt(rejected_points, warning)),
            Self::Protobuf => encode_protobuf_receipt(rejected_points, warning).into(),
            Self::Json => encode_json_receipt(rejected_points, warning).into(),
        };
        ([(header::CONTENT_TYPE, self.content_type())], body).into_response()
    }

    /// Builds the response to a request that is rejected entirely.
    pub(super) fn error_response(self, error: &OtlpError) -> Response {
        let status = error.status();
        let text = error.to_string();
        let body = match self {
            Self::Grpc => return grpc_error_response(status, &text),
            Self::Protobuf => encode_rpc_status(status, &text),
            Self::Json => json!({ "code": grpc_status_code(status), "message": text })
                .to_string()
                .into(),
        };

        let mut response = post::error_response(status, &text);
        *response.body_mut() = body.into();

        let headers = response.headers_mut();
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(self.content_type()));
        if let Some(retry_delay) = headers.get_mut(header::RETRY_AFTER) {
            *retry_delay = BACKPRESSURE_TIMEOUT.as_secs().into();
        }
        response
    }
}

async fn read_grpc_message(
    pipeline: &SeriesIngestPipeline,
    client: IpAddr,
    headers: &HeaderMap,
    body: &mut (impl AsyncBufRead + Unpin),
) -> Result<(Vec<u8>, ResourceBudgetShare), OtlpError> {
    let framing_error = || OtlpError::MalformedBody("expected exactly one gRPC message".to_owned());

    let (prefix, _) = pipeline
        .read_body(client, &mut body.take(GRPC_PREFIX_BYTES as u64))
        .await?;
    let Ok([compression_flag, length @ ..]) = <[u8; GRPC_PREFIX_BYTES]>::try_from(prefix) else {
        return Err(framing_error());
    };
    let length = u64::from(u32::from_be_bytes(length));
    let encoding = match compression_flag {
        0 => None,
        1 => headers.get("grpc-encoding"),
        _ => return Err(framing_error()),
    };

    // Read one extra byte to detect a second message.
    let mut rest = body.take(length + 1);
    let (message, memory) =
        read_and_decompress_message(pipeline, client, length, encoding, &mut rest).await?;
    if rest.limit() != 1 {
        return Err(framing_error());
    }
    Ok((message, memory))
}

async fn read_and_decompress_message(
    pipeline: &SeriesIngestPipeline,
    client: IpAddr,
    declared_length: u64,
    encoding: Option<&HeaderValue>,
    body: &mut (impl AsyncBufRead + Unpin),
) -> Result<(Vec<u8>, ResourceBudgetShare), OtlpError> {
    if declared_length > MAX_BODY_BYTES as u64 {
        return Err(OtlpError::TooLarge);
    }

    let encoding = encoding.map(|value| value.as_bytes().to_ascii_lowercase());
    match encoding.as_deref() {
        None | Some(b"" | b"identity") => Ok(pipeline.read_body(client, body).await?),
        Some(b"gzip") => {
            let _memory = pipeline.reserve_memory(client, GZIP_DECODER_BYTES).await?;
            let mut decoder = GzipDecoder::new(body);
            decoder.multiple_members(true);
            Ok(pipeline.read_body(client, &mut decoder).await?)
        }
        Some(_) => Err(OtlpError::UnsupportedEncoding),
    }
}

fn encode_protobuf_receipt(rejected_points: u64, warning: &str) -> Vec<u8> {
    let mut message = Vec::new();
    if !warning.is_empty() {
        put_message_field(field::RESPONSE_PARTIAL_SUCCESS, &mut message, |out| {
            put_nonzero_varint_field(field::PARTIAL_SUCCESS_REJECTED_DATA_POINTS, rejected_points, out);
            put_bytes_field(field::PARTIAL_SUCCESS_ERROR_MESSAGE, warning.as_bytes(), out);
        });
    }
    message
}

fn encode_json_receipt(rejected_points: u64, warning: &str) -> String {
    if warning.is_empty() {
        return json!({}).to_string();
    }

    let partial_success =
        json!({ "rejectedDataPoints": rejected_points.to_string(), "errorMessage": warning });
    json!({ "partialSuccess": partial_success }).to_string()
}

fn grpc_success_body(message: &[u8]) -> Body {
    let compression_flag = [0];
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
    let data = Bytes::from([&compression_flag[..], &length, message].concat());

    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", 0.into());

    let frames = [Frame::data(data), Frame::trailers(trailers)].map(Ok::<_, Infallible>);
    Body::new(StreamBody::new(futures_util::stream::iter(frames)))
}

/// Builds a gRPC response without a message, whose status is in the headers.
fn grpc_error_response(status: StatusCode, text: &str) -> Response {
    let headers = [
        ("content-type", OtlpTransport::Grpc.content_type().to_owned()),
        ("grpc-accept-encoding", "gzip".to_owned()),
        ("grpc-status", grpc_status_code(status).to_string()),
        ("grpc-message", utf8_percent_encode(text, GRPC_ESCAPED_CHARS).to_string()),
        ("grpc-status-details-bin", BASE64_STANDARD_NO_PAD.encode(encode_rpc_status(status, text))),
    ];
    if status != StatusCode::SERVICE_UNAVAILABLE {
        return (headers, Body::empty()).into_response();
    }

    // The Python SDK reads the retry delay only from this header.
    let retry_header = [("google.rpc.retryinfo-bin", BASE64_STANDARD_NO_PAD.encode(encode_retry_info()))];
    (headers, retry_header, Body::empty()).into_response()
}

fn grpc_status_code(status: StatusCode) -> u64 {
    match status {
        StatusCode::BAD_REQUEST => 3,          // INVALID_ARGUMENT
        StatusCode::FORBIDDEN => 7,            // PERMISSION_DENIED
        StatusCode::PAYLOAD_TOO_LARGE => 8,    // RESOURCE_EXHAUSTED
        StatusCode::SERVICE_UNAVAILABLE => 14, // UNAVAILABLE
        StatusCode::UNAUTHORIZED => 16,        // UNAUTHENTICATED
        _ => 12,                               // UNIMPLEMENTED
    }
}

/// Encodes a `google.rpc.Status`, including the retry delay if the error is retryable.
fn encode_rpc_status(status: StatusCode, text: &str) -> Vec<u8> {
    let mut message = Vec::new();
    put_nonzero_varint_field(field::STATUS_CODE, grpc_status_code(status), &mut message);
    put_bytes_field(field::STATUS_MESSAGE, text.as_bytes(), &mut message);

    if status == StatusCode::SERVICE_UNAVAILABLE {
        put_message_field(field::STATUS_DETAILS, &mut message, |detail| {
            put_bytes_field(field::ANY_TYPE_URL, b"type.googleapis.com/google.rpc.RetryInfo", detail);
            put_bytes_field(field::ANY_VALUE, &encode_retry_info(), detail);
        });
    }
    message
}

fn encode_retry_info() -> Vec<u8> {
    let mut info = Vec::new();
    put_message_field(field::RETRY_INFO_RETRY_DELAY, &mut info, |delay| {
        put_nonzero_varint_field(field::DURATION_SECONDS, BACKPRESSURE_TIMEOUT.as_secs(), delay);
    });
    info
}
