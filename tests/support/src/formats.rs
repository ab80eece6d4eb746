//! Pins the JSON keys and keywords that other nodes, later releases and users' programs read.
//!
//! Each file in `tests/fixtures/formats/` populates every field of its type. A test parses the file and serializes the
//! value again, so it fails if a key is renamed or dropped. Add new keys to the file, but keep the existing ones: use
//! `#[serde(rename)]` when a Rust name changes.
//!
//! Each crate tests its own types. `tests/fixtures/released/names.txt` pins the keys of the remaining output.

use std::fs;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Reads the snapshot `NAME.json`.
pub fn read_snapshot(name: &str) -> Value {
    let path = format!("{}/../fixtures/formats/{name}.json", env!("CARGO_MANIFEST_DIR"));
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// Converts `json` to a `T`.
#[track_caller]
pub fn deserialize<T: DeserializeOwned>(json: &Value) -> T {
    T::deserialize(json).unwrap()
}

/// Asserts that `T` reads and writes exactly the content of the snapshot `name`.
#[track_caller]
pub fn assert_round_trip<T: Serialize + DeserializeOwned>(name: &str) {
    let snapshot = read_snapshot(name);
    let value: T = deserialize(&snapshot);
    assert_eq!(json!(value), snapshot, "formats/{name}.json");
}

/// Asserts that `keywords` equal the list `name` in `keywords.json`.
#[track_caller]
pub fn assert_keywords<T: Serialize>(name: &str, keywords: impl IntoIterator<Item = T>) {
    let keywords: Vec<T> = keywords.into_iter().collect();
    assert_eq!(json!(keywords), read_snapshot("keywords")[name], "{name}");
}

/// Parses the list `name` in `keywords.json`.
#[track_caller]
pub fn read_variants<T: DeserializeOwned>(name: &str) -> impl Iterator<Item = T> {
    deserialize::<Vec<T>>(&read_snapshot("keywords")[name]).into_iter()
}
