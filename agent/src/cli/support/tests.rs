//! Redacts real errors without the phrases of released versions, so that no result depends on an error's wording.

use std::fmt::Display;

use forwarder::http::{GetError, StatusCode};
use forwarder::sink::prometheus::WriteError;
use serde_json::json;

use super::*;
use crate::cli::one_line;
use crate::inputs::poll::munin::conversation::AskError;
use crate::inputs::poll::prometheus::samples::PageFault;

const SECRET: &str = "hunter2";

/// Logs `error` as a message, as an unquoted field and as a quoted field.
fn format_log_lines(error: &str) -> String {
    let file = tempfile::NamedTempFile::new().unwrap();
    let subscriber = one_line::log().with_writer(file.reopen().unwrap()).with_ansi(false).finish();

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

    let status = redactor.status(json!({ "last_error": error, "reason": error, "remedy": error }));
    assert!(!status.to_string().contains(SECRET), "{status}");

    let log = format_log_lines(&error);
    assert_eq!(log.lines().filter(|line| line.contains(SECRET)).count(), 3, "{log}");
    for line in log.lines() {
        let redacted_line = redactor.log_line(line);
        assert!(!redacted_line.contains(SECRET), "{redacted_line}");
    }
}

#[test]
fn metric_lines_and_server_responses_are_redacted() {
    for text in [SECRET.to_owned(), format!("{SECRET}\" name=\"{SECRET}\\\" {SECRET}")] {
        assert_redacted(PageFault::NoSample(1, text.clone()));
        assert_redacted(PageFault::NotUtf8(1, text.clone()));
        assert_redacted(PageFault::SameName(1, text.clone()));
        assert_redacted(AskError::NotMunin(text.clone()));
        assert_redacted(GetError::Moved(text.clone()));
        assert_redacted(GetError::Status(StatusCode::BAD_REQUEST, text.clone()));
        assert_redacted(WriteError::DamagedLog(text));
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
