//! Runs `emit` and `status` with certificates created by OpenSSL.

use std::process::Output;

use tests::deployment::running_agent::RunningAgent;
use tests::packetboat::{emit_one, lossy_text, run_packetboat};

#[test]
fn emit_and_status_work_over_tls() {
    let edge = RunningAgent::for_tls_subscribers(true);
    let tls = edge.tls().unwrap();
    let client = tls.client_certificate.as_ref().unwrap();
    let [ca, cert, key] = [&tls.ca, &client.cert, &client.key].map(|path| path.to_str().unwrap());
    let tls_flags = ["--ca", ca, "--cert", cert, "--key", key];

    let emit = |flags: &[&str]| emit_one(&edge.stomp_address().to_string(), flags);
    let emit_output = emit(&tls_flags);
    assert!(
        emit_output.status.success() && emit_output.stdout.is_empty() && emit_output.stderr.is_empty(),
        "{emit_output:?}"
    );

    let https = edge.https_address().to_string();
    let status = |tls_flags: &[&str]| {
        run_packetboat(&[&["status", "--url", &format!("https://{https}")], tls_flags].concat())
    };
    let status_text = lossy_text(&status(&tls_flags).stdout);
    assert!(status_text.starts_with("agent edge of mesh test"), "{status_text:?}");
    let backlog = status_text
        .lines()
        .find(|line| line.starts_with("subscribers:"))
        .unwrap();
    assert_eq!(backlog.split_whitespace().nth(2), Some("1"), "{status_text:?}");

    let assert_rejected = |output: Output, expected: &str| {
        assert_eq!((output.status.code(), &*lossy_text(&output.stdout)), (Some(1), ""), "{output:?}");
        assert!(lossy_text(&output.stderr).contains(expected), "{output:?}");
    };
    // The system does not trust the CA, and the agent requires a client certificate.
    assert_rejected(status(&[]), "`ca`");
    assert_rejected(emit(&["--tls"]), "`ca`");
    assert_rejected(status(&tls_flags[..2]), "certificate");
}
