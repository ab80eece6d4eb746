//! The commands suggested after `topology init`: start the nodes, send a metric, and check the status.

use std::fmt;
use std::path::Path;

use ::topology::Mesh;
use ::topology::flows::OutboundServerSettings;
use ::topology::model::ListenProtocol;
use topology::humanize::ShellWord;

use crate::cli::DEFAULT_TOPOLOGY_FILE;

pub(super) struct InitNextSteps<'a> {
    /// The new topology, which has one agent.
    pub(super) mesh: &'a Mesh,
    /// The topology that it replaces.
    pub(super) old_mesh: Option<&'a Mesh>,
    pub(super) file: &'a Path,
    /// Whether systemd runs the nodes of this file.
    pub(super) uses_systemd: bool,
}

impl fmt::Display for InitNextSteps<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(file) = self.missing_passcode_file() {
            let access = if self.uses_systemd {
                "-m 0640 -g packetboat"
            } else {
                "-m 0600"
            };
            writeln!(f, "\nSave the passcode first. Type it, then press Enter and Ctrl-D:\n")?;
            writeln!(f, "  install {access} /dev/stdin {}", ShellWord::from_path(file))?;
        }

        let start_command = if self.uses_systemd {
            self.systemd_restart_command()
        } else {
            self.manual_start_command()
        };
        writeln!(f, "\nStart Packetboat, send a test metric, and check the status:\n")?;
        writeln!(f, "  {start_command}")?;
        writeln!(f, "  packetboat emit{} hello 1", self.format_address_flag("--to", ListenProtocol::Stomp))?;
        writeln!(f, "  packetboat status{}", self.format_address_flag("--url", ListenProtocol::Status))
    }
}

impl InitNextSteps<'_> {
    /// Returns `flag` with the agent's address for `protocol`, or nothing if the agent uses the default port.
    fn format_address_flag(&self, flag: &str, protocol: ListenProtocol) -> String {
        let Some(address) = self.mesh.agents[0].listen.plain_address(protocol) else {
            return String::new();
        };

        let port = address.port();
        if protocol.spec().default_port == Some(port) {
            return String::new();
        }
        format!(" {flag} 127.0.0.1:{port}")
    }

    fn missing_passcode_file(&self) -> Option<&Path> {
        let file = match self.mesh.agents[0].outbound_connections().first()?.server {
            OutboundServerSettings::Stomp(broker) => broker.passcode_file.as_deref(),
            OutboundServerSettings::Database(database) => database.passcode_file(),
            OutboundServerSettings::PollTarget(_) => None,
        };
        file.filter(|file| !file.exists())
    }

    /// Restarts the units, because a running unit still has its old listeners. Units removed from the topology are
    /// stopped first, because they may hold the same ports.
    fn systemd_restart_command(&self) -> String {
        let new_units = hostless_systemd_units(self.mesh);
        let old_units = self.old_mesh.map(hostless_systemd_units).unwrap_or_default();
        let removed_units: Vec<&str> = old_units
            .iter()
            .filter(|unit| !new_units.contains(unit))
            .map(String::as_str)
            .collect();

        let mut commands = Vec::new();
        if !removed_units.is_empty() {
            commands.push(format!("systemctl disable --now {}", removed_units.join(" ")));
        }
        for verb in ["enable", "restart"] {
            commands.push(format!("systemctl {verb} {}", new_units.join(" ")));
        }
        commands.join(" && ")
    }

    fn manual_start_command(&self) -> String {
        let agent = &self.mesh.agents[0];
        let topology_flag = if self.file == Path::new(DEFAULT_TOPOLOGY_FILE) {
            String::new()
        } else {
            format!(" -t {}", ShellWord::from_path(self.file))
        };

        let mut commands = format!("packetboat agent {}{topology_flag} &", agent.name);
        for consumer in &self.mesh.consumers {
            let name = &consumer.name;
            let dir = agent.spool.dir.with_file_name(name);
            commands += &format!(
                " packetboat consumer {name}{topology_flag} --dead-letters {} &",
                ShellWord::from_path(&dir)
            );
        }
        commands
    }
}

/// The warnings and the next command for the topology of a whole deployment.
pub(super) struct DeploymentNextSteps<'a> {
    pub(super) mesh: &'a Mesh,
    pub(super) file: &'a Path,
}

impl fmt::Display for DeploymentNextSteps<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.mesh.brokers.iter().any(|broker| broker.stomp.tls.is_none()) {
            writeln!(
                f,
                "Metrics and passcodes reach the broker unencrypted. For TLS, use --to stomp+tls://HOST."
            )?;
        }
        for warning in self.mesh.warnings() {
            writeln!(f, "warning: {warning}")?;
        }

        writeln!(f, "\nCreate the certificates, the passcodes and one bundle per host:\n")?;
        writeln!(f, "  packetboat bundle create -t {}", ShellWord::from_path(self.file))
    }
}

/// Describes the listeners that other hosts can use without authentication. A generated topology has no `users`, and
/// all its agents open the same ports.
pub(super) fn describe_open_listeners(mesh: &Mesh) -> String {
    let mut ports = Vec::new();
    for (protocol, purpose) in [
        (ListenProtocol::Graphite, "Graphite plaintext, TCP and UDP"),
        (ListenProtocol::Stomp, "STOMP"),
        (ListenProtocol::Status, "status"),
    ] {
        if let Some(address) = mesh.agents[0].listen.plain_address(protocol)
            && !address.ip().is_loopback()
        {
            ports.push(format!("port {} ({purpose})", address.port()));
        }
    }
    if ports.is_empty() {
        return String::new();
    }

    let agents: Vec<&str> = mesh.agents.iter().map(|agent| agent.name.as_str()).collect();
    format!(
        "Open without authentication on all interfaces of {}: {}.\nUse a firewall to restrict access to your own network.\n",
        agents.join(", "),
        ports.join(", ")
    )
}

/// Returns the units of the nodes that have no `host`.
fn hostless_systemd_units(mesh: &Mesh) -> Vec<String> {
    mesh.nodes()
        .filter(|node| node.host.is_none())
        .map(|node| node.systemd_unit())
        .collect()
}

#[cfg(test)]
mod tests {
    use ::topology::Topology;

    use super::*;

    #[test]
    fn the_default_agent_is_disabled_if_the_new_agent_has_another_name() {
        let old = Topology::parse(::topology::starter::PACKAGED_EXAMPLE).unwrap();
        let start = |name| {
            let mesh = Topology::parse(&format!("mesh: m\nagents: {{ {name}: {{}} }}")).unwrap();
            InitNextSteps {
                mesh: &mesh,
                old_mesh: Some(&old),
                file: Path::new(DEFAULT_TOPOLOGY_FILE),
                uses_systemd: true,
            }
            .systemd_restart_command()
        };

        assert_eq!(start("edge"), "systemctl enable packetboat@edge && systemctl restart packetboat@edge");
        assert!(
            start("us")
                .starts_with("systemctl disable --now packetboat@edge && systemctl enable packetboat@us &&")
        );
    }
}
