//! Tests of `packetboat bundle create`, and of the other commands on a workstation.

use std::fs;
use std::os::unix::fs::PermissionsExt;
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

#[test]
fn the_rollout_visits_the_pending_hosts_in_order_and_stops_after_a_failed_stage() {
    let dir = tempfile::tempdir().unwrap();
    let ssh = dir.path().join("ssh");
    fs::write(&ssh, "#!/bin/sh\nwhile [ $1 != -- ]; do shift; done\ncat >/dev/null\necho $2 >>visited\n[ ! -e $2.down ]\n").unwrap();
    fs::set_permissions(&ssh, fs::Permissions::from_mode(0o700)).unwrap();

    // Returns whether the script succeeded, and the hosts that it connected to.
    let run = |script: &str| {
        fs::write(dir.path().join("visited"), "").unwrap();
        let output = Command::new("sh")
            .args(["-ec", &format!("PATH=$PWD:$PATH; packetboat() {{ \"$0\" \"$@\"; }}; {script}")])
            .arg(env!("CARGO_BIN_EXE_packetboat"))
            .current_dir(&dir)
            .output()
            .unwrap();
        let visited = fs::read_to_string(dir.path().join("visited")).unwrap();
        (output.status.success(), Vec::from_iter(visited.lines()).join(" "))
    };
    let init = "packetboat topology init --site us --dmz dmz --to stomp+tls://mq --consumer graphite://db \
                --consumer-host db --consumer-host db; packetboat bundle create";
    assert_eq!(run(init), (true, String::new()));

    assert_eq!(run("touch db.down; bundles/rollout --prometheus monitor"), (false, "mq db".to_owned()));
    assert_eq!(run("mv db.down dmz.down; bundles/rollout"), (false, "db dmz us monitor".to_owned()));
    assert_eq!(run("rm dmz.down; packetboat bundle create; bundles/rollout"), (true, "dmz".to_owned()));
    assert_eq!(run("bundles/rollout --skip typo"), (false, String::new()));

    assert_eq!(run("echo '# revoked' >>topology.yaml; bundles/rollout --all"), (false, String::new()));

    let change = "echo '# edited' >>topology.yaml; packetboat bundle create; packetboat bundle create";
    assert_eq!(run(&format!("{change}; bundles/rollout --skip dmz")), (true, "db us".to_owned()));
    assert_eq!(run("bundles/rollout mq"), (true, "mq".to_owned()));
}

#[test]
fn a_bare_check_does_not_pass_over_the_topology_in_the_current_directory() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("topology.yaml"), "mesh: m\nagnets: {}").unwrap();

    let mut check = Command::new(env!("CARGO_BIN_EXE_packetboat"));
    let output = check.args(["topology", "check"]).current_dir(&dir).output().unwrap();

    // If this host has an installed topology, the file is named in a warning instead of an error.
    assert!(String::from_utf8_lossy(&output.stderr).contains("./topology.yaml"), "{output:?}");
}
