//! Passcodes, hashes and certificates as Notepad saves them.

use std::fs;

use tests::deployment::all_inputs::AllInputsAgent;
use tests::deployment::running_agent::RunningAgent;
use tests::packetboat::{emit_one, lossy_text, run_with_stdin};
use tests::scratch::ScratchDir;

#[test]
fn whitespace_or_a_bom_around_a_passcode_does_no_harm() {
    let scratch = ScratchDir::new("passcode");
    let notepad_text = "\u{feff}correct horse \r\n";
    let hash_output = run_with_stdin(&["passcode"], notepad_text.as_bytes());
    assert!(lossy_text(&hash_output.stderr).contains("ignoring whitespace"), "{hash_output:?}");

    let hash = scratch.write("hash", &format!("\u{feff}{}", lossy_text(&hash_output.stdout)));
    let users =
        format!("users: {{ web: {{ passcode_hash_file: {}, send: /queue/graphite }} }}", hash.display());
    let agent = AllInputsAgent::start(scratch, &[&users]);

    for passcode in [notepad_text, "correct horse"] {
        let to = agent.ports().stomp_address().to_string();
        let file = agent.scratch().write("passcode", passcode);
        let file = file.to_str().unwrap();
        let output = emit_one(&to, &["--login", "web", "--passcode-file", file]);
        assert!(output.status.success(), "{output:?}");
    }
}

#[test]
fn a_bom_in_a_pem_file_does_no_harm() {
    let edge = RunningAgent::for_tls_subscribers(true);
    let tls = edge.tls().unwrap();
    let identity = tls.client_certificate.as_ref().unwrap();
    let [ca, cert, key] =
        [("ca", &tls.ca), ("cert", &identity.cert), ("key", &identity.key)].map(|(name, path)| {
            let notepad_text = format!("\u{feff}{}", fs::read_to_string(path).unwrap().replace('\n', "\r\n"));
            edge.scratch()
                .write(&format!("notepad.{name}"), &notepad_text)
                .display()
                .to_string()
        });

    let to = edge.stomp_address().to_string();
    let output = emit_one(&to, &["--ca", &ca, "--cert", &cert, "--key", &key]);
    assert!(output.status.success(), "{output:?}");
}
