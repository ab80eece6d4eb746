//! OTLP requests as protobuf, as JSON, and with gRPC framing.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use access::clients::ClientLimiter;
use access::users::UserDirectory;
use async_compression::tokio::bufread::GzipEncoder;
use axum::http::{HeaderMap, HeaderValue};
use forwarder::fuzz::harness::{KIB, MIB, NOW_SECONDS, Seeds, assert_memory_within, block_on};
use forwarder::remote_write::{RemoteWriteParser, RemoteWriteVersion};
use forwarder::{Clock, WallTime};
use line::InputKind;
use metrics::NodeMetrics;
use pipeline::ingest::{Intake, LineRouter};
use serde_json::json;
use spool::{Spool, SpoolConfig, SpoolHandle};
use tokio::io::AsyncReadExt as _;
use tokio::sync::watch;
use topology::Topology;
use topology::model::{Mesh, OtlpSettings};

use crate::otlp::json::{max_protobuf_bytes_for_json, otlp_json_to_protobuf};
use crate::otlp::series::OtlpSeriesWriter;
use crate::otlp::translation::{
    OtlpTranslationError, OtlpTranslationOutput, OtlpTranslator, translation_memory_bytes,
};
use crate::otlp::transport::OtlpTransport;
use crate::post::HttpInputBackend;
use crate::remote_write::pipeline::{MAX_BODY_BYTES, SeriesIngestPipeline};

const PROTOBUF: u8 = 0;
const JSON: u8 = 1;
const GRPC: u8 = 2;

/// The mode also selects one of these naming schemes.
const TOPOLOGY: &str = "mesh: m
agents:
  a: { listen: { otlp: 127.0.0.1:1 }, otlp_promote_resource_attributes: [os.type] }
  b: { host: b, listen: { otlp: 127.0.0.1:2 }, otlp_names: unchanged }
  c: { host: c, listen: { otlp: 127.0.0.1:3 }, otlp_names: '{host}.{name}' }";

static MESH: LazyLock<Mesh> = LazyLock::new(|| Topology::parse(TOPOLOGY).unwrap());

pub fn seeds() -> Seeds {
    let values =
        json!([{ "intValue": "1" }, { "doubleValue": 0.5 }, { "boolValue": true }, { "bytesValue": "AQ==" }]);
    let nested = json!([{ "key": "k", "value": { "arrayValue": { "values": values } } }]);
    let resource = json!({ "attributes": [
        { "key": "service.name", "value": { "stringValue": "shop" } },
        { "key": "os.type", "value": { "stringValue": "linux" } },
    ] });
    let exemplars = json!([{ "asInt": 1, "spanId": "00000000000000ab" }]);
    let buckets = json!({ "offset": -3, "bucketCounts": [1, 0] });
    let points = [
        (
            "gauge",
            json!({ "asDouble": 1.5, "attributes": [{ "key": "a.b", "value": { "kvlistValue": { "values": nested } } }] }),
        ),
        ("sum", json!({ "asInt": "7", "flags": 1, "exemplars": exemplars })),
        (
            "histogram",
            json!({ "count": 3, "sum": 1.5, "bucketCounts": [0, 3], "explicitBounds": [0.5], "exemplars": exemplars }),
        ),
        ("summary", json!({ "count": 2, "quantileValues": [{ "quantile": 0.99, "value": "4e0" }] })),
        (
            "exponentialHistogram",
            json!({ "count": 2, "scale": 20, "positive": buckets, "negative": buckets }),
        ),
    ];

    let mut seeds = Seeds::new();
    for (kind, mut point) in points {
        point["timeUnixNano"] = (NOW_SECONDS * 1_000_000_000).into();
        point["startTimeUnixNano"] = 1_000_000.into();
        let data = json!({ "aggregationTemporality": 2, "isMonotonic": true, "dataPoints": [point] });
        let scope =
            json!({ "metrics": [{ "name": "cart.wait", "unit": "By/s", "description": "d", kind: data }] });
        let request =
            json!({ "resourceMetrics": [{ "resource": resource, "scopeMetrics": [scope] }] }).to_string();

        let message = otlp_json_to_protobuf(request.as_bytes()).unwrap();
        let mut compressed = Vec::new();
        block_on(GzipEncoder::new(&message[..]).read_to_end(&mut compressed)).unwrap();

        seeds.extend([(GRPC, grpc_frame(0, &message)), (GRPC, grpc_frame(1, &compressed))]);
        seeds.extend([(JSON, request.into_bytes()), (PROTOBUF, message)]);
    }
    seeds
}

