//! Tests of the decoders. `tests/suites/interop/otlp.rs` compares the series with those of a real Prometheus.

use forwarder::remote_write::protobuf::put_bytes;
use forwarder::remote_write::{Cutter, Item};
use serde_json::{Value, json};
use topology::Topology;
use topology::model::Otlp;

use super::*;

const TIME: &str = "1700000000000000000";

fn attribute(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

fn request(metrics: &[Value]) -> String {
    let resource =
        json!({ "attributes": [attribute("service.name", "shop"), attribute("os.type", "linux")] });
    json!({ "resourceMetrics": [{ "resource": resource, "scopeMetrics": [{ "metrics": metrics }] }] })
        .to_string()
}

fn metric(kind: &str, mut point: Value) -> Value {
    point["timeUnixNano"] = TIME.into();
    point["startTimeUnixNano"] = TIME.into();
    let data = json!({ "aggregationTemporality": 2, "isMonotonic": true, "dataPoints": [point] });
    json!({ "name": "cart.wait", "unit": "s", "description": "Long. ".repeat(25), kind: data })
}

fn every_kind() -> String {
    let exemplars = json!([{ "asInt": 1, "spanId": "00000000000000ab" }]);
    request(&[
        metric("sum", json!({ "asInt": "7", "attributes": [attribute("http.route", "/a")] })),
        metric(
            "histogram",
            json!({ "count": 3, "sum": 1.5, "bucketCounts": [0, "3"], "explicitBounds": [0.5], "exemplars": exemplars }),
        ),
        metric("summary", json!({ "count": 2, "quantileValues": [{ "quantile": 0.99, "value": "4e0" }] })),
        metric(
            "exponentialHistogram",
            json!({ "count": 1, "scale": 20, "positive": { "offset": -3, "bucketCounts": [1] } }),
        ),
    ])
}

fn names(text: &str) -> Otlp {
    let text =
        format!("mesh: m\nagents: {{ a: {{ listen: {{ otlp: 127.0.0.1:1 }}, otlp_names: '{text}' }} }}");
    Topology::parse(&text).unwrap_or_else(|errors| panic!("{errors}")).agents[0].otlp.clone()
}

/// Returns each series with its value, and each rejection.
fn translate(message: &[u8], settings: &Otlp) -> Result<Vec<String>, TranslationError> {
    let mut lines = Vec::new();
    let on_event = |event: Part<'_>| {
        match event {
            Part::Resource(..) => {}
            Part::Refused(reason, _) => lines.push(reason.as_str().to_owned()),
            Part::Point(series) | Part::TargetInfo(series) => lines.extend(format_series(series)),
        }
        Ok::<_, TranslationError>(())
    };

    let writer = SeriesWriter::new(settings, "10.0.0.1", forwarder::Wall(1_700_000_000_000));
    Translation::new(writer, on_event).request(message)?;
    Ok(lines)
}

/// Returns each series in `message` with its value. Checks that copying and decoding a series produce the same chunk.
fn format_series(message: &[u8]) -> Vec<String> {
    let mut copied_chunks = Cutter::new(&Sender::default());
    let copied_count = Message::new(message, Version::One).unwrap().copy_while(|series, bytes_left| {
        copied_chunks.add_verbatim(series, bytes_left);
        true
    });

    let mut decoded_chunks = Cutter::new(&Sender::default());
    let mut decoded_count = 0;
    let mut lines = Vec::new();
    let mut items = Message::new(message, Version::One).unwrap();
    while let Some(Item::Series(series)) = items.next_item().unwrap() {
        let name = series.name().unwrap_or_default();
        if decoded_count < copied_count {
            decoded_chunks.add(&series, name.len());
            decoded_count += 1;
        }

        let value = match series.points[0].float {
            Some(bits) => f64::from_bits(bits).to_string(),
            None => "native".to_owned(),
        };
        lines.push(format!("{} {value}", name.replace(";packetboat%verbatim=|1", "")));
    }

    copied_chunks.close();
    decoded_chunks.close();
    assert_eq!(copied_chunks.take(), decoded_chunks.take());
    lines
}

