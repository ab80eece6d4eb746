//! Runs `emit` and `status` with certificates created by OpenSSL.

use std::process::Output;

use tests::deployment::running_agent::Edge;
use tests::packetboat::{command, emit_one, text};

#[test]
fn emit_and_status_work_over_tls() {
    let edge = Edge::keeping_over_tls(true);
    let tls = edge.tls().unwrap();
    let own = tls.own.as_ref().unwrap();
    let [ca, cert, key] = [&tls.ca, &own.cert, &own.key].map(|path| path.to_str().unwrap());
    let files = ["--ca", ca, "--cert", cert, "--key", key];
    let emit = |flags: &[&str]| emit_one(&edge.stomp().to_string(), flags);
    let emitted = emit(&files);
    assert!(
        emitted.status.success() && emitted.stdout.is_empty() && emitted.stderr.is_empty(),
        "{emitted:?}"
    );

    let https = edge.https().to_string();
    let status =
        |files: &[&str]| command(&[&["status", "--url", &format!("https://{https}")], files].concat());
    let shown = text(&status(&files).stdout);
    assert!(shown.starts_with("agent edge of mesh test"), "{shown:?}");
    let backlog = shown.lines().find(|line| line.starts_with("subscribers:")).unwrap();
    assert_eq!(backlog.split_whitespace().nth(2), Some("1"), "{shown:?}");
    let check_refused = |output: Output, expected: &str| {
        assert_eq!((output.status.code(), &*text(&output.stdout)), (Some(1), ""), "{output:?}");
        assert!(text(&output.stderr).contains(expected), "{output:?}");
    };
    // The system does not trust the CA, and the agent requires a client certificate.
    check_refused(status(&[]), "`ca`");
    check_refused(emit(&["--tls"]), "`ca`");
    check_refused(status(&files[..2]), "certificate");
}
