//! A real Alertmanager with the bundled configuration, and a webhook that records its notifications.

use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::manual::REPOSITORY_ROOT;
use crate::mocks::http_request::read_request_body;
use crate::process::ChildProcess;
use crate::scratch::ScratchDir;
use crate::wait::{ok_if, poll_until};

const START_TIMEOUT: Duration = Duration::from_secs(60);
const OK_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// The text of the bundled configuration.
pub fn bundled_alertmanager_config() -> String {
    std::fs::read_to_string(format!("{REPOSITORY_ROOT}/deploy/alertmanager/alertmanager.yaml"))
        .expect("the configuration is readable")
}

/// An Alertmanager without clustering, whose receivers all send to one webhook.
#[derive(Debug)]
pub struct AlertmanagerServer {
    _process: ChildProcess,
    webhook: TcpListener,
    notifications: Vec<Value>,
    _scratch: ScratchDir,
}

impl AlertmanagerServer {
    /// Runs `command`, which names the program, and waits until it listens on `address`.
    pub fn start(mut command: Command, config: &str, address: SocketAddr, webhook: TcpListener) -> Self {
        let scratch = ScratchDir::new("alertmanager");
        webhook.set_nonblocking(true).expect("the socket is open");

        let webhook_address = webhook.local_addr().expect("it listens");
        let receiver = format!("- webhook_configs: [{{ url: 'http://{webhook_address}' }}]\n    name:");
        let config_file = scratch.write("alertmanager.yaml", &config.replace("- name:", &receiver));

        command.arg(format!("--config.file={}", config_file.display()));
        command.arg(format!("--storage.path={}", scratch.path().display()));
        command.arg(format!("--web.listen-address={address}"));
        command.arg("--cluster.listen-address=");
        let process =
            ChildProcess::spawn("alertmanager", &mut command, &scratch.path().join("alertmanager.log"));
        poll_until(START_TIMEOUT, "Alertmanager", || {
            ok_if(process.log().contains("Listening on"), process.log())
        });

        Self {
            _process: process,
            webhook,
            notifications: Vec::new(),
            _scratch: scratch,
        }
    }

    /// Serves the waiting webhook requests, and returns all firing notifications about `mesh` so far, sorted. Each is
    /// formatted as `RECEIVER ALERT AT_FAULT` without the Packetboat prefixes.
    pub fn receive_notifications(&mut self, mesh: &str) -> Vec<String> {
        while let Ok(notification) = self.accept_notification() {
            self.notifications.push(notification);
        }

        let mut summaries = Vec::new();
        for notification in &self.notifications {
            let labels = &notification["commonLabels"];
            if notification["status"] == "firing" && labels["mesh"] == mesh {
                let fields = [&notification["receiver"], &labels["alertname"], &labels["at_fault"]];
                let summary = fields.map(|field| field.as_str().unwrap_or("-")).join(" ");
                summaries.push(summary.replace("packetboat-", "").replace("Packetboat", ""));
            }
        }
        summaries.sort();
        summaries
    }

    /// Whether an alert in the received notifications has `text` in its description.
    pub fn has_description_with(&self, text: &str) -> bool {
        self.notifications
            .iter()
            .any(|notification| notification["alerts"].to_string().contains(text))
    }

    fn accept_notification(&self) -> io::Result<Value> {
        let (mut stream, _) = self.webhook.accept()?;
        let body = read_request_body(&stream)?;
        stream.write_all(OK_RESPONSE)?;
        Ok(serde_json::from_slice(&body)?)
    }
}
