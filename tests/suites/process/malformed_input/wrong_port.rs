//! Clients that use another protocol on the Graphite plaintext port.

use tests::deployment::all_inputs::AllInputsAgent;
use tests::packetboat::{emit_one, lossy_text};
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

use super::{TEST_TIMEOUT, send_and_read_response};

#[test]
fn a_client_of_http_or_stomp_learns_its_port_and_leaves_nothing_behind() {
    let agent = AllInputsAgent::start(ScratchDir::new("wrong-port"), &[]);
    let graphite = agent.ports().graphite_address();
    let port_hint = |address: std::net::SocketAddr| format!("port {} ", address.port());

    for method in ["GET", "HEAD", "POST"] {
        let request =
            format!("{method} /metrics HTTP/1.1\r\nDNT: 1\r\nAuthorization: Basic c2VjcmV0\r\n\r\na 1\n");
        let response = send_and_read_response(graphite, request.as_bytes(), false);
        assert!(response.starts_with("HTTP/1.1 400 "), "{response}");
        assert!(
            response.contains(&port_hint(agent.post_address()))
                && response.contains(&port_hint(agent.ports().http_address())),
            "{response}"
        );
    }

    let graphite_address = graphite.to_string();
    let file = agent.scratch().write("passcode", "sea-mail\n").display().to_string();
    let output = emit_one(&graphite_address, &["--login", "web", "--passcode-file", &file]);
    assert!(lossy_text(&output.stderr).contains(&port_hint(agent.ports().stomp_address())), "{output:?}");
    assert!(!lossy_text(&output.stderr).contains("login"), "{output:?}");

    poll_until(TEST_TIMEOUT, "a warning", || {
        ok_if(agent.problems_text().contains("it speaks STOMP"), agent.problems_text())
    });
    assert_eq!([agent.stored_lines(), agent.dead_letters()], ["", ""]);
}

#[test]
fn a_settings_file_makes_no_metric_and_leaves_no_secret() {
    let agent = AllInputsAgent::start(ScratchDir::new("settings"), &[]);
    let file =
        "{\n  \"users\": 3\n}\nport: 80\n[db]\npassword = sea-mail\n# 5\nAuthorization: Bearer sea-mail\n";

    send_and_read_response(agent.ports().graphite_address(), file.as_bytes(), true);

    let dead_letters = agent.dead_letters();
    assert_eq!((&*agent.stored_lines(), dead_letters.lines().count()), ("", 8), "{dead_letters}");
    assert!(!dead_letters.contains("sea-mail"), "{dead_letters}");
}
