//! Reads how long a link keeps the batches that the next node has confirmed.

use super::fault_list::Checked;
use super::measures;
use super::section::Section;
use super::shape::{Key, Shape};
use super::spools::{MAX_SIZE, Spool};
use super::value::Value;
use crate::model::Hold;

pub(crate) const KEYS: &[Key] = &[
    Key::required(
        "for",
        Shape::Text,
        "How long to keep metrics that the next hop has confirmed, such as 24h.",
    ),
    MAX_SIZE,
];

/// Reads the `hold` of a link whose batches lie in `spool`.
pub(crate) fn read(at: &Value<'_>, spool: &Checked<Spool<'_>>) -> Checked<Hold> {
    let section = Section::open(at.clone(), KEYS)?;
    let time = section
        .need("for", "write how long to keep confirmed metrics, such as 24h", |at| at.parse(measures::age));
    let max_size = Spool::share(spool, &section);
    Ok(Hold { time: time?, max_size_bytes: max_size? })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::model::Hold;
    use crate::tests::{agent, check_agent};

    #[test]
    fn a_link_may_hold_what_was_confirmed() {
        let hold = |more| agent(&format!("forward: {{ to: eu{more} }}")).forward.remove(0).hold;
        let day = Duration::from_secs(24 * 3600);
        assert_eq!(hold(""), None);
        assert_eq!(hold(", hold: { for: 24h }"), Some(Hold { time: day, max_size_bytes: None }));
        assert_eq!(
            hold(", hold: { for: 24h, max_size: 1GiB }"),
            Some(Hold { time: day, max_size_bytes: Some(1 << 30) })
        );
    }

    #[test]
    fn a_hold_has_a_time_and_fits_into_the_spool() {
        let check = |hold, rest| {
            check_agent(
                &format!("forward: {{ to: eu, hold: {hold} }}"),
                &format!("line 4: agents.a.forward.hold{rest}"),
            );
        };
        check(
            "{ max_size: 1GiB }",
            ".for: is missing; write how long to keep confirmed metrics, such as 24h",
        );
        check("{ for: 0s }", ".for: `0s` is out of range; write 1m to 3650d");
        check(
            "24h",
            ": is the text `24h`, and a map is wanted; write a map with keys like `for`, `max_size`",
        );
        check(
            "{ for: 1h, size: 1GiB }",
            ".size: there is no key `size` here; the keys here are `for`, `max_size`",
        );
        check(
            "{ for: 1h, max_size: 5GiB }",
            ".max_size: is more than the whole spool may hold, so it would never count; lower it, or raise the \
             spool's `max_size`",
        );
    }
}
