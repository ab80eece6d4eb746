//! Passcodes, hashes and certificates as Notepad saves them.

use std::fs;

use tests::deployment::all_inputs::OpenAgent;
use tests::deployment::running_agent::Edge;
use tests::packetboat::{emit_one, piped, text};
use tests::scratch::Scratch;

#[test]
fn a_blank_or_a_mark_around_a_passcode_does_no_harm() {
    let (scratch, saved) = (Scratch::new("passcode"), "\u{feff}correct horse \r\n");
    let hashed = piped(&["passcode"], saved.as_bytes());
    assert!(text(&hashed.stderr).contains("ignoring whitespace or a byte-order mark"), "{hashed:?}");
    let hash = scratch.write("hash", &format!("\u{feff}{}", text(&hashed.stdout)));
    let users =
        format!("users: {{ web: {{ passcode_hash_file: {}, send: /queue/graphite }} }}", hash.display());
    let agent = OpenAgent::start(scratch, &[&users]);
    for passcode in [saved, "correct horse"] {
        let (to, file) = (agent.ports().stomp().to_string(), agent.scratch().write("passcode", passcode));
        let file = file.to_str().unwrap();
        let emitted = emit_one(&to, &["--login", "web", "--passcode-file", file]);
        assert!(emitted.status.success(), "{emitted:?}");
    }
}

#[test]
fn a_mark_in_a_pem_file_does_no_harm() {
    let edge = Edge::keeping_over_tls(true);
    let tls = edge.tls().unwrap();
    let own = tls.own.as_ref().unwrap();
    let [ca, cert, key] = [("ca", &tls.ca), ("cert", &own.cert), ("key", &own.key)].map(|(name, path)| {
        let saved = format!("\u{feff}{}", fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
        edge.scratch().write(&format!("notepad.{name}"), &saved).display().to_string()
    });
    let to = edge.stomp().to_string();
    let emitted = emit_one(&to, &["--ca", &ca, "--cert", &cert, "--key", &key]);
    assert!(emitted.status.success(), "{emitted:?}");
}
