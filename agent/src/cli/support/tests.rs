//! Redacts real errors without the phrases of released versions, so that no result depends on an error's wording.

use std::fmt::Display;

use forwarder::http::{HttpGetError, StatusCode};
use forwarder::sink::prometheus::RemoteWriteError;
use inputs::poll::munin::connection::MuninQueryError;
use inputs::poll::prometheus::parser::ScrapeParseError;
use serde_json::json;

use super::*;
use crate::cli::escape;

const SECRET: &str = "hunter2";

/// Logs `error` as a message, as an unquoted field and as a quoted field.
fn format_log_lines(error: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = escape::subscriber_builder()
        .with_writer(file.reopen().unwrap())
        .with_ansi(false)
        .finish();

    tracing::subscriber::with_default(subscriber, || {
        tracing::warn!("{error}");
        tracing::warn!(link = "eu", %error, "failed");
        tracing::warn!(link = "eu", error, "failed");
    });
    fs::read_to_string(file.path()).unwrap()
}

#[track_caller]
fn assert_redacted(error: impl Display) {
    let redactor = Redactor::default();
    let error = error.to_string();

    let status = redactor.redact_status(json!({ "last_error": error, "reason": error, "remedy": error }));
    assert!(!status.to_string().contains(SECRET), "{status}");

    let log = format_log_lines(&error);
    assert_eq!(log.lines().filter(|line| line.contains(SECRET)).count(), 3, "{log}");
    for line in log.lines() {
        let redacted_line = redactor.redact_log_line(line);
        assert!(!redacted_line.contains(SECRET), "{redacted_line}");
    }
}

#[test]
fn metric_lines_and_server_responses_are_redacted() {
    for text in [SECRET.to_owned(), format!("{SECRET}\" name=\"{SECRET}\\\" {SECRET}")] {
        assert_redacted(ScrapeParseError::InvalidSample(1, text.clone()));
        assert_redacted(ScrapeParseError::NotUtf8(1, text.clone()));
        assert_redacted(ScrapeParseError::DuplicateName(1, text.clone()));
        assert_redacted(MuninQueryError::NotMunin(text.clone()));
        assert_redacted(HttpGetError::Redirected(text.clone()));
        assert_redacted(HttpGetError::Status(StatusCode::BAD_REQUEST, text.clone()));
        assert_redacted(RemoteWriteError::CorruptWal(text));
    }
}

/// The journal also contains the errors of other nodes, whose topology paths are unknown.
#[test]
fn topology_errors_are_redacted() {
    let dir = tempfile::tempdir().unwrap();
    let invalid_topologies = [
        format!("mesh: !{SECRET} m"),
        format!("mesh: m\nagents: {{ edge: {{ forward: {{ to: {SECRET} }} }} }}"),
    ];

    for name in ["topology.yaml", "topology"] {
        let path = dir.path().join(name);
        for text in &invalid_topologies {
            fs::write(&path, text).unwrap();
            assert_redacted(Topology::load(&path).unwrap_err());
        }
    }
}
