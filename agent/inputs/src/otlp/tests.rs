//! Tests of the decoders. `tests/suites/interop/otlp.rs` compares the series with those of a real Prometheus.

use forwarder::remote_write::protobuf::put_bytes_field;
use forwarder::remote_write::{RemoteWriteChunker, RemoteWriteItem};
use serde_json::{Value, json};
use topology::Topology;
use topology::model::OtlpSettings;

use super::*;

const TIME_UNIX_NANO: &str = "1700000000000000000";

fn json_attribute(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

fn json_request(metrics: &[Value]) -> String {
    let resource =
        json!({ "attributes": [json_attribute("service.name", "shop"), json_attribute("os.type", "linux")] });
    json!({ "resourceMetrics": [{ "resource": resource, "scopeMetrics": [{ "metrics": metrics }] }] })
        .to_string()
}

fn json_metric(kind: &str, mut point: Value) -> Value {
    point["timeUnixNano"] = TIME_UNIX_NANO.into();
    point["startTimeUnixNano"] = TIME_UNIX_NANO.into();
    let data = json!({ "aggregationTemporality": 2, "isMonotonic": true, "dataPoints": [point] });
    json!({ "name": "cart.wait", "unit": "s", "description": "Long. ".repeat(25), kind: data })
}

fn request_with_every_type() -> String {
    let exemplars = json!([{ "asInt": 1, "spanId": "00000000000000ab" }]);
    json_request(&[
        json_metric("sum", json!({ "asInt": "7", "attributes": [json_attribute("http.route", "/a")] })),
        json_metric(
            "histogram",
            json!({ "count": 3, "sum": 1.5, "bucketCounts": [0, "3"], "explicitBounds": [0.5], "exemplars": exemplars }),
        ),
        json_metric(
            "summary",
            json!({ "count": 2, "quantileValues": [{ "quantile": 0.99, "value": "4e0" }] }),
        ),
        json_metric(
            "exponentialHistogram",
            json!({ "count": 1, "scale": 20, "positive": { "offset": -3, "bucketCounts": [1] } }),
        ),
    ])
}

fn naming_settings(text: &str) -> OtlpSettings {
    let text =
        format!("mesh: m\nagents: {{ a: {{ listen: {{ otlp: 127.0.0.1:1 }}, otlp_names: '{text}' }} }}");
    Topology::parse(&text)
        .unwrap_or_else(|errors| panic!("{errors}"))
        .agents[0]
        .otlp
        .clone()
}

/// Returns each series with its value, and each rejection.
fn translate(message: &[u8], settings: &OtlpSettings) -> Result<Vec<String>, OtlpTranslationError> {
    let mut lines = Vec::new();
    let on_event = |event: OtlpTranslationOutput<'_>| {
        match event {
            OtlpTranslationOutput::ResourceComplete(..) => {}
            OtlpTranslationOutput::RejectedPoint(reason, _) => lines.push(reason.as_str().to_owned()),
            OtlpTranslationOutput::Point(series) | OtlpTranslationOutput::TargetInfo(series) => {
                lines.extend(format_series(series))
            }
        }
        Ok::<_, OtlpTranslationError>(())
    };

    let writer = OtlpSeriesWriter::new(settings, "10.0.0.1", forwarder::WallTime(1_700_000_000_000));
    OtlpTranslator::new(writer, on_event).translate_request(message)?;
    Ok(lines)
}

/// Returns each series in `message` with its value. Checks that copying and decoding a series produce the same chunk.
fn format_series(message: &[u8]) -> Vec<String> {
    let mut copied_chunks = RemoteWriteChunker::new(&RemoteWriteSenderInfo::default());
    let copied_count = RemoteWriteParser::new(message, RemoteWriteVersion::V1)
        .unwrap()
        .copy_verbatim_while(|series, bytes_left| {
            copied_chunks.add_verbatim(series, bytes_left);
            true
        });

    let mut decoded_chunks = RemoteWriteChunker::new(&RemoteWriteSenderInfo::default());
    let mut decoded_count = 0;
    let mut lines = Vec::new();
    let mut items = RemoteWriteParser::new(message, RemoteWriteVersion::V1).unwrap();
    while let Some(RemoteWriteItem::Series(series)) = items.next_item().unwrap() {
        let name = series.tagged_name().unwrap_or_default();
        if decoded_count < copied_count {
            decoded_chunks.add_series_returning_oversized(&series, name.len());
            decoded_count += 1;
        }

        let value = match series.points[0].float_bits {
            Some(bits) => f64::from_bits(bits).to_string(),
            None => "native".to_owned(),
        };
        lines.push(format!("{} {value}", name.replace(";packetboat%verbatim=|1", "")));
    }

    copied_chunks.complete_chunk();
    decoded_chunks.complete_chunk();
    assert_eq!(copied_chunks.take_completed_chunks(), decoded_chunks.take_completed_chunks());
    lines
}

