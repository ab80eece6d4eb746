//! Parses spool settings, and the per-link settings that use spool space: `max_size` and `hold`.

use std::path::Path;

use super::measures;
use super::section::{Key, Section, Shape, keys};
use super::value::{Checked, Value};
use crate::model::{Hold, SPOOL_BYTES_DEFAULT, SpoolSettings, WhenFull};
use crate::yaml::Node;

keys! { SpoolSettings:
    Key::new("dir", Shape::Text, "The spool directory. Default: /var/lib/packetboat/NAME."),
    MAX_SIZE,
    WHEN_FULL => when_full = when_full,
    Key::new(
        "commit_interval",
        Shape::Text,
        "The maximum time that metrics wait for a group commit, such as 20ms.",
    ) => commit_interval = |value| value.parse(measures::interval),
}

pub(crate) const HOLD: Key = Key::new(
    "hold",
    Shape::AnyOf(&[Shape::Map(HOLD_KEYS), Shape::Switch]),
    "Retain delivered metrics for replay, or `off`. Default: 6h with `acks: end-to-end`, otherwise off.",
);

const HOLD_KEYS: &[Key] = &[
    Key::required(
        "for",
        Shape::Text,
        "How long to keep metrics that the next hop has confirmed, such as 24h.",
    ),
    MAX_SIZE,
];

pub(crate) const MAX_SIZE: Key = Key::new("max_size", Shape::Text, "The size limit on disk, such as 20GiB.");

pub(crate) const WHEN_FULL: Key = Key::new(
    "when_full",
    Shape::Choice(&POLICIES),
    "At the limit, apply backpressure (`refuse`) or drop the oldest metrics (`drop_oldest`).",
);
const POLICIES: [(&str, WhenFull); 2] = [("refuse", WhenFull::Refuse), ("drop_oldest", WhenFull::DropOldest)];

/// The parent of the default spool directories, which are named after their agents.
const HOME: &str = "/var/lib/packetboat";

/// The settings of a spool, and the value that names its directory.
pub(crate) struct Spool<'c> {
    pub(crate) settings: SpoolSettings,
    pub(crate) dir_at: Value<'c>,
}

impl<'c> Spool<'c> {
    /// Parses the `spool` of the node `name`. An invalid value fails the result only if it is the directory or the
    /// size, which other checks depend on.
    pub(crate) fn read(node: &Section<'c>, name: &str) -> Checked<Spool<'c>> {
        let section = node.inner("spool", KEYS)?;
        let dir = section.read("dir", Value::file);
        let max_size = section.read("max_size", |value| value.parse(measures::size));

        let mut settings = SpoolSettings::default();
        _ = read_independent_keys(&mut settings, &section);
        settings.dir = dir?.unwrap_or_else(|| Path::new(HOME).join(name));
        settings.max_size_bytes = max_size?;

        let dir_value = section.get("dir").unwrap_or(&section.at).clone();
        Ok(Spool { settings, dir_at: dir_value })
    }
}

pub(crate) fn when_full(value: &Value<'_>) -> Checked<WhenFull> {
    value.choice(&POLICIES)
}

/// Parses the `max_size` of a link or of its `hold`. The batches are stored in the `spool`, so this cannot exceed the
/// spool limit.
fn share(section: &Section<'_>, spool: Option<&SpoolSettings>) -> Checked<Option<u64>> {
    let Some(bytes) = section.read("max_size", |value| value.parse(measures::size))? else { return Ok(None) };

    if let Some(spool) = spool
        && bytes > spool.max_size_bytes.unwrap_or(SPOOL_BYTES_DEFAULT)
    {
        let message = "exceeds the spool limit and can never be reached";
        return Err(section.fault("max_size", message, "lower it, or raise the spool's `max_size`"));
    }
    Ok(Some(bytes))
}

/// Parses a link's size limit and overflow policy. A full link always drops its oldest batches, because it must not
/// block other links.
pub(crate) fn link_limit(
    section: &Section<'_>,
    spool: Option<&SpoolSettings>,
) -> Checked<(Option<u64>, WhenFull)> {
    let max_size = share(section, spool);
    let when_full = section.read("when_full", when_full)?;

    match (max_size?, when_full) {
        (None, None) => {
            let spool_policy = spool.map(|spool| spool.when_full).unwrap_or_default();
            Ok((None, spool_policy))
        }
        (None, Some(_)) => {
            let fix = "add `max_size` to the link, or move `when_full` to `spool`";
            Err(section.fault("when_full", "has no effect without a `max_size`", fix))
        }
        (Some(_), Some(WhenFull::Refuse)) => {
            let fix = "use `drop_oldest`, or set `when_full: refuse` under `spool`";
            Err(section.fault("when_full", "would let one full link block the others", fix))
        }
        (Some(bytes), _) => Ok((Some(bytes), WhenFull::DropOldest)),
    }
}

/// Parses how long a link retains batches that the next hop has confirmed.
pub(crate) fn hold(value: &Value<'_>, spool: Option<&SpoolSettings>) -> Checked<Option<Hold>> {
    match value.node() {
        Node::Flag(true) => return Ok(Some(Hold::DEFAULT)),
        Node::Flag(false) => return Ok(None),
        _ => {}
    }

    let section = Section::open(value, HOLD_KEYS)?;
    let fix = "specify how long to keep confirmed metrics, such as 24h";
    let time = section.need("for", fix, |value| value.parse(measures::age));
    let max_size = share(&section, spool);
    Ok(Some(Hold { time: time?, max_size_bytes: max_size? }))
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use crate::model::{Hold, SpoolSettings, WhenFull};
    use crate::tests::{agent, check_agent};

    #[test]
    fn the_settings_of_a_spool_are_read() {
        let spool =
            agent("spool: { dir: /srv/s, max_size: 2GiB, when_full: drop_oldest, commit_interval: 5ms }")
                .spool;

        let expected = SpoolSettings {
            dir: Path::new("/srv/s").to_owned(),
            max_size_bytes: Some(2 << 30),
            when_full: WhenFull::DropOldest,
            commit_interval: Some(Duration::from_millis(5)),
        };
        assert_eq!(spool, expected);
    }

    #[test]
    fn sizes_and_durations_have_units() {
        check_agent(
            "spool: { max_size: 20, commit_interval: 20 }",
            "line 4: agents.a.spool.max_size: `20` is a size without a unit; use an integer followed by KiB, MiB, GiB \
             or TiB (kB, MB, GB, TB), such as 4GiB\n\
             line 4: agents.a.spool.commit_interval: `20` is a duration without a unit; use a number and a unit, such \
             as 20ms",
        );
    }

    #[test]
    fn a_link_may_hold_what_was_confirmed() {
        let hold = |extra_keys| agent(&format!("forward: {{ to: eu{extra_keys} }}")).forward.remove(0).hold;
        let day = Duration::from_secs(24 * 3600);

        assert_eq!(hold(""), None);
        assert_eq!([hold(", hold: off"), hold(", hold: on")], [None, Some(Hold::DEFAULT)]);
        assert_eq!(hold(", hold: { for: 24h }"), Some(Hold { time: day, max_size_bytes: None }));
        assert_eq!(
            hold(", hold: { for: 24h, max_size: 1GiB }"),
            Some(Hold { time: day, max_size_bytes: Some(1 << 30) })
        );
    }

    #[test]
    fn a_hold_has_a_time_and_fits_into_the_spool() {
        let check = |hold, message| {
            check_agent(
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
