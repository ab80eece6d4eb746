//! An agent ingests remote write, both from real senders and from requests built by the tests.

mod chain;
mod message;
mod real_senders;
mod rejections;
mod requests;
mod rules;

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// The series that a database returns for a query at a time.
fn query_database(database: SocketAddr, query: &str, time_ms: i64) -> Vec<Value> {
    let time = format!("{}.{:03}", time_ms / 1000, time_ms % 1000);
    // Without `nocache`, VictoriaMetrics hides the last 30 s. It looks back by `step`.
    let pairs = [("query", query), ("time", &time), ("nocache", "1"), ("step", "5m")];
    let request = ureq::get(format!("http://{database}/api/v1/query")).query_pairs(pairs);
    let mut response = request
        .config()
        .timeout_global(Some(WAIT_TIMEOUT))
        .build()
        .call()
        .unwrap();

    let text = response
        .body_mut()
        .with_config()
        .limit(u64::MAX)
        .read_to_string()
        .unwrap();
    let mut json: Value = serde_json::from_str(&text).unwrap();
    serde_json::from_value(json["data"]["result"].take()).unwrap()
}
