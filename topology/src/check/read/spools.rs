//! Reads the spool settings of agents.

use std::path::Path;
use std::time::Duration;

use super::credentials::absolute;
use super::fault_list::Checked;
use super::measures;
use super::section::Section;
use super::shape::{Key, Shape};
use super::value::Value;
use crate::model::{SPOOL_BYTES_DEFAULT, SpoolSettings, WhenFull};

pub(crate) const KEYS: &[Key] = &[
    Key::new("dir", Shape::Text, "The directory of the spool, by default /var/lib/packetboat/NAME."),
    MAX_SIZE,
    WHEN_FULL,
    Key::new(
        "commit_interval",
        Shape::Text,
        "The longest time that metrics wait for others before they are written, such as 20ms.",
    ),
];
pub(crate) const MAX_SIZE: Key = Key::new("max_size", Shape::Text, "The size limit on disk, such as 20GiB.");
pub(crate) const WHEN_FULL: Key = Key::new(
    "when_full",
    Shape::Choice(&["refuse", "drop_oldest"]),
    "At the limit, let producers wait (`refuse`), or drop the oldest metrics (`drop_oldest`).",
);

/// The parent of the default spool directories. Each of them has the name of its agent.
const HOME: &str = "/var/lib/packetboat";
const COMMIT_INTERVAL: Duration = Duration::from_millis(20);

/// The settings of a spool, and the value that names its directory.
pub(crate) struct Spool<'c> {
    pub(crate) settings: SpoolSettings,
    pub(crate) dir_at: Value<'c>,
}

impl<'c> Spool<'c> {
    pub(crate) fn read(agent: &Section<'c>, name: &str) -> Checked<Spool<'c>> {
        let section = agent.get("spool").map(|at| Section::open(at.clone(), KEYS)).transpose()?;
        let section = section.unwrap_or_else(|| Section::empty(agent.at()));
        let dir = section.read("dir", |at| at.parse(absolute));
        let max_size = section.read("max_size", |at| at.parse(measures::size));
        let settings = SpoolSettings {
            when_full: section.value("when_full", when_full).unwrap_or_default(),
            commit_interval: section
                .value("commit_interval", |at| at.parse(measures::interval))
                .unwrap_or(COMMIT_INTERVAL),
            dir: dir?.unwrap_or_else(|| Path::new(HOME).join(name)),
            max_size_bytes: max_size?,
        };
        Ok(Spool { settings, dir_at: section.get("dir").unwrap_or(section.at()).clone() })
    }

    /// Reads the `max_size` of a link or of its `hold`. Their batches lie in the spool, so they cannot take more than the spool may.
    pub(crate) fn share(spool: &Checked<Self>, section: &Section<'_>) -> Checked<Option<u64>> {
        section.read("max_size", |at| {
            let bytes = at.parse(measures::size)?;
            if spool
                .as_ref()
                .is_ok_and(|it| bytes > it.settings.max_size_bytes.unwrap_or(SPOOL_BYTES_DEFAULT))
            {
                let message = "is more than the whole spool may hold, so it would never count";
                return Err(at.fault(message, "lower it, or raise the spool's `max_size`"));
            }
            Ok(bytes)
        })
    }
}

pub(crate) fn when_full(at: &Value<'_>) -> Checked<WhenFull> {
    at.choice(&[("refuse", WhenFull::Refuse), ("drop_oldest", WhenFull::DropOldest)])
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::time::Duration;

    use crate::model::{SpoolSettings, WhenFull};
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
            commit_interval: Duration::from_millis(5),
        };
        assert_eq!(spool, expected);
    }

    #[test]
    fn sizes_and_durations_have_units() {
        check_agent(
            "spool: { max_size: 20, commit_interval: 20 }",
            "line 4: agents.a.spool.max_size: `20` is a size without a unit; write a whole number and KiB, MiB, GiB or \
             TiB (kB, MB, GB, TB), such as 4GiB\n\
             line 4: agents.a.spool.commit_interval: `20` is a duration without a unit; write a number and a unit, such \
             as 20ms",
        );
    }
}
