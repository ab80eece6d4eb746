//! A host runs the manual's commands in its own directory. The test stands in for systemd and the package manager,
//! and for `bundle install`, which writes only to the real `/etc/packetboat`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tests::packetboat::{PacketboatProcess, binary_path, lossy_text};
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::wait::poll_until;

use super::WAIT_TIMEOUT;

/// This path resolves to each node's own `/etc/packetboat`, so that all hosts can have the same topology.
pub(super) const CONFIG_DIR: &str = "/proc/self/cwd/etc";
const SHELL_SHIMS: &str = r#"
sudo() { shift 2; "$@"; }
packetboat() { "$binary" "$@"; }
"#;

/// Runs `script` in `dir`, with `$node` set. Returns its output.
pub(super) fn run_shell_script(
    dir: &Path,
    binary: &Path,
    node: &str,
    script: &str,
) -> Result<String, String> {
    let replacements = [
        ("/etc/packetboat", "etc"),
        ("/var/lib/packetboat", "lib"),
        ("cp /usr/bin/packetboat", "ln -s $binary"),
    ];
    let mut script = script.to_owned();
    for (original, replacement) in replacements {
        script = script.replace(original, replacement);
    }

    let mut bash = Command::new("bash");
    bash.args(["-euc", &format!("{SHELL_SHIMS}{script}")])
        .current_dir(dir);
    bash.env("STATE_DIRECTORY", dir.join("lib").join(node));
    let output = bash.env("node", node).env("binary", binary).output().unwrap();

    let stdout = lossy_text(&output.stdout);
    let stderr = lossy_text(&output.stderr);
    if output.status.success() {
        Ok(stdout)
    } else {
        Err(format!("{node}: {script}\n{stdout}{stderr}"))
    }
}

pub(super) fn is_consumer(name: &str) -> bool {
    name.starts_with("consumer")
}

pub(super) struct EmulatedHost {
    pub(super) node: Option<PacketboatProcess>,
    pub(super) name: &'static str,
    pub(super) broker: &'static str,
    /// The next `apt install` installs this binary.
    pub(super) package_binary: PathBuf,
    pub(super) has_producers: bool,
    pub(super) graphite: TestPort,
    pub(super) https: TestPort,
    http: TestPort,
    binary: PathBuf,
    pub(super) scratch: ScratchDir,
}

impl EmulatedHost {
    pub(super) fn new(name: &'static str, broker: &'static str) -> Self {
        let scratch = ScratchDir::new(&format!("maintenance-{name}"));
        fs::create_dir(scratch.path().join("etc")).unwrap();

        let [graphite, https, http] = std::array::from_fn(|_| TestPort::reserve());
        let has_producers = !is_consumer(name);
        Self {
            node: None,
            name,
            broker,
            package_binary: binary_path(),
            has_producers,
            graphite,
            https,
            http,
            binary: binary_path(),
            scratch,
        }
    }

    fn state_dir(&self) -> String {
        format!("{}/lib/{}", self.scratch.path().display(), self.name)
    }

    /// Returns the node's entry in the topology.
    pub(super) fn topology_entry(&self, database: &str) -> String {
        let Self { name, broker, .. } = self;
        // Nodes on one machine get separate credentials only if their paths differ.
        let etc = format!("{}/etc", self.scratch.path().display());
        let login = format!("login: {name}, passcode_file: {etc}/mq.passcode");
        let mut listen = vec![format!("http: '{}'", self.http.address())];
        let mut settings = Vec::new();

        if *name != "dmz" {
            listen.push(format!("https: '{}'", self.https.address()));
            settings.push(format!(
                "host: localhost, tls: {{ <<: *trust, cert: {etc}/node.pem, key: {etc}/node.key }}"
            ));
        }
        if is_consumer(name) {
            settings.push(format!("from: {broker}, {login}, graphite: '{database}'"));
        } else {
            listen.push(format!("graphite: '{}'", self.graphite.address()));
            settings.push(format!("spool: {{ dir: {} }}", self.state_dir()));
            settings.push(format!("forward: {{ to: {broker}, encoding: zstd, {login} }}"));
        }

        format!("  {name}: {{ {}, listen: {{ {} }} }}\n", settings.join(", "), listen.join(", "))
    }

    pub(super) fn run_script(&self, script: &str) -> Result<String, String> {
        run_shell_script(self.scratch.path(), &self.binary, self.name, script)
    }

    /// Runs a command that fits on one line.
    pub(super) fn run_command(&mut self, line: &str) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["systemctl", "start" | "enable", .., "$unit"] => self.start_node(),
            ["systemctl", "stop" | "disable", .., "$unit"] => {
                if let Some(mut node) = self.node.take() {
                    assert!(node.terminate(WAIT_TIMEOUT).success());
                }
            }
            ["packetboat", "bundle", "install", "$node.tar"] => self.install_bundle(),
            ["apt", "install", ..] => self.binary.clone_from(&self.package_binary),
            ["systemctl" | "apt", ..] => panic!("the test cannot emulate `{line}`"),
            // The check times out if the broker is slow to respond.
            [.., "check", _, "--node", _] => {
                poll_until(WAIT_TIMEOUT, line, || self.run_script(line));
            }
            _ => {
                self.run_script(line).unwrap();
            }
        }
    }

    fn start_node(&mut self) {
        fs::create_dir_all(self.state_dir()).unwrap();

        let dir = self.scratch.path();
        let role = if is_consumer(self.name) { "consumer" } else { "agent" };
        let mut node = PacketboatProcess::spawn_binary(
            &self.binary,
            &[role, self.name],
            &dir.join("etc/topology.yaml"),
            self.http.address(),
            &self.scratch,
            &["env", "-C", dir.to_str().unwrap(), &format!("STATE_DIRECTORY={}", self.state_dir())],
        );

        if is_consumer(self.name) {
            node.wait_until_healthy();
        } else {
            node.wait_until_ready();
        }
        self.node = Some(node);
    }

    fn install_bundle(&mut self) {
        let topology_file = self.scratch.path().join("etc/topology.yaml");
        let old_topology = fs::read(&topology_file).unwrap_or_default();
        self.run_script("tar -xmf $node.tar -C etc").unwrap();

        let Some(node) = &mut self.node else {
            self.start_node();
            return;
        };
        if fs::read(&topology_file).unwrap() != old_topology {
            node.reload(WAIT_TIMEOUT);
        }
    }
}