fn translate_json(json: &str, naming: &str) -> Vec<String> {
    translate(&json::otlp_json_to_protobuf(json.as_bytes()).unwrap(), &naming_settings(naming)).unwrap()
}

#[test]
fn each_kind_has_the_series_of_prometheus() {
    let expected = [
        "cart_wait_seconds_total;http_route=/a;job=shop 7",
        "cart_wait_seconds_sum;job=shop 1.5",
        "cart_wait_seconds_count;job=shop 3",
        "cart_wait_seconds_bucket;job=shop;le=0.5 0",
        "cart_wait_seconds_bucket;job=shop;le=+Inf 3",
        "cart_wait_seconds_sum;job=shop 0",
        "cart_wait_seconds_count;job=shop 2",
        "cart_wait_seconds;job=shop;quantile=0.99 4",
        "cart_wait_seconds;job=shop native",
        "target_info;job=shop;os_type=linux 1",
    ];

    assert_eq!(translate_json(&request_with_every_type(), "prometheus"), expected);
    assert_eq!(
        translate_json(&request_with_every_type(), "unchanged")[0],
        "cart.wait;http.route=/a;job=shop 7"
    );
}

#[test]
fn hosts_without_an_instance_id_get_a_series_each() {
    for (attributes, expected_instance) in [
        (&[("host.id", "7"), ("host.name", "web1")][..], "web1"),
        (&[("host.name", "node1"), ("k8s.pod.name", "shop-a")], "shop-a"),
        (&[("k8s.namespace.name", "eu"), ("k8s.pod.name", "db-0")], "eu/db-0"),
        (&[("host.name", "web1"), ("service.instance.id", "a")], "a"),
    ] {
        let attributes: Vec<_> = attributes
            .iter()
            .map(|(key, value)| json_attribute(key, value))
            .collect();
        let scope = json!({ "metrics": [json_metric("gauge", json!({ "asInt": 1 }))] });
        let request = json!({ "resourceMetrics": [{ "resource": { "attributes": attributes }, "scopeMetrics": [scope] }] });

        let series = translate_json(&request.to_string(), "prometheus");
        assert_eq!(series[0], format!("cart_wait_seconds;instance={expected_instance} 1"));
        assert!(
            series[1]
                .split([';', ' '])
                .any(|label| label == format!("instance={expected_instance}")),
            "{series:?}"
        );
    }
}

#[test]
fn a_template_creates_paths() {
    let suffixes = [
        "http_route._a 7",
        "sum 1.5",
        "count 3",
        "le.0_5 0",
        "le.inf 3",
        "sum 0",
        "count 2",
        "quantile.0_99 4",
        "count 1",
    ];

    assert_eq!(
        translate_json(&request_with_every_type(), "{service.name}.{host.name}.{name}"),
        suffixes.map(|suffix| format!("shop.10_0_0_1.cart.wait.{suffix}"))
    );
    assert_eq!(
        translate_json(&request_with_every_type(), "{name}.{http.route}")[..2],
        ["cart.wait._a 7", "cart.wait.unknown.sum 1.5"]
    );
}

#[test]
fn an_invalid_point_does_not_affect_other_points() {
    let valid_metric = json_metric("sum", json!({ "asInt": 1 }));
    let mut delta = valid_metric.clone();
    delta["sum"]["aggregationTemporality"] = "AGGREGATION_TEMPORALITY_DELTA".into();
    let long_attribute = |bytes| [json_attribute("a", &"x".repeat(bytes))];
    let many_buckets = vec![1; 200];
    let metrics = [
        delta,
        json_metric("gauge", json!({ "asDouble": null })),
        json_metric("exponentialHistogram", json!({ "scale": -5 })),
        json_metric("gauge", json!({ "asInt": 1, "attributes": long_attribute(70_000) })),
        json_metric(
            "histogram",
            json!({ "attributes": long_attribute(10_000), "bucketCounts": many_buckets, "explicitBounds": many_buckets }),
        ),
        valid_metric,
    ];

    assert_eq!(
        translate_json(&json_request(&metrics), "{name}"),
        ["delta", "value", "cart.wait.count 0", "too_long", "too_long", "cart.wait 1"]
    );
    assert_eq!(translate_json(&json_request(&metrics), "prometheus")[2], "value");
}

