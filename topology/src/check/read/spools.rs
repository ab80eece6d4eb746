//! Parses spool settings, and the per-link settings that use spool space: `max_size` and `hold`.

use std::path::Path;

use super::quantities;
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, keys};
use super::value::{ConfigCheckResult, ConfigValue};
use crate::model::{DEFAULT_SPOOL_BYTES, HoldRetention, OverflowPolicy, SpoolSettings};
use crate::yaml::YamlNode;

keys! { SpoolSettings:
    ConfigKeySpec::new("dir", ConfigValueType::Text, "The spool directory. Default: /var/lib/packetboat/NAME."),
    MAX_SIZE,
    WHEN_FULL => when_full = read_overflow_policy,
    ConfigKeySpec::new(
        "commit_interval",
        ConfigValueType::Text,
        "The maximum time that metrics wait for a group commit, such as 20ms.",
    ) => commit_interval = |value| value.parse(quantities::parse_commit_interval),
}

pub(crate) const HOLD: ConfigKeySpec = ConfigKeySpec::new(
    "hold",
    ConfigValueType::AnyOf(&[ConfigValueType::Map(HOLD_KEYS), ConfigValueType::Switch]),
    "Retain delivered metrics for replay, or `off`. Default: 6h to Graphite and with end-to-end acknowledgements.",
);

const HOLD_KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::required(
        "for",
        ConfigValueType::Text,
        "How long to keep metrics that the next hop has confirmed, such as 24h.",
    ),
    MAX_SIZE,
];

pub(crate) const MAX_SIZE: ConfigKeySpec =
    ConfigKeySpec::new("max_size", ConfigValueType::Text, "The size limit on disk, such as 20GiB.");

pub(crate) const WHEN_FULL: ConfigKeySpec = ConfigKeySpec::new(
    "when_full",
    ConfigValueType::Choice(&OVERFLOW_POLICIES),
    "At the limit, apply backpressure (`refuse`) or drop the oldest metrics (`drop_oldest`).",
);
const OVERFLOW_POLICIES: [(&str, OverflowPolicy); 2] =
    [("refuse", OverflowPolicy::Refuse), ("drop_oldest", OverflowPolicy::DropOldest)];

/// The parent of the default spool directories, which are named after their agents.
const DEFAULT_SPOOL_ROOT: &str = "/var/lib/packetboat";

/// The settings of a spool, and the value that names its directory.
pub(crate) struct SpoolSettingsDraft<'c> {
    pub(crate) settings: SpoolSettings,
    pub(crate) dir_value: ConfigValue<'c>,
}