pub fn run(mode: u8, input: &[u8]) {
    let settings = &MESH.agents[usize::from(mode / 3 % 3)].otlp;
    match mode % 3 {
        PROTOBUF => translate(input, settings),
        JSON => {
            // A vector may have twice the capacity that it needs.
            let max_bytes = max_protobuf_bytes_for_json(input.len());
            if let Ok(message) =
                assert_memory_within(4 * KIB + 2 * max_bytes, || otlp_json_to_protobuf(input))
            {
                assert!(message.len() <= max_bytes);
                translate(&message, settings);
            }
        }
        _ => read_grpc_body(input),
    }
}

fn translate(message: &[u8], settings: &OtlpSettings) {
    // Invalid output would get the whole request rejected.
    let check_output = |output: OtlpTranslationOutput<'_>| {
        if let OtlpTranslationOutput::Point(series) | OtlpTranslationOutput::TargetInfo(series) = output {
            let mut parser = RemoteWriteParser::new(series, RemoteWriteVersion::V1).unwrap();
            while parser.next_item().unwrap().is_some() {}
        }
        Ok::<_, OtlpTranslationError>(())
    };

    // The reservation excludes a copy of a point's exemplars, and the vector for its 1 MiB of series.
    let _result = assert_memory_within(2 * translation_memory_bytes(message.len()) + 2 * MIB, || {
        let writer = OtlpSeriesWriter::new(settings, "host", WallTime(NOW_SECONDS * 1000));
        OtlpTranslator::new(writer, check_output).translate_request(message)
    });
}

fn read_grpc_body(body: &[u8]) {
    static PIPELINE: LazyLock<SeriesIngestPipeline> = LazyLock::new(|| block_on(async { new_pipeline() }));
    let pipeline = &*PIPELINE;
    let mut headers = HeaderMap::new();
    headers.insert("grpc-encoding", HeaderValue::from_static("gzip"));

    let result = assert_memory_within(MAX_BODY_BYTES + MIB, || {
        block_on(OtlpTransport::Grpc.read_body(pipeline, [192, 0, 2, 1].into(), &headers, &mut &*body))
    });

    if let Ok((message, reservation)) = result {
        assert!(message.capacity() <= reservation.amount());
        assert!(body[0] == 1 || grpc_frame(0, &message) == body);
    }
}

fn grpc_frame(compression_flag: u8, message: &[u8]) -> Vec<u8> {
    let length = u32::try_from(message.len()).unwrap().to_be_bytes();
    [&[compression_flag][..], &length, message].concat()
}

/// A pipeline that only reads bodies. Its spool is closed.
fn new_pipeline() -> SeriesIngestPipeline {
    let dir = std::env::temp_dir().join(format!("packetboat-fuzz-{}", std::process::id()));
    std::fs::create_dir(&dir).unwrap();
    let clock = Clock::system();
    let spool = Spool::open(SpoolConfig::with_one_link(&dir, "a", "eu"), clock.now()).unwrap();
    std::fs::remove_dir_all(&dir).unwrap();

    let (spool, _thread) = SpoolHandle::new(spool, Arc::new(()), clock.clone());
    let metrics = Arc::new(NodeMetrics::new().unwrap());

    let (_, backend) = watch::channel(HttpInputBackend {
        users: UserDirectory::without_authentication(),
        queues: Arc::default(),
        intake: Intake::new(LineRouter::with_one_link(), spool, metrics, clock, None),
        is_draining: false,
        otlp: OtlpSettings::default(),
    });
    SeriesIngestPipeline::new(
        InputKind::Otlp,
        backend,
        ClientLimiter::new(MESH.agents[0].limits),
        Duration::ZERO,
    )
}
