//! The two spellings of a label name: `http.url` in OpenTelemetry, and `http_url` in Prometheus.

/// Translates an attribute key like Prometheus 3: `http.route` becomes `http_route`.
pub fn prometheus_label_name(key: &str) -> String {
    let label = key.replace(|char: char| !char.is_ascii_alphanumeric(), "_");
    match label.as_bytes() {
        [b'0'..=b'9', ..] => format!("key_{label}"),
        [b'_', rest @ ..] if !rest.starts_with(b"_") => format!("key{label}"),
        _ => label,
    }
}

/// Whether a `name` in the topology refers to the attribute `key`, in either spelling.
pub fn refers_to_attribute(name: &str, key: &str) -> bool {
    name == key || (name.contains('_') && name == prometheus_label_name(key))
}
