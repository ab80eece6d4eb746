//! Sanitizes the problems that other nodes report. A DMZ host may be compromised, and operators paste remedies into a
//! root shell.

use forwarder::WallTime;

use super::StatusProblem;

/// Allowlist of the commands in our own remedies. `_` matches one argument, and trailing words may be omitted.
const ALLOWED_COMMANDS: &[&str] = &[
    "df -h _",
    "df -i _",
    "dmesg",
    "fuser -v _",
    "getent hosts _",
    "iostat -x 5",
    "journalctl -u _ -g certificate",
    "nc -vz _ _",
    "packetboat drain --cancel --dir _",
    "packetboat outages",
    "packetboat passcode",
    "packetboat replay --dir _ --from _",
    "packetboat resume _ --dir _",
    "packetboat spool dead-letters --dir _ --mark-reviewed",
    "packetboat spool discard --dir _ --link _",
    "packetboat spool move --dir _ --from _ --to _",
    "packetboat spool export --dir _ --set-aside",
    "packetboat spool replay",
    "packetboat spool retry --dir _ --link _",
    "packetboat status -t _",
    "packetboat tap --from _ --dir _ -- _",
    "packetboat topology check _ --node _",
    "packetboat topology check --node _",
    "packetboat topology flows",
    "ping -M do -s 1212 _",
    "quota -s",
    "rabbitmq-diagnostics alarms",
    "rabbitmq-diagnostics status",
    "rabbitmqctl list_permissions",
    "rabbitmqctl list_queues name _ _ _",
    "rabbitmqctl list_user_permissions _",
    "ss -tn",
    "sysctl -w net.core.rmem_max=4194304",
    "sysctl -w net.ipv4.tcp_congestion_control=bbr",
    "systemctl reload _ _",
    "systemctl restart _",
    "systemctl start _",
    "systemctl status _",
    "tcpdump -n udp",
    "timedatectl set-ntp true",
    "top",
];
/// Fragments in our own remedies that are neither commands nor simple settings.
const ALLOWED_FRAGMENTS: &[&str] = &["headers: { X-Scope-OrgID: NAME }", "move --to LINK"];
/// The replacement for an unknown command in a health report, which may come from a newer release.
const UNKNOWN_COMMAND: &str = "the command that `packetboat status` shows on that node";
/// Browsers cannot format arbitrary times. This is the end of the year 9999.
const MAX_FORMATTABLE_TIME: WallTime = WallTime(253_402_300_799_000);

impl StatusProblem {
    /// Sanitizes a problem from a queried node's status. Only allowlisted commands remain copyable.
    pub(crate) fn sanitize_from_queried_node(&self, max_chars: usize) -> Self {
        self.sanitize_rewriting_commands(max_chars, |code| format!("'{code}'"))
    }

    /// Sanitizes a problem from a health report, which any sender can push. Unknown commands are removed.
    pub(crate) fn sanitize_from_health_report(&self, max_chars: usize) -> Self {
        self.sanitize_rewriting_commands(max_chars, |code| {
            if is_setting(code) || ALLOWED_FRAGMENTS.contains(&code) {
                code.to_owned()
            } else {
                UNKNOWN_COMMAND.to_owned()
            }
        })
    }

    /// Bounds the texts and the timestamp, and rewrites each backticked span of the remedy that is not allowlisted.
    fn sanitize_rewriting_commands(&self, max_chars: usize, rewrite: impl Fn(&str) -> String) -> Self {
        let mut problem = self.with_truncated_texts(max_chars);
        problem.since_ms = self
            .since_ms
            .filter(|since| (WallTime::EPOCH..=MAX_FORMATTABLE_TIME).contains(since));

        let backtick_count = problem.remedy.matches('`').count();
        let mut remedy = String::new();
        for (index, span) in problem.remedy.split('`').enumerate() {
            let is_code = index % 2 == 1;
            // A truncated command could do something else than the complete one.
            let is_complete = index < backtick_count;
            if is_code && is_complete && is_allowed_command(span) {
                remedy += &format!("`{span}`");
            } else if is_code {
                remedy.push_str(&rewrite(span));
            } else {
                remedy.push_str(span);
            }
        }

        Self { remedy, ..problem }
    }
}

/// Whether `code` is a single word, such as a key, a flag or a queue, or has the form `key: value`.
fn is_setting(code: &str) -> bool {
    let is_plain = |char: char| char.is_ascii_alphanumeric() || "/._-+:@=".contains(char);
    code.splitn(2, ": ").all(|word| word.chars().all(is_plain))
}

fn is_allowed_command(code: &str) -> bool {
    let words: Vec<_> = code.split(' ').collect();
    if let ["systemctl", "reload" | "restart" | "start", units @ ..] = &words[..]
        && !units
            .iter()
            .all(|unit| unit.trim_start_matches('\'').starts_with("packetboat"))
    {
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
    use std::fs;
    use std::path::Path;

    use super::*;
    use crate::problems::{ProblemKind, Severity};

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
            "systemctl start reboot.target",
            "systemctl reload packetboat@a sshd",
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
                        .replace(UNKNOWN_COMMAND, "")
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
            "run `df -h /spool`, or lower max_size"
        );
    }

    #[test]
    fn a_truncated_command_is_not_offered() {
        let problem = problem_with_remedy("run `packetboat spool discard --dir /spool/edge --link old`");
        assert_eq!(problem.sanitize_from_health_report(44).remedy, format!("run {UNKNOWN_COMMAND}"));
    }

    /// The source code at or below `path`, without tests and comments.
    fn read_product_code(path: &Path) -> String {
        if ["tests", "untrusted"]
            .iter()
            .any(|name| path.file_stem().unwrap() == *name)
        {
            return String::new();
        }
        if path.is_dir() {
            return fs::read_dir(path)
                .unwrap()
                .map(|entry| read_product_code(&entry.unwrap().path()))
                .collect();
        }

        let text = fs::read_to_string(path).unwrap();
        let lines = text.lines().map(str::trim).take_while(|line| *line != "mod tests {");
        let code: Vec<_> = lines.filter(|line| !line.starts_with("//")).collect();
        code.join("\n").replace("\\\n", "")
    }

    /// Replaces each placeholder of a format string with a word that is valid as any argument.
    fn fill_placeholders(span: &str) -> String {
        let span = span.replace("{{", "{").replace("}}", "}");
        match span.split_once('{').zip(span.split_once('}')) {
            Some(((before, inside), (_, after))) if !inside.starts_with(' ') => {
                format!("{before}packetboat{}", fill_placeholders(after))
            }
            _ => span,
        }
    }

    /// Reads the source code, so that it also covers a remedy that no scenario produces.
    #[test]
    fn every_command_in_our_remedies_survives_a_health_report() {
        let status_dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let code = ["problems", "losses.rs"]
            .map(|name| read_product_code(&status_dir.join(name)))
            .concat();
        let code = code.replace("{verb}", "restart").replace("'`'", "");

        let spans: Vec<_> = code.split('`').skip(1).step_by(2).map(fill_placeholders).collect();
        assert!(spans.iter().any(|span| span == "packetboat outages"), "{spans:?}");

        let mut removed_spans = Vec::new();
        for span in spans {
            // A report is sanitized twice: by its receiver, and by the node that queries the receiver.
            let problem = problem_with_remedy(&format!("`{span}`"))
                .sanitize_from_health_report(500)
                .sanitize_from_health_report(500);
            if problem.remedy.trim_matches('`') != span {
                removed_spans.push(span);
            }
        }
        assert_eq!(removed_spans, [""; 0], "add these to ALLOWED_COMMANDS");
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
