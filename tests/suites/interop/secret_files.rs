//! Passcodes, hashes and certificates as Notepad saves them.

use std::fs;

use tests::deployment::all_inputs::OpenAgent;
use tests::deployment::running_agent::Edge;
use tests::packetboat::{emit_one, piped, text};
use tests::scratch::Scratch;

#[test]
fn a_blank_or_a_mark_around_a_passcode_does_no_harm() {
    let scratch = Scratch::new("passcode");
    let notepad_text = "\u{feff}correct horse \r\n";
    let hash_output = piped(&["passcode"], notepad_text.as_bytes());
    assert!(
        text(&hash_output.stderr).contains("ignoring whitespace or a byte-order mark"),
        "{hash_output:?}"
    );

    let hash = scratch.write("hash", &format!("\u{feff}{}", text(&hash_output.stdout)));
    let users =
        format!("users: {{ web: {{ passcode_hash_file: {}, send: /queue/graphite }} }}", hash.display());
    let agent = OpenAgent::start(scratch, &[&users]);

    for passcode in [notepad_text, "correct horse"] {
        let to = agent.ports().stomp().to_string();
        let file = agent.scratch().write("passcode", passcode);
        let file = file.to_str().unwrap();
        let output = emit_one(&to, &["--login", "web", "--passcode-file", file]);
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn a_mark_in_a_pem_file_does_no_harm() {
    let edge = Edge::keeping_over_tls(true);
    let tls = edge.tls().unwrap();
    let identity = tls.own.as_ref().unwrap();
    let [ca, cert, key] =
        [("ca", &tls.ca), ("cert", &identity.cert), ("key", &identity.key)].map(|(name, path)| {
            let notepad_text = format!("\u{feff}{}", fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
            edge.scratch().write(&format!("notepad.{name}"), &notepad_text).display().to_string()
        });

    let to = edge.stomp().to_string();
    let output = emit_one(&to, &["--ca", &ca, "--cert", &cert, "--key", &key]);
    assert!(output.status.success(), "{output:?}");
}
