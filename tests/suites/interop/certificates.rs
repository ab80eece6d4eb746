//! Scrapes a real node_exporter with the certificates that common `openssl` commands create.

use std::process::Command;

use tests::packetboat::{lossy_text, run_packetboat};
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::servers::exporter::start_node_exporter;

const P256_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
const P521_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-521 -nodes";

/// The commands for a self-signed `server.pem`, which is also `ca.pem`.
fn self_signed(key: &str, name: &str) -> String {
    format!(
        "openssl req -x509 {key} -keyout server.key -out server.pem -subj /CN=web -addext subjectAltName={name}
         cp server.pem ca.pem"
    )
}

/// The commands for `ca.pem`, and for a `server.pem` that it signs with these `options`.
fn signed_by_ca(key: &str, options: &str) -> String {
    format!(
        "openssl req -x509 {key} -keyout ca.key -out ca.pem -subj /CN=ca
         echo subjectAltName=IP:127.0.0.1 >extensions
         openssl req {key} -keyout server.key -subj /CN=web |
             openssl x509 -req -CA ca.pem -CAkey ca.key -out server.pem {options}"
    )
}

/// Runs `commands`, and returns what `topology check` prints about an exporter with their certificate.
fn check_exporter(commands: &str, tls_settings: &str) -> String {
    let scratch = ScratchDir::new("certificates");
    let output = Command::new("sh")
        .args(["-ec", commands])
        .current_dir(scratch.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let port = TestPort::reserve();
    let config =
        scratch.write("web.yaml", "tls_server_config: { cert_file: server.pem, key_file: server.key }");
    let arguments = ["--collector.disable-defaults", "--web.config.file", config.to_str().unwrap()];
    let _exporter = start_node_exporter(&arguments, port.address(), &scratch);

    let tls = format!("ca: DIR/ca.pem, {tls_settings}").replace("DIR", scratch.path().to_str().unwrap());
    let poll = format!("poll: {{ prometheus: 'https://{}', tls: {{ {tls} }} }}", port.address());
    let topology = scratch.write("topology.yaml", &format!("mesh: m\nagents: {{ a: {{ {poll} }} }}"));
    lossy_text(&run_packetboat(&["topology", "check", topology.to_str().unwrap(), "--node", "a"]).stdout)
}

#[test]
fn what_go_accepts_is_accepted() {
    for commands in [
        self_signed("-newkey rsa:2048 -nodes", "IP:127.0.0.1"),
        self_signed(P521_KEY, "IP:127.0.0.1"),
        signed_by_ca(P521_KEY, "-extfile extensions"),
        signed_by_ca("-newkey ed25519 -nodes", "-extfile extensions"),
    ] {
        let report = check_exporter(&commands, "");
        assert!(report.contains("it exposes"), "{commands}\n{report}");
    }
}

#[test]
fn a_rejection_names_its_cause_in_words() {
    let own_certificate = "cert: DIR/server.pem, key: DIR/server.key";
    for (commands, tls_settings, cause) in [
        (self_signed(P256_KEY, "DNS:other"), "", "is for other, not for 127.0.0.1"),
        (signed_by_ca(P256_KEY, "-extfile extensions -days -1"), "", "has expired"),
        (signed_by_ca(P256_KEY, "-extfile extensions -sha1"), "", "unsupported signature or key"),
        (signed_by_ca(P256_KEY, ""), "", "has X.509 version 1"),
        (signed_by_ca(P256_KEY, ""), own_certificate, "server.pem has X.509 version 1"),
    ] {
        let report = check_exporter(&commands, tls_settings);
        assert!(report.contains(cause) && !report.contains("Context"), "{commands}\n{report}");
    }
}
