//! Clients that use another protocol on the Graphite plaintext port.

use tests::deployment::all_inputs::OpenAgent;
use tests::packetboat::{emit_one, text};
use tests::scratch::Scratch;
use tests::wait::{until, when};

use super::{LIMIT, exchange};

#[test]
fn a_client_of_http_or_stomp_learns_its_port_and_leaves_nothing_behind() {
    let agent = OpenAgent::start(Scratch::new("wrong-port"), &[]);
    let (graphite, port) =
        (agent.ports().graphite(), |address: std::net::SocketAddr| format!("port {} ", address.port()));
    for method in ["GET", "HEAD", "POST"] {
        let request =
            format!("{method} /metrics HTTP/1.1\r\nDNT: 1\r\nAuthorization: Basic c2VjcmV0\r\n\r\na 1\n");
        let answer = exchange(graphite, request.as_bytes(), false);
        assert!(answer.starts_with("HTTP/1.1 400 "), "{answer}");
        assert!(
            answer.contains(&port(agent.post())) && answer.contains(&port(agent.ports().http())),
            "{answer}"
        );
    }
    let (to, file) =
        (graphite.to_string(), agent.scratch().write("passcode", "sea-mail\n").display().to_string());
    let emitted = emit_one(&to, &["--login", "web", "--passcode-file", &file]);
    assert!(text(&emitted.stderr).contains(&port(agent.ports().stomp())), "{emitted:?}");
    assert!(!text(&emitted.stderr).contains("login"), "{emitted:?}");
    until(LIMIT, "a warning", || when(agent.problems().contains("it speaks STOMP"), agent.problems()));
    assert_eq!([agent.stored(), agent.dead_letters()], ["", ""]);
}

#[test]
fn a_settings_file_makes_no_metric_and_leaves_no_secret() {
    let agent = OpenAgent::start(Scratch::new("settings"), &[]);
    let file =
        "{\n  \"users\": 3\n}\nport: 80\n[db]\npassword = sea-mail\n# 5\nAuthorization: Bearer sea-mail\n";
    exchange(agent.ports().graphite(), file.as_bytes(), true);
    let letters = agent.dead_letters();
    assert_eq!((&*agent.stored(), letters.lines().count()), ("", 8), "{letters}");
    assert!(!letters.contains("sea-mail"), "{letters}");
}
