//! The top-level `--help`, which lists the commands in groups. clap can only list them in one block.

use clap::Command;

use crate::cli::status::screen::DEFAULT_TERMINAL_SIZE;
use crate::cli::wrap::wrap_text;

/// The heading and the commands of each group. The everyday commands come first.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Everyday commands", &["status", "outages", "emit", "tap"]),
    ("Setup", &["demo", "topology", "bundle", "passcode"]),
    ("Services", &["agent", "consumer"]),
    ("Maintenance", &["drain", "pause", "resume", "replay", "spool"]),
    ("Troubleshooting", &["audit", "sink", "support"]),
];
const NAME_WIDTH: usize = 10;
const INDENT: &str = "  ";

/// Replaces the list of commands in the help of `program`.
pub(super) fn group_commands(program: Command) -> Command {
    let heading_style = *program.get_styles().get_header();
    let name_style = *program.get_styles().get_literal();
    let summary_width = DEFAULT_TERMINAL_SIZE.0 - INDENT.len() - NAME_WIDTH;

    let mut list = String::new();
    for (heading, names) in GROUPS {
        list += &format!("{heading_style}{heading}:{heading_style:#}\n");
        for command in names.iter().filter_map(|name| program.find_subcommand(name)) {
            let summary = command.get_about().map(ToString::to_string).unwrap_or_default();
            let summary = wrap_text(&summary, summary_width).join(&format!("\n{INDENT}{:NAME_WIDTH$}", ""));
            list +=
                &format!("{INDENT}{name_style}{:NAME_WIDTH$}{name_style:#}{summary}\n", command.get_name());
        }
        list.push('\n');
    }

    program.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{list}{heading_style}Options:{heading_style:#}\n{{options}}\n\n\
         Run `packetboat help COMMAND` for the options of a command.\n"
    ))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;
    use crate::cli::CliArguments;

    #[test]
    fn the_help_lists_every_command_within_80_columns() {
        let help = CliArguments::grouped_command()
            .term_width(80)
            .render_help()
            .to_string();
        assert!(help.lines().all(|line| line.len() <= 80), "{help}");

        for command in CliArguments::command().get_subcommands() {
            let is_listed = help.contains(&format!("\n{INDENT}{} ", command.get_name()));
            assert_eq!(is_listed, !command.is_hide_set(), "{}", command.get_name());
        }
    }
}
