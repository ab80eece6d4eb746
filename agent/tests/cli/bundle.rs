//! Tests of `packetboat bundle create`.

use std::fs;
use std::process::Command;

#[test]
fn create_prints_the_command_for_each_changed_host() {
    let dir = tempfile::tempdir().unwrap();
    let create = || {
        Command::new(env!("CARGO_BIN_EXE_packetboat"))
            .args(["bundle", "create"])
            .current_dir(&dir)
            .output()
            .unwrap()
    };

    assert_eq!(create().status.code(), Some(78));
    assert!(!dir.path().join("bundles").exists());

    fs::write(dir.path().join("topology.yaml"), "mesh: m\nagents: { us: { host: metrics.us.example.net } }")
        .unwrap();
    let first = String::from_utf8(create().stdout).unwrap();
    assert!(first.contains("metrics.us.example.net  packetboat bundle install us.tar"), "{first}");

    let second = String::from_utf8(create().stdout).unwrap();
    assert!(second.contains("bundles/us.tar: unchanged") && !second.contains("bundle install"), "{second}");

    let listing = Command::new("tar")
        .args(["-tf", "bundles/us.tar"])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert_eq!(listing.stdout, b"bundle.json\ntopology.yaml\n");
}
