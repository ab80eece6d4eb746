//! Parses carbon's INI files and resolves the settings that each instance inherits.

use std::path::Path;

use crate::Place;

#[derive(Debug, Clone)]
pub(super) struct Section {
    pub(super) name: String,
    pub(super) at: Place,
    /// Each key in upper case, with its value and location.
    pub(super) keys: Vec<(String, String, Place)>,
}

impl Section {
    pub(super) fn get(&self, key: &str) -> Option<(&str, &Place)> {
        self.keys.iter().rfind(|(other, ..)| other == key).map(|(_, value, at)| (&**value, at))
    }

    pub(super) fn or<'s>(&'s self, key: &str, default: &'s str) -> (&'s str, &'s Place) {
        self.get(key).unwrap_or((default, &self.at))
    }

    pub(super) fn flag(&self, key: &str) -> Option<bool> {
        self.get(key).map(|(value, _)| ["true", "yes", "on", "1"].contains(&&*value.to_lowercase()))
    }

    /// Returns the port of the receiver of this `kind`, such as `LINE`. Port 0 disables the receiver.
    pub(super) fn port(&self, kind: &str) -> (&str, &Place) {
        self.or(&format!("{kind}_RECEIVER_PORT"), if kind == "PICKLE" { "2004" } else { "2003" })
    }

    pub(super) fn destinations(&self) -> (Vec<&str>, &Place) {
        let (text, at) = self.or("DESTINATIONS", "");
        (text.split(',').map(str::trim).filter(|it| !it.is_empty()).collect(), at)
    }
}

/// Reads a file as Python's `configparser` does.
pub(super) fn sections(file: &Path, text: &str) -> Result<Vec<Section>, String> {
    let (mut all, mut key_indent) = (Vec::<Section>::new(), usize::MAX);
    for (whole, number) in text.lines().zip(1..) {
        let (line, at) = (whole.trim(), Place::new(file, number));
        let indent = whole.len() - whole.trim_start().len();
        if line.is_empty() || line.starts_with(['#', ';']) {
            continue;
        }
        if let Some((_, value, _)) =
            all.last_mut().and_then(|last| last.keys.last_mut()).filter(|_| indent > key_indent)
        {
            *value += &format!("\n{line}");
        } else if let Some((name, _)) = line.strip_prefix('[').and_then(|rest| rest.rsplit_once(']')) {
            all.push(Section { name: name.to_owned(), at, keys: Vec::new() });
        } else if let Some(((key, value), section)) = line.split_once(['=', ':']).zip(all.last_mut()) {
            // Python 2 allows inline comments after a value.
            let value = value.split(" ;").next().unwrap_or_default().trim().replace("%%", "%");
            section.keys.push((key.trim().to_uppercase(), value, at));
            key_indent = indent;
        } else {
            return Err(format!("{at}: expected a [section] header, or KEY = VALUE inside a section"));
        }
    }
    let defaults: Vec<_> =
        all.extract_if(.., |section| section.name == "DEFAULT").flat_map(|it| it.keys).collect();
    all.iter_mut().for_each(|section| drop(section.keys.splice(..0, defaults.clone())));
    Ok(all)
}

/// Returns the settings of each instance of `program`, such as `relay`. `[relay:b]` overrides `[relay]`. The default
/// instance `a` comes first. If it has no section, it uses `[relay]`, unless another instance uses one of those ports.
pub(super) fn instances(settings: &[Section], program: &str) -> Vec<Section> {
    let common = settings.iter().find(|section| section.name == program);
    let (start, default) = (format!("{program}:"), format!("{program}:a"));
    let mut all = Vec::from_iter(settings.iter().filter(|it| it.name.starts_with(&start)).cloned());
    all.sort_by_key(|section| section.name != default);
    let Some(common) = common else { return all };
    all.iter_mut().for_each(|section| drop(section.keys.splice(..0, common.keys.clone())));
    let replaces = |other: &Section| {
        let shares = |kind: &str| other.port(kind).0 == common.port(kind).0 && common.port(kind).0 != "0";
        let adds = |key: &str| other.get(key).is_some() && common.get(key).is_none();
        other.name == default
            || shares("LINE")
            || shares("PICKLE")
            || adds("DESTINATIONS")
            || adds("LINE_RECEIVER_PORT")
    };
    if !all.iter().any(replaces) {
        all.insert(0, common.clone());
    }
    all
}