#[test]
fn deep_nesting_is_rejected() {
    let wrap = |inner: Vec<u8>, number| {
        let mut outer = Vec::new();
        put_bytes_field(number, &inner, &mut outer);
        outer
    };

    let field_numbers = [[1, 5].repeat(3000), vec![2, 7, 1, 5]].concat();
    let metric = [wrap(b"a".into(), 1), field_numbers.into_iter().fold(Vec::new(), wrap)].concat();
    assert_eq!(
        translate(&[2, 2, 1].into_iter().fold(metric, wrap), &OtlpSettings::default()).unwrap(),
        ["value"]
    );

    let json = format!(r#"{{"resourceMetrics":{}"#, "[".repeat(100_000));
    assert!(
        json::otlp_json_to_protobuf(json.as_bytes())
            .unwrap_err()
            .to_string()
            .contains("recursion limit")
    );
}

#[test]
fn a_corrupt_request_gives_valid_series_or_an_error() {
    let rng = &mut fastrand::Rng::with_seed(40);
    let naming_schemes = ["prometheus", "unchanged", "{host}.{name}"].map(naming_settings);
    let json = request_with_every_type().into_bytes();
    let protobuf = json::otlp_json_to_protobuf(&json).unwrap();

    let mut successes = 0;
    for _ in 0..5000 {
        let is_json = rng.bool();
        let mut body = if is_json { json.clone() } else { protobuf.clone() };
        for _ in 0..rng.usize(1..4) {
            let to = rng.usize(..body.len());
            let from = rng.usize(..body.len());
            body[to] = if rng.bool() { body[from] } else { rng.u8(..) };
        }

        let message = if is_json {
            json::otlp_json_to_protobuf(&body)
        } else {
            Ok(body)
        };
        let Ok(message) = message else { continue };
        let settings = &naming_schemes[rng.usize(..3)];
        if translate(&message, settings).is_ok() {
            successes += 1;
        }
    }

    assert!((1000..5000).contains(&successes), "{successes}");
}

#[test]
fn a_truncated_request_is_malformed_and_a_longer_varint_gives_valid_series_or_an_error() {
    let settings = OtlpSettings::default();
    let protobuf = json::otlp_json_to_protobuf(request_with_every_type().as_bytes()).unwrap();

    for position in 1..protobuf.len() {
        assert_eq!(translate(&protobuf[..position], &settings), Err(OtlpTranslationError::Malformed));

        let mut message = protobuf.clone();
        message[position] ^= 0x80;
        assert!(matches!(translate(&message, &settings), Ok(_) | Err(OtlpTranslationError::Malformed)));
    }
}

#[test]
fn two_series_never_share_a_path() {
    let metrics = ["<5", ">5"]
        .map(|size| json_metric("sum", json!({ "asInt": 1, "attributes": [json_attribute("k", size)] })));
    assert_eq!(translate_json(&json_request(&metrics), "{name}"), ["cart.wait.k._5 1", "same_path"]);
}

#[test]
fn a_point_never_overwrites_a_different_one() {
    let metrics = [("a.b", 1), ("a.b", 1), ("a_b", 2)].map(|(key, value)| {
        json_metric("gauge", json!({ "asInt": value, "attributes": [json_attribute(key, "x")] }))
    });

    let series = "cart_wait_seconds;a_b=x;job=shop 1";
    assert_eq!(translate_json(&json_request(&metrics), "prometheus")[..3], [series, series, "same_path"]);
}

#[test]
fn only_points_that_several_scopes_report_get_the_labels_of_their_scope() {
    let scope = |name: &str, value: u32| {
        let metrics = ["shared", name].map(|route| {
            json_metric("gauge", json!({ "asInt": value, "attributes": [json_attribute("route", route)] }))
        });
        json!({ "scope": { "name": name }, "metrics": metrics })
    };
    let request =
        json!({ "resourceMetrics": [{ "scopeMetrics": [scope("db", 500), scope("web", 5)] }] }).to_string();

    assert_eq!(
        translate_json(&request, "prometheus"),
        [
            "cart_wait_seconds;otel_scope_name=db;route=shared 500",
            "cart_wait_seconds;route=db 500",
            "cart_wait_seconds;otel_scope_name=web;route=shared 5",
            "cart_wait_seconds;route=web 5"
        ]
    );
    assert_eq!(translate_json(&request, "{name}")[2], "cart.wait.otel_scope_name.web.route.shared 5");

    let different_units = request.replacen(r#""unit":"s""#, r#""unit":"ms""#, 1);
    assert!(
        !translate_json(&different_units, "prometheus")
            .concat()
            .contains("otel_scope")
    );
}

#[test]
fn target_info_has_no_sample_in_the_future() {
    let future_request = json_request(&[json_metric("gauge", json!({ "asInt": 1 }))])
        .replace(TIME_UNIX_NANO, "1700007200000000000");
    assert_eq!(translate_json(&future_request, "prometheus"), ["cart_wait_seconds;job=shop 1"]);
}

#[test]
fn settings_accept_the_prometheus_spelling_of_an_attribute() {
    let request = request_with_every_type();
    assert_eq!(translate_json(&request, "{os_type}.{http_route}.{name}")[0], "linux._a.cart.wait 7");

    let settings = OtlpSettings {
        promoted: vec!["os_type".to_owned()],
        ..OtlpSettings::default()
    };
    let message = json::otlp_json_to_protobuf(request.as_bytes()).unwrap();
    assert_eq!(
        translate(&message, &settings).unwrap()[1],
        "cart_wait_seconds_sum;job=shop;os_type=linux 1.5"
    );
}