impl<'c> SpoolSettingsDraft<'c> {
    /// Parses the `spool` of the node `name`. An invalid value fails the result only if it is the directory or the
    /// size, which other checks depend on.
    pub(crate) fn read(node: &ConfigSection<'c>, name: &str) -> ConfigCheckResult<SpoolSettingsDraft<'c>> {
        let section = node.subsection("spool", KEYS)?;
        let dir = section.read("dir", ConfigValue::read_absolute_path);
        let max_size = section.read("max_size", |value| value.parse(quantities::parse_size_in_spool_range));

        let mut settings = SpoolSettings::default();
        _ = read_independent_keys(&mut settings, &section);
        settings.dir = dir?.unwrap_or_else(|| Path::new(DEFAULT_SPOOL_ROOT).join(name));
        settings.max_size_bytes = max_size?;

        let dir_value = section.get("dir").unwrap_or(&section.value).clone();
        Ok(SpoolSettingsDraft { settings, dir_value })
    }
}

pub(crate) fn read_overflow_policy(value: &ConfigValue<'_>) -> ConfigCheckResult<OverflowPolicy> {
    value.read_choice(&OVERFLOW_POLICIES)
}

/// Parses the `max_size` of a link or of its `hold`. The batches are stored in the `spool`, so this cannot exceed the
/// spool limit.
fn read_max_size_within_spool(
    section: &ConfigSection<'_>,
    spool: Option<&SpoolSettings>,
) -> ConfigCheckResult<Option<u64>> {
    let Some(bytes) = section.read("max_size", |value| value.parse(quantities::parse_size_in_spool_range))?
    else {
        return Ok(None);
    };

    if let Some(spool) = spool
        && bytes > spool.max_size_bytes.unwrap_or(DEFAULT_SPOOL_BYTES)
    {
        let message = "exceeds the spool limit and can never be reached";
        return Err(section.report_key_error(
            "max_size",
            message,
            "lower it, or raise the spool's `max_size`",
        ));
    }
    Ok(Some(bytes))
}

/// Parses a link's size limit and overflow policy. A full link always drops its oldest batches, because it must not
/// block other links.
pub(crate) fn read_link_limit(
    section: &ConfigSection<'_>,
    spool: Option<&SpoolSettings>,
) -> ConfigCheckResult<(Option<u64>, OverflowPolicy)> {
    let max_size = read_max_size_within_spool(section, spool);
    let when_full = section.read("when_full", read_overflow_policy)?;

    match (max_size?, when_full) {
        (None, None) => {
            let spool_policy = spool.map(|spool| spool.when_full).unwrap_or_default();
            Ok((None, spool_policy))
        }
        (None, Some(_)) => {
            let fix = "add `max_size` to the link, or move `when_full` to `spool`";
            Err(section.report_key_error("when_full", "has no effect without a `max_size`", fix))
        }
        (Some(_), Some(OverflowPolicy::Refuse)) => {
            let fix = "use `drop_oldest`, or set `when_full: refuse` under `spool`";
            Err(section.report_key_error("when_full", "would let one full link block the others", fix))
        }
        (Some(bytes), _) => Ok((Some(bytes), OverflowPolicy::DropOldest)),
    }
}

/// Parses how long a link retains batches that the next hop has confirmed.
pub(crate) fn read_hold(
    value: &ConfigValue<'_>,
    spool: Option<&SpoolSettings>,
) -> ConfigCheckResult<Option<HoldRetention>> {
    match value.node() {
        YamlNode::Bool(true) => return Ok(Some(HoldRetention::DEFAULT)),
        YamlNode::Bool(false) => return Ok(None),
        _ => {}
    }

    let section = ConfigSection::parse(value, HOLD_KEYS)?;
    let fix = "specify how long to keep confirmed metrics, such as 24h";
    let time = section.read_required("for", fix, quantities::read_retention_time);
    let max_size = read_max_size_within_spool(&section, spool);
    Ok(Some(HoldRetention { time: time?, max_size_bytes: max_size? }))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use crate::model::{HoldRetention, OverflowPolicy, SpoolSettings};
    use crate::tests::{assert_agent_errors, parse_agent};

    #[test]
    fn the_settings_of_a_spool_are_read() {
        let spool = parse_agent(
            "spool: { dir: /srv/s, max_size: 2GiB, when_full: drop_oldest, commit_interval: 5ms }",
        )
        .spool;

        let expected = SpoolSettings {
            dir: Path::new("/srv/s").to_owned(),
            max_size_bytes: Some(2 << 30),
            when_full: OverflowPolicy::DropOldest,
            commit_interval: Some(Duration::from_millis(5)),
        };
        assert_eq!(spool, expected);
    }

    #[test]
    fn sizes_and_durations_have_units() {
        assert_agent_errors(
            "spool: { max_size: 20, commit_interval: 20 }",
            "line 4: agents.a.spool.max_size: `20` is a size without a unit; use an integer followed by KiB, MiB, GiB \
             or TiB (kB, MB, GB, TB), such as 4GiB\n\
             line 4: agents.a.spool.commit_interval: `20` is a duration without a unit; use a number and a unit, such \
             as 20ms",
        );
    }

    #[test]
    fn a_link_may_hold_what_was_confirmed() {
        let hold = |extra_keys| {
            parse_agent(&format!("forward: {{ to: eu{extra_keys} }}"))
                .forward
                .remove(0)
                .hold
        };
        let day = Duration::from_secs(24 * 3600);

        assert_eq!(hold(""), None);
        assert_eq!([hold(", hold: off"), hold(", hold: on")], [None, Some(HoldRetention::DEFAULT)]);
        assert_eq!(hold(", hold: { for: 24h }"), Some(HoldRetention { time: day, max_size_bytes: None }));
        assert_eq!(
            hold(", hold: { for: 24h, max_size: 1GiB }"),
            Some(HoldRetention { time: day, max_size_bytes: Some(1 << 30) })
        );
    }

    #[test]
    fn a_hold_has_a_time_and_fits_into_the_spool() {
        let check = |hold, message| {
            assert_agent_errors(
                &format!("forward: {{ to: eu, hold: {hold} }}"),
                &format!("line 4: agents.a.forward.hold{message}"),
            );
        };

        check(
            "{ max_size: 1GiB }",
            ".for: is missing; specify how long to keep confirmed metrics, such as 24h",
        );
        check("{ for: 0s }", ".for: `0s` is out of range; use 1m to 3650d");
        check("24h", ": is the string `24h`, but must be a map; use a map with keys like `for`, `max_size`");
        check("{ for: 1h, size: 1GiB }", ".size: unknown key `size`; valid keys are `for`, `max_size`");
        check(
            "{ for: 1h, max_size: 5GiB }",
            ".max_size: exceeds the spool limit and can never be reached; lower it, or raise the spool's `max_size`",
        );
    }
}
