//! Parses carbon's INI files and resolves the settings that each instance inherits.

use std::path::Path;

use crate::RelayConfigLocation;

#[derive(Debug, Clone)]
pub(super) struct IniSection {
    pub(super) name: String,
    pub(super) location: RelayConfigLocation,
    /// In file order, after the inherited settings. The last setting for a key wins.
    pub(super) settings: Vec<IniSetting>,
}

#[derive(Debug, Clone)]
pub(super) struct IniSetting {
    /// The key in upper case.
    pub(super) key: String,
    value: String,
    location: RelayConfigLocation,
}

impl IniSection {
    pub(super) fn get(&self, key: &str) -> Option<(&str, &RelayConfigLocation)> {
        let setting = self.settings.iter().rfind(|setting| setting.key == key)?;
        Some((&setting.value, &setting.location))
    }

    /// Returns the value and location of `key`, or else `default` and the location of the section.
    pub(super) fn get_or<'s>(&'s self, key: &str, default: &'s str) -> (&'s str, &'s RelayConfigLocation) {
        self.get(key).unwrap_or((default, &self.location))
    }

    pub(super) fn value_or<'s>(&'s self, key: &str, default: &'s str) -> &'s str {
        self.get(key).map_or(default, |(value, _)| value)
    }

    pub(super) fn get_bool(&self, key: &str) -> Option<bool> {
        let (value, _) = self.get(key)?;
        Some(matches!(value.to_lowercase().as_str(), "true" | "yes" | "on" | "1"))
    }

    /// Whether a flag that is off by default is on.
    pub(super) fn is_enabled(&self, key: &str) -> bool {
        self.get_bool(key) == Some(true)
    }

    /// Returns the port of the receiver of this `kind`, such as `LINE`. Port 0 disables the receiver.
    pub(super) fn receiver_port(&self, kind: &str) -> (&str, &RelayConfigLocation) {
        let default_port = if kind == "PICKLE" { "2004" } else { "2003" };
        self.get_or(&format!("{kind}_RECEIVER_PORT"), default_port)
    }

    pub(super) fn destinations(&self) -> (Vec<&str>, &RelayConfigLocation) {
        let (text, location) = self.get_or("DESTINATIONS", "");
        let destinations = text
            .split(',')
            .map(str::trim)
            .filter(|entry| !entry.is_empty())
            .collect();
        (destinations, location)
    }

    /// Adds `defaults`, which the section's own settings override.
    fn inherit(&mut self, defaults: &[IniSetting]) {
        self.settings = [defaults, &self.settings].concat();
    }
}

/// Reads a file as Python's `configparser` does.
pub(super) fn parse_ini_sections(file: &Path, text: &str) -> Result<Vec<IniSection>, String> {
    let mut sections: Vec<IniSection> = Vec::new();
    let mut key_indent = usize::MAX;

    for (raw_line, number) in text.lines().zip(1..) {
        let line = raw_line.trim();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }

        // A line that is indented further than the previous key continues its value.
        let indent = raw_line.len() - raw_line.trim_start().len();
        if indent > key_indent
            && let Some(section) = sections.last_mut()
            && let Some(setting) = section.settings.last_mut()
        {
            setting.value += &format!("\n{line}");
            continue;
        }

        let location = RelayConfigLocation::new(file, number);
        if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.rsplit_once(']')) {
            sections.push(IniSection { name: name.to_owned(), location, settings: Vec::new() });
        } else if let Some((key, value)) = line.split_once(['=', ':'])
            && let Some(section) = sections.last_mut()
        {
            // Python 2 allows inline comments after a value.
            let value = value.split(" ;").next().unwrap_or_default().trim().replace("%%", "%");
            section
                .settings
                .push(IniSetting { key: key.trim().to_uppercase(), value, location });
            key_indent = indent;
        } else {
            return Err(format!("{location}: expected a [section] header, or KEY = VALUE inside a section"));
        }
    }

    let defaults: Vec<_> = sections
        .extract_if(.., |section| section.name == "DEFAULT")
        .flat_map(|section| section.settings)
        .collect();
    for section in &mut sections {
        section.inherit(&defaults);
    }
    Ok(sections)
}

/// Returns the settings of each instance of `program`, such as `relay`. `[relay:b]` overrides `[relay]`. The default
/// instance `a` comes first. If it has no section, it uses `[relay]`, unless another instance uses one of those ports.
pub(super) fn daemon_instances(settings: &[IniSection], program: &str) -> Vec<IniSection> {
    let name_prefix = format!("{program}:");
    let default_name = format!("{program}:a");
    let mut instances: Vec<_> = settings
        .iter()
        .filter(|section| section.name.starts_with(&name_prefix))
        .cloned()
        .collect();
    instances.sort_by_key(|instance| instance.name != default_name);

    let Some(base) = settings.iter().find(|section| section.name == program) else {
        return instances;
    };
    for instance in &mut instances {
        instance.inherit(&base.settings);
    }

    let is_base_replaced = instances
        .iter()
        .any(|instance| instance.name == default_name || is_base_only_a_template(base, instance));
    if !is_base_replaced {
        instances.insert(0, base.clone());
    }
    instances
}

/// Whether `base` does not run as a daemon itself, because `instance` uses its port or adds an essential setting.
fn is_base_only_a_template(base: &IniSection, instance: &IniSection) -> bool {
    let shares_port = ["LINE", "PICKLE"].iter().any(|kind| {
        let (base_port, _) = base.receiver_port(kind);
        let (instance_port, _) = instance.receiver_port(kind);
        instance_port == base_port && base_port != "0"
    });
    let is_base_incomplete = ["DESTINATIONS", "LINE_RECEIVER_PORT"]
        .iter()
        .any(|key| instance.get(key).is_some() && base.get(key).is_none());

    shares_port || is_base_incomplete
}
