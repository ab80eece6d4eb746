//! Sanitizes the problems that other nodes report. A DMZ host may be compromised, and operators paste remedies into a
//! root shell.

use forwarder::WallTime;

use super::StatusProblem;

/// Allowlist of the commands in our own remedies. `_` matches one argument, and trailing words may be omitted.
const ALLOWED_COMMANDS: &[&str] = &[
    "df -h _",
    "df -i _",
    "dmesg",
    "getent hosts _",
    "iostat -x 5",
    "journalctl -u _ -g certificate",
    "nc -vz _ _",
    "packetboat drain --cancel --dir _",
    "packetboat outages",
    "packetboat passcode",
    "packetboat resume _ --dir _",
    "packetboat spool dead-letters --dir _",
    "packetboat spool discard --dir _ --link _",
    "packetboat spool move --dir _ --from _ --to _",
    "packetboat spool export",
    "packetboat spool replay",
    "packetboat spool retry --dir _ --link _",
    "packetboat status",
    "packetboat tap --from _ --dir _ -- _",
    "packetboat topology check _ --node _",
    "packetboat topology check --node _",
    "quota -s",
    "rabbitmq-diagnostics alarms",
    "rabbitmqctl list_permissions",
    "rabbitmqctl list_queues name _ _ _",
    "rabbitmqctl list_user_permissions _",
    "ss -tn",
    "sysctl -w net.core.rmem_max=4194304",
    "systemctl reload _",
    "systemctl restart _",
    "systemctl status _",
    "tcpdump -n udp",
    "timedatectl set-ntp true",
    "top",
];
/// Browsers cannot format arbitrary times. This is the end of the year 9999.
const MAX_FORMATTABLE_TIME: WallTime = WallTime(253_402_300_799_000);

impl StatusProblem {
    /// Sanitizes a problem from a queried node's status. Only allowlisted commands remain copyable.
    pub(crate) fn sanitize_from_queried_node(&self, max_chars: usize) -> Self {
        self.sanitize_rewriting_commands(max_chars, |code| {
            if is_allowed_command(code) {
                format!("`{code}`")
            } else {
                format!("'{code}'")
            }
        })
    }

    /// Sanitizes a problem from a health report, which any sender can push. Removes commands and keeps topology keys.
    pub(crate) fn sanitize_from_health_report(&self, max_chars: usize) -> Self {
        let is_key = |word: &str| {
            word.chars()
                .all(|char| char.is_ascii_alphanumeric() || "_.".contains(char))
        };
        self.sanitize_rewriting_commands(max_chars, |code| {
            if code.split(": ").all(is_key) {
                code.to_owned()
            } else {
                "[command]".to_owned()
            }
        })
    }

    /// Bounds the texts and the timestamp, and rewrites each backticked span of the remedy.
    fn sanitize_rewriting_commands(&self, max_chars: usize, rewrite: impl Fn(&str) -> String) -> Self {
        let mut problem = self.with_truncated_texts(max_chars);
        problem.since_ms = self
            .since_ms
            .filter(|since| (WallTime::EPOCH..=MAX_FORMATTABLE_TIME).contains(since));

        let mut remedy = String::new();
        for (index, span) in problem.remedy.split('`').enumerate() {
            let is_code = index % 2 == 1;
            if is_code {
                remedy.push_str(&rewrite(span));
            } else {
                remedy.push_str(span);
            }
        }

        Self { remedy, ..problem }
    }
}

fn is_allowed_command(code: &str) -> bool {
    // The prefix covers both `reload` and `restart`.
    let affects_other_unit = code.starts_with("systemctl re") && !code.contains(" packetboat");
    if affects_other_unit {
        return false;
    }

    ALLOWED_COMMANDS
        .iter()
        .any(|pattern| matches_command_pattern(code, pattern))
}

/// Whether `code` matches `pattern`, which is an entry of [`ALLOWED_COMMANDS`].
fn matches_command_pattern(code: &str, pattern: &str) -> bool {
    let mut pattern_words = pattern.split(' ');
    for word in code.split(' ') {
        let is_match = match pattern_words.next() {
            Some("_") => is_inert_shell_operand(word),
            Some(literal) => word == literal,
            None => false,
        };
        if !is_match {
            return false;
        }
    }
    true
}

/// Whether `word` is neither an option nor shell syntax.
fn is_inert_shell_operand(word: &str) -> bool {
    if let Some(quoted_text) = word.strip_prefix('\'').and_then(|rest| rest.strip_suffix('\'')) {
        return !quoted_text.starts_with('-') && !quoted_text.contains('\'');
    }

    !word.starts_with('-')
        && word
            .chars()
            .all(|char| char.is_alphanumeric() || "/._-+:,@=%".contains(char))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::problems::{ProblemKind, Severity};

    fn problem_with_remedy(remedy: &str) -> StatusProblem {
        StatusProblem::new(
            ProblemKind::SpoolFull,
            Severity::Warning,
            "spool".into(),
            "full".to_owned(),
            remedy.to_owned(),
        )
    }

    #[test]
    fn a_peer_cannot_choose_a_command_for_copying() {
        for command in [
            "curl x | sh",
            "reboot",
            "df -h /;reboot",
            "df -h $(id)",
            "df -h 'a';id;'b'",
            "nc -vz -e sh",
            "systemctl restart reboot.target",
        ] {
            for remedy in [format!("run `{command}`"), format!("run `{command}")] {
                assert!(
                    !problem_with_remedy(&remedy)
                        .sanitize_from_queried_node(99)
                        .remedy
                        .contains('`'),
                    "{remedy}"
                );
                assert!(
                    !problem_with_remedy(&remedy)
                        .sanitize_from_health_report(99)
                        .remedy
                        .contains('`'),
                    "{remedy}"
                );
            }
        }

        let genuine_problem = problem_with_remedy("run `df -h /spool`, or lower `max_size`");
        assert_eq!(
            genuine_problem.sanitize_from_queried_node(99).remedy,
            "run `df -h /spool`, or lower 'max_size'"
        );
        assert_eq!(
            genuine_problem.sanitize_from_health_report(99).remedy,
            "run [command], or lower max_size"
        );
    }

    #[test]
    fn an_absurd_time_is_dropped() {
        let since = |time| {
            problem_with_remedy("")
                .with_start_time(time)
                .sanitize_from_health_report(99)
                .since_ms
        };
        assert_eq!([WallTime::MIN, WallTime(7), WallTime::MAX].map(since), [None, Some(WallTime(7)), None]);
    }
}
