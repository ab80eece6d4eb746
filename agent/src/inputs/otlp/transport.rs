//! The three OTLP transports: gRPC, HTTP with protobuf, and HTTP with JSON. A gRPC call is an HTTP/2 POST whose message
//! has a 5-byte prefix and whose status is sent in the response trailers.

use std::convert::Infallible;
use std::net::IpAddr;

use async_compression::tokio::bufread::GzipDecoder;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use bytes::Bytes;
use forwarder::remote_write::protobuf::{put_bytes, put_nested, put_number};
use http_body_util::StreamBody;
use hyper::body::Frame;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use serde_json::json;
use tokio::io::{AsyncBufRead, AsyncReadExt as _};

use super::{OtlpError, PATIENCE};
use crate::clients::budget::Share;
use crate::inputs::post::{self, GZIP_BYTES};
use crate::inputs::remote_write::pipeline::{BODY_BYTES_MAX, RequestPipeline};

const GRPC_SERVICES: &str = "/opentelemetry.proto.collector.";
const GRPC_ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Transport {
    Grpc,
    Protobuf,
    Json,
}

/// Checks that a request exports metrics.
pub(super) fn check_target(head: &Parts) -> Result<(), OtlpError> {
    let path = head.uri.path();
    match (path, path.strip_prefix(GRPC_SERVICES)) {
        _ if head.method != Method::POST => Err(OtlpError::Method),
        ("/v1/metrics", _) | (_, Some("metrics.v1.MetricsService/Export")) => Ok(()),
        ("/v1/traces" | "/v1/logs", _) | (_, Some(_)) => Err(OtlpError::Signal),
        _ => Err(OtlpError::Path),
    }
}

impl Transport {
    pub(super) fn of(head: &Parts) -> Option<Self> {
        let content_type = head.headers.get(header::CONTENT_TYPE)?.to_str().ok()?.split(';').next()?;
        let content_type = content_type.trim().trim_end_matches("+proto");
        [Self::Grpc, Self::Protobuf, Self::Json]
            .into_iter()
            .find(|it| it.content_type().eq_ignore_ascii_case(content_type))
    }

