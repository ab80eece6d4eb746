//! An agent's entry in a topology file.

use std::fmt::Display;
use std::path::Path;

/// The name, listeners and spool of an agent.
#[derive(Debug)]
#[must_use]
pub struct AgentEntry {
    name: String,
    listeners: Vec<String>,
    spool_settings: Vec<String>,
}

impl AgentEntry {
    /// Creates an entry without listeners or spool settings.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            listeners: Vec::new(),
            spool_settings: Vec::new(),
        }
    }

    /// Changes the name, and keeps the listeners and the spool.
    pub fn renamed(mut self, name: &str) -> Self {
        name.clone_into(&mut self.name);
        self
    }

    /// Adds a listener.
    pub fn listen(self, protocol: &str, address: impl Display) -> Self {
        self.listen_setting(&format!("{protocol}: \"{address}\""))
    }

    /// Adds any other key under `listen`, such as `udp: false`.
    pub fn listen_setting(mut self, setting: &str) -> Self {
        self.listeners.push(setting.to_owned());
        self
    }

    /// Replaces all spool settings, for example with `dir: /somewhere, max_size: 16MiB`.
    pub fn spool(mut self, settings: &str) -> Self {
        self.spool_settings = vec![settings.to_owned()];
        self
    }

    /// Replaces all spool settings with this directory.
    pub fn spool_dir(self, dir: &Path) -> Self {
        self.spool(&format!("dir: {}", dir.display()))
    }

    /// Adds spool settings, such as `max_size: 16MiB`.
    pub fn spool_limits(mut self, limits: &str) -> Self {
        self.spool_settings.push(limits.to_owned());
        self
    }

    /// Returns the text under `agents`, followed by `settings`.
    pub(super) fn to_yaml(&self, settings: &[&str]) -> String {
        let mut yaml = format!("  {}:\n    listen: {{ {} }}\n", self.name, self.listeners.join(", "));
        if !self.spool_settings.is_empty() {
            yaml += &format!("    spool: {{ {} }}\n", self.spool_settings.join(", "));
        }

        for setting in settings {
            yaml += &format!("    {setting}\n");
        }
        yaml
    }
}
