//! Released commands, flags, topology keys, metrics, HTTP paths and JSON keys are stable. `tests/fixtures/released/names.txt`
//! lists them. The script needs openssl to create certificates.

use std::process::Command;

use tests::packetboat::binary_path;

use super::versions::folder;

#[test]
fn every_released_name_is_there_and_every_new_one_is_listed() {
    let output = Command::new(folder().join("names.py"))
        .arg("check")
        .arg(binary_path())
        .output()
        .unwrap();
    let [logs, findings] = [&output.stderr, &output.stdout].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{logs}\n{findings}");
}
