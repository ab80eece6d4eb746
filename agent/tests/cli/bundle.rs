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

/// Stands in for the hosts, which `tests/packaging/reference` runs for real. A host answers a check with its file
/// `HOST.check`, and fails an action if `HOST.ACTION-fails` exists.
const FAKE_SSH: &str = r#"#!/bin/sh
while [ $1 != -- ]; do shift; done
host=$2 action=$(echo "$3" | sed 's/.*rollout.host \([a-z-]*\).*/\1/')
cat >/dev/null
echo "$3" >$host.command
[ $action = check ] && cat $host.check 2>/dev/null || [ $action = check ] || echo $action:$host >>changes
[ ! -e $host.$action-fails ]
"#;

/// A workstation with the bundles for the hosts `mq`, `db`, `us` and `dmz`.
struct Workstation(tempfile::TempDir);

impl Workstation {
    fn new() -> Self {
        let workstation = Self(tempfile::tempdir().unwrap());
        let ssh = workstation.0.path().join("ssh");
        fs::write(&ssh, FAKE_SSH).unwrap();
        fs::set_permissions(&ssh, fs::Permissions::from_mode(0o700)).unwrap();

        let init = "packetboat topology init --site us --dmz dmz --to stomp+tls://mq --consumer graphite://db \
                    --consumer-host db --consumer-host db; packetboat bundle create; touch new.deb";
        workstation.assert_run(init, true, "");
        workstation
    }

    /// Asserts whether `script` succeeds, and which changes it makes. Returns its output.
    #[track_caller]
    fn assert_run(&self, script: &str, succeeds: bool, changes: &str) -> String {
        let changes_file = self.0.path().join("changes");
        fs::write(&changes_file, "").unwrap();
        let output = Command::new("sh")
            .args([
                "-ec",
                &format!("exec 2>&1; PATH=$PWD:$PATH; packetboat() {{ \"$0\" \"$@\"; }}; {script}"),
            ])
            .arg(env!("CARGO_BIN_EXE_packetboat"))
            .current_dir(&self.0)
            .output()
            .unwrap();

        let text = String::from_utf8(output.stdout).unwrap();
        let made_changes = Vec::from_iter(fs::read_to_string(changes_file).unwrap().lines()).join(" ");
        assert_eq!((output.status.success(), &*made_changes), (succeeds, changes), "{text}");
        text
    }
}

#[test]
fn the_rollout_changes_nothing_unless_every_host_agrees() {
    let workstation = Workstation::new();
    let all_pending = "for host in mq db us dmz monitor; do echo would install >$host.check; done";

    let summary = workstation.assert_run(&format!("{all_pending}; bundles/rollout --dry-run"), true, "");
    assert!(summary.contains("install the bundle") && summary.contains("add --prometheus HOST"), "{summary}");
    workstation.assert_run("touch us.check-fails; bundles/rollout", false, "");
    workstation.assert_run("bundles/rollout --skip typo", false, "");
    workstation.assert_run("bundles/rollout --skip us", true, "install:mq install:db install:dmz");

    // A node can log in only once its broker has the new bundle.
    workstation.assert_run(
        "rm us.check-fails; bundles/rollout --dry-run; grep ignore-connection us.command",
        true,
        "",
    );
    workstation.assert_run(
        "echo 'FAULT  upstream     mq:61614 (link mq): login' >>db.check; bundles/rollout --dry-run",
        true,
        "",
    );
    workstation.assert_run(
        "echo 'down   upstream     db:2003 (Graphite): refused' >>db.check; bundles/rollout",
        false,
        "",
    );

    let rotation =
        "rm db.check; echo 'planned: Changed the passcode of `us`, and closed its connections.' >>mq.check";
    let summary =
        workstation.assert_run(&format!("{rotation}; bundles/rollout --dry-run --skip us"), true, "");
    assert!(summary.contains("warning: the passcode of us changes"), "{summary}");

    workstation.assert_run(
        "rm mq.check; bundles/rollout --dry-run; grep ignore-connection us.command",
        false,
        "",
    );

    workstation.assert_run("echo '# revoked' >>topology.yaml; bundles/rollout --all", false, "");
}

#[test]
fn the_rollout_installs_what_the_hosts_lack_in_order_and_stops_after_a_failed_stage() {
    let workstation = Workstation::new();
    let output = workstation.assert_run("bundles/rollout --prometheus monitor", true, "");
    assert!(output.contains("No host has pending changes."), "{output}");
    workstation.assert_run("bundles/rollout mq", true, "install:mq");
    workstation.assert_run("echo would install >us.check; bundles/rollout", true, "install:us");

    workstation.assert_run("touch db.install-fails; bundles/rollout --all", false, "install:mq install:db");
    workstation.assert_run(
        "mv db.install-fails dmz.install-fails; bundles/rollout --all",
        false,
        "install:mq install:db install:dmz install:us install:monitor",
    );
}

#[test]
fn an_upgrade_begins_at_the_broker_and_stops_at_the_first_unhealthy_host() {
    let workstation = Workstation::new();
    let hosts = "printf 'version: 0.7.0\\npackage: 9.0.0\\n' | tee db.check >dmz.check; \
                 printf 'version: none\\npackage: 9.0.0\\n' >us.check; echo 'would change the permissions' >mq.check";

    let output = workstation.assert_run(
        &format!("{hosts}; bundles/rollout --package new.deb"),
        true,
        "install:mq upgrade:db upgrade:dmz install:db set-up:us install:dmz",
    );
    assert!(output.contains("0.7.0 -> 9.0.0") && output.contains("warning: the alert rules"), "{output}");

    workstation.assert_run(
        "rm mq.check; touch db.upgrade-fails; bundles/rollout --package new.deb",
        false,
        "upgrade:db",
    );
    workstation.assert_run("echo 'unhealthy: down' >dmz.check; bundles/rollout --package new.deb", false, "");
    workstation.assert_run("rm db.check us.check; bundles/rollout --package new.deb", false, "");
}

#[test]
fn an_upgrade_reaches_a_hub_before_the_site_that_it_collects_from() {
    let workstation = Workstation::new();
    let topology = "mesh: m
agents:
  hub: { host: hub, collect: site, forward: { name: db, to: 'graphite://db' } }
  site: { host: site, open: true, listen: { stomp: 0.0.0.0:61613 } }";
    fs::write(workstation.0.path().join("topology.yaml"), topology).unwrap();

    workstation.assert_run(
        "rm -r bundles; packetboat bundle create; printf 'version: 0.7.0\\npackage: 9.0.0\\n' | tee hub.check >site.check; \
         bundles/rollout --package new.deb",
        true,
        "upgrade:hub upgrade:site install:site install:hub",
    );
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