    fn content_type(self) -> &'static str {
        match self {
            Self::Grpc => "application/grpc",
            Self::Protobuf => "application/x-protobuf",
            Self::Json => "application/json",
        }
    }

    /// Reads and decompresses the request message. Also returns its memory reservation.
    pub(super) async fn read(
        self,
        pipeline: &RequestPipeline,
        client: IpAddr,
        headers: &HeaderMap,
        body: &mut (impl AsyncBufRead + Unpin),
    ) -> Result<(Vec<u8>, Share), OtlpError> {
        if self != Self::Grpc {
            let length = headers.get(header::CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse().ok());
            return read_message(
                pipeline,
                client,
                (length.unwrap_or(0), headers.get(header::CONTENT_ENCODING)),
                body,
            )
            .await;
        }
        let no_call = || OtlpError::Damaged("expected exactly one gRPC message".to_owned());
        let (front, _) = pipeline.read_whole(client, &mut body.take(5)).await?;
        let Ok([is_compressed @ (0 | 1), length @ ..]) = <[u8; 5]>::try_from(front) else {
            return Err(no_call());
        };
        let length = u32::from_be_bytes(length).into();
        let encoding = headers.get("grpc-encoding").filter(|_| is_compressed == 1);
        // Read one extra byte to detect a second message.
        let mut rest = body.take(length + 1);
        let read = read_message(pipeline, client, (length, encoding), &mut rest).await?;
        if rest.limit() == 1 { Ok(read) } else { Err(no_call()) }
    }

    /// Builds the response to send after the commit. It reports a partial success if `why` is not empty.
    pub(super) fn receipt(self, rejected_points: u64, why: &str) -> Response {
        let mut message = Vec::new();
        if self == Self::Json {
            let partial = json!({ "rejectedDataPoints": rejected_points.to_string(), "errorMessage": why });
            message = if why.is_empty() { json!({}) } else { json!({ "partialSuccess": partial }) }
                .to_string()
                .into();
        } else if !why.is_empty() {
            put_nested(1, &mut message, |out| {
                put_number(1, rejected_points, out);
                put_bytes(2, why.as_bytes(), out);
            });
        }
        let body = if self == Self::Grpc { grpc_success(&message) } else { message.into() };
        ([(header::CONTENT_TYPE, self.content_type())], body).into_response()
    }

    /// Builds the response to a request that is rejected entirely.
    pub(super) fn refusal(self, error: &OtlpError) -> Response {
        let (status, text) = (error.status(), error.to_string());
        let body = match self {
            Self::Grpc => {
                let headers = [
                    ("content-type", self.content_type().to_owned()),
                    ("grpc-accept-encoding", "gzip".to_owned()),
                    ("grpc-status", grpc_code(status).to_string()),
                    ("grpc-message", utf8_percent_encode(&text, GRPC_ESCAPED).to_string()),
                    ("grpc-status-details-bin", BASE64_STANDARD_NO_PAD.encode(rpc_status(status, &text))),
                ];
                // The Python SDK reads the retry delay only from this header.
                let pause = (status == StatusCode::SERVICE_UNAVAILABLE)
                    .then(|| [("google.rpc.retryinfo-bin", BASE64_STANDARD_NO_PAD.encode(retry_info()))]);
                return (headers, pause, Body::empty()).into_response();
            }
            Self::Protobuf => rpc_status(status, &text),
            Self::Json => json!({ "code": grpc_code(status), "message": text }).to_string().into(),
        };
        let mut answer = post::refusal(status, &text).map(|_| body.into());
        answer.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(self.content_type()));
        if let Some(pause) = answer.headers_mut().get_mut(header::RETRY_AFTER) {
            *pause = PATIENCE.as_secs().into();
        }
        answer
    }
}

async fn read_message(
    pipeline: &RequestPipeline,
    client: IpAddr,
    (length, encoding): (u64, Option<&HeaderValue>),
    body: &mut (impl AsyncBufRead + Unpin),
) -> Result<(Vec<u8>, Share), OtlpError> {
    match encoding.map(|it| it.as_bytes().to_ascii_lowercase()).as_deref() {
        _ if length > BODY_BYTES_MAX as u64 => Err(OtlpError::TooLarge),
        None | Some(b"" | b"identity") => Ok(pipeline.read_whole(client, body).await?),
        Some(b"gzip") => {
            let _memory = pipeline.memory(client, GZIP_BYTES).await?;
            let mut decoder = GzipDecoder::new(body);
            decoder.multiple_members(true);
            Ok(pipeline.read_whole(client, &mut decoder).await?)
        }
        Some(_) => Err(OtlpError::Encoding),
    }
}

fn grpc_success(message: &[u8]) -> Body {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes();
    let mut status = HeaderMap::new();
    status.insert("grpc-status", 0.into());
    let frames = [Frame::data(Bytes::from([&[0][..], &length, message].concat())), Frame::trailers(status)];
    Body::new(StreamBody::new(futures_util::stream::iter(frames.map(Ok::<_, Infallible>))))
}

fn grpc_code(status: StatusCode) -> u64 {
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
fn rpc_status(status: StatusCode, text: &str) -> Vec<u8> {
    let mut message = Vec::new();
    put_number(1, grpc_code(status), &mut message);
    put_bytes(2, text.as_bytes(), &mut message);
    if status == StatusCode::SERVICE_UNAVAILABLE {
        put_nested(3, &mut message, |detail| {
            put_bytes(1, b"type.googleapis.com/google.rpc.RetryInfo", detail);
            put_bytes(2, &retry_info(), detail);
        });
    }
    message
}

fn retry_info() -> Vec<u8> {
    let mut info = Vec::new();
    put_nested(1, &mut info, |delay| put_number(1, PATIENCE.as_secs(), delay));
    info
}
