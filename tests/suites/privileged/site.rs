//! A host that runs the manual's commands verbatim.
//!
//! Each site has its own network, `/etc` and `/var/lib`. Only `apt` and `systemctl` are stubbed out: the test starts
//! each program itself, as its service user.

use std::process::Command;
use std::time::Duration;

use tests::faults::network::{VirtualHost, VirtualNetwork};
use tests::manual::{ManualPage, REPOSITORY_ROOT};
use tests::packetboat::binary_path;
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// The preamble of each script. All sites share one working directory, which replaces copying files between hosts.
const SCRIPT_PREAMBLE: &str = r#"
    set -euo pipefail
    cd "$0"
    PATH=/var/lib/bin:$PATH
    apt() { :; }
    systemctl() { :; }
    sudo() { setpriv --reuid "$2" --regid "$2" --clear-groups "${@:3}"; }
"#;
/// Emulates the package installation in private mounts. The arguments are the site, the binary and the lines of
/// `/etc/hosts`.
const INSTALL_SCRIPT: &str = r#"
    mkdir "$1" "$1/etc" "$1/lib" "$1/lib/bin"
    mount -t tmpfs tmpfs "$1/etc"
    mkdir "$1/etc/upper" "$1/etc/work"
    mount -t overlay overlay -o "lowerdir=/etc,upperdir=$1/etc/upper,workdir=$1/etc/work" /etc
    install -D -m 0644 /var/lib/dpkg/status "$1/lib/dpkg/status"
    touch "$1/lib/bin/packetboat"
    mount --bind "$2" "$1/lib/bin/packetboat"
    mount --rbind "$1/lib" /var/lib
    echo "${3}127.0.0.1 localhost $HOSTNAME" >/etc/hosts
    id packetboat || useradd --system --user-group --no-log-init packetboat
    install -d /etc/packetboat /etc/prometheus
    # The page asks for 15 GiB of room. This disk takes only the space of what it holds.
    mkdir /var/lib/packetboat
    truncate --size 17G "/var/lib/disk.img"
    mkfs.ext4 -q -m 0 -J size=4 -E lazy_itable_init=1 -T largefile /var/lib/disk.img
    mount -o loop,noinit_itable /var/lib/disk.img /var/lib/packetboat
    rm /var/lib/disk.img
    install -d -m 0750 -o packetboat -g packetboat "/var/lib/packetboat/$1"
    echo installed
    exec sleep infinity
"#;

pub(crate) struct ScriptedSite<'a> {
    pub(crate) name: &'static str,
    /// The process that keeps the site's mount namespace alive.
    namespace_process: ChildProcess,
    scratch: &'a ScratchDir,
}

impl<'a> ScriptedSite<'a> {
    pub(crate) fn install_all<const N: usize>(
        names: [&'static str; N],
        hosts: &[VirtualHost; N],
        scratch: &'a ScratchDir,
    ) -> [Self; N] {
        let lines = names
            .iter()
            .zip(hosts)
            .map(|(name, host)| format!("{} {name}.example.net\n", host.ip()));
        let hosts_file: String = lines.collect();
        std::array::from_fn(|index| Self::install(names[index], &hosts[index], &hosts_file, scratch))
    }

    fn install(name: &'static str, host: &VirtualHost, hosts_file: &str, scratch: &'a ScratchDir) -> Self {
        let [program, arguments @ ..] = host.command_prefix();
        let mut command = ChildProcess::command(program);
        command.args(arguments).args([
            "unshare",
            "--mount",
            "bash",
            "-c",
            &format!("{SCRIPT_PREAMBLE}{INSTALL_SCRIPT}"),
        ]);
        command
            .arg(scratch.path())
            .arg(name)
            .arg(binary_path())
            .arg(hosts_file);

        let namespace_process =
            ChildProcess::spawn(name, &mut command, &scratch.path().join(format!("{name}.log")));
        poll_until(WAIT_TIMEOUT, name, || {
            ok_if(namespace_process.log().contains("installed"), namespace_process.log())
        });
        Self { name, namespace_process, scratch }
    }

    pub(crate) fn shell_command(&self, script: &str) -> Command {
        let mut command = ChildProcess::command("nsenter");
        command.envs(tests::servers::broker::ERLANG_ENVIRONMENT);
        command.args(["--mount", "--net", "--target", &self.namespace_process.pid().to_string()]);
        command
            .args(["bash", "-c", &format!("{SCRIPT_PREAMBLE}{script}")])
            .arg(self.scratch.path());
        command
    }

    /// Repeats a script until it succeeds and prints `expected_text`.
    pub(crate) fn wait_for_output(&self, script: &str, expected_text: &str) {
        poll_until(WAIT_TIMEOUT, &format!("`{expected_text}` from `{script}` on {}", self.name), || {
            let output = self.shell_command(script).output().unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            ok_if(output.status.success() && text.contains(expected_text), text)
        });
    }

    /// Runs a script once, and returns what it prints.
    pub(crate) fn run(&self, script: &str) -> String {
        let output = self.shell_command(script).output().unwrap();
        assert!(output.status.success(), "{script} on {}: {output:?}", self.name);
        String::from_utf8(output.stdout).unwrap()
    }

    pub(crate) fn start(&self, name: &str, program: &str) -> ChildProcess {
        let log = self.scratch.path().join(format!("{}-{name}.log", self.name));
        ChildProcess::spawn(name, &mut self.shell_command(&format!("exec {program}")), &log)
    }

    pub(crate) fn start_as(&self, user: &str, program: &str) -> ChildProcess {
        self.start(
            user,
            &format!("setpriv --reuid {user} --regid {user} --clear-groups --pdeathsig KILL {program}"),
        )
    }

    pub(crate) fn start_agent(&self) -> ChildProcess {
        self.start_node("packetboat agent")
    }

    /// Starts this site's node with `command`, and waits until it responds.
    pub(crate) fn start_node(&self, command: &str) -> ChildProcess {
        let node = self.start_as("packetboat", &format!("{command} {}", self.name));
        self.wait_for_output("packetboat status", "of mesh acme");
        node
    }
}

/// Allows only the connections listed in the section's table.
pub(crate) fn open_the_firewalls(
    section: &ManualPage,
    network: &VirtualNetwork,
    names: &[&str],
    hosts: &[VirtualHost],
) {
    let host = |name| &hosts[names.iter().position(|host_name| *host_name == name).unwrap()];

    for row in section.text.lines().filter(|line| line.starts_with("| ")).skip(1) {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let sources = cells[1];
        let destinations = cells[2];
        let port = cells[3].parse().unwrap();

        for source in sources.split(", ") {
            for destination in destinations.split(", ") {
                network.allow(host(source), host(destination), port);
            }
        }
    }
}

pub(crate) fn start_prometheus(site: &ScriptedSite<'_>, config: &str, interval: &str) -> ChildProcess {
    let config = config.replace("/usr/share/packetboat", &format!("{REPOSITORY_ROOT}/deploy"));
    let global = format!("global: {{ scrape_interval: {interval}, evaluation_interval: {interval} }}");
    site.scratch.write("prometheus.yml", &format!("{global}\n{config}"));
    site.start("prometheus", "prometheus --config.file=prometheus.yml --storage.tsdb.path=data")
}