fn of_json(json: &str, naming: &str) -> Vec<String> {
    translate(&json::to_protobuf(json.as_bytes()).unwrap(), &names(naming)).unwrap()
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

    assert_eq!(of_json(&every_kind(), "prometheus"), expected);
    assert_eq!(of_json(&every_kind(), "unchanged")[0], "cart.wait;http.route=/a;job=shop 7");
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
        of_json(&every_kind(), "{service.name}.{host.name}.{name}"),
        suffixes.map(|suffix| format!("shop.10_0_0_1.cart.wait.{suffix}"))
    );
    assert_eq!(
        of_json(&every_kind(), "{name}.{http.route}")[..2],
        ["cart.wait._a 7", "cart.wait.unknown.sum 1.5"]
    );
}

#[test]
fn an_invalid_point_does_not_affect_other_points() {
    let valid_metric = metric("sum", json!({ "asInt": 1 }));
    let mut delta = valid_metric.clone();
    delta["sum"]["aggregationTemporality"] = "AGGREGATION_TEMPORALITY_DELTA".into();
    let long_attribute = |bytes| [attribute("a", &"x".repeat(bytes))];
    let many_buckets = vec![1; 200];
    let metrics = [
        delta,
        metric("gauge", json!({ "asDouble": null })),
        metric("exponentialHistogram", json!({ "scale": -5 })),
        metric("gauge", json!({ "asInt": 1, "attributes": long_attribute(70_000) })),
        metric(
            "histogram",
            json!({ "attributes": long_attribute(10_000), "bucketCounts": many_buckets, "explicitBounds": many_buckets }),
        ),
        valid_metric,
    ];

    assert_eq!(
        of_json(&request(&metrics), "{name}"),
        ["delta", "value", "cart.wait.count 0", "too_long", "too_long", "cart.wait 1"]
    );
    assert_eq!(of_json(&request(&metrics), "prometheus")[2], "value");
}

#[test]
fn deep_nesting_is_rejected() {
    let wrap = |inner: Vec<u8>, number| {
        let mut outer = Vec::new();
        put_bytes(number, &inner, &mut outer);
        outer
    };

    let field_numbers = [[1, 5].repeat(3000), vec![2, 7, 1, 5]].concat();
    let metric = [wrap(b"a".into(), 1), field_numbers.into_iter().fold(Vec::new(), wrap)].concat();
    assert_eq!(translate(&[2, 2, 1].into_iter().fold(metric, wrap), &Otlp::default()).unwrap(), ["value"]);

    let json = format!(r#"{{"resourceMetrics":{}"#, "[".repeat(100_000));
    assert!(json::to_protobuf(json.as_bytes()).unwrap_err().to_string().contains("recursion limit"));
}

#[test]
fn a_corrupt_request_gives_valid_series_or_an_error() {
    let rng = &mut fastrand::Rng::with_seed(40);
    let naming_schemes = ["prometheus", "unchanged", "{host}.{name}"].map(names);
    let json = every_kind().into_bytes();
    let protobuf = json::to_protobuf(&json).unwrap();

    let mut successes = 0;
    for _ in 0..5000 {
        let is_json = rng.bool();
        let mut body = if is_json { json.clone() } else { protobuf.clone() };
        for _ in 0..rng.usize(1..4) {
            let to = rng.usize(..body.len());
            let from = rng.usize(..body.len());
            body[to] = if rng.bool() { body[from] } else { rng.u8(..) };
        }

        let message = if is_json { json::to_protobuf(&body) } else { Ok(body) };
        let Ok(message) = message else { continue };
        let settings = &naming_schemes[rng.usize(..3)];
        if translate(&message, settings).is_ok() {
            successes += 1;
        }
    }

    assert!((1000..5000).contains(&successes), "{successes}");
}

#[test]
fn two_series_never_share_a_path() {
    let metrics =
        ["<5", ">5"].map(|size| metric("sum", json!({ "asInt": 1, "attributes": [attribute("k", size)] })));
    assert_eq!(of_json(&request(&metrics), "{name}"), ["cart.wait.k._5 1", "same_path"]);
}

#[test]
fn target_info_has_no_sample_in_the_future() {
    let future_request =
        request(&[metric("gauge", json!({ "asInt": 1 }))]).replace(TIME, "1700007200000000000");
    assert_eq!(of_json(&future_request, "prometheus"), ["cart_wait_seconds;job=shop 1"]);
}
