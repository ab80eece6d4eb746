//! Generates the man page from the command-line definitions. The result is checked in, because packaging cannot run a
//! binary for another architecture.

use std::{env, fs};

use clap::{Command, CommandFactory};
use clap_mangen::Man;

use crate::cli::CliArguments;

const SHIPPED_PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/packetboat.1");

fn render_page() -> String {
    let mut program = CliArguments::command().disable_help_subcommand(true);
    program.build();

    let mut page = Vec::new();
    let man = Man::new(program.clone()).source("Packetboat");
    man.render_title(&mut page).unwrap();
    man.render_name_section(&mut page).unwrap();
    man.render_synopsis_section(&mut page).unwrap();
    man.render_options_section(&mut page).unwrap();

    let mut page = String::from_utf8(page).unwrap() + ".SH COMMANDS\n";
    append_subcommands(&program, &mut page);
    page += include_str!("man_page/footer.roff");

    // Each section repeats the same two lines, which define the apostrophe.
    let preamble: String = page.split_inclusive('\n').take(2).collect();
    preamble.clone() + &page.replace(&preamble, "")
}

/// Appends one subsection for each command below `parent`.
fn append_subcommands(parent: &Command, page: &mut String) {
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        if command.has_subcommands() {
            append_subcommands(command, page);
            continue;
        }

        let mut sections = Vec::new();
        let man = Man::new(command.clone().mut_arg("help", |help| help.hide(true)));
        man.render_synopsis_section(&mut sections).unwrap();
        man.render_description_section(&mut sections).unwrap();
        man.render_options_section(&mut sections).unwrap();

        *page += &format!(".SS \"{}\"\n", command.get_bin_name().unwrap());
        for line in String::from_utf8(sections).unwrap().split_inclusive('\n') {
            *page += if line.starts_with(".SH ") { ".PP\n" } else { line };
        }
        if let Some(notes) = command.get_after_help() {
            *page += &format!(".PP\n.nf\n{notes}\n.fi\n");
        }
    }
}

#[test]
fn the_shipped_man_page_is_up_to_date() {
    let page = render_page();
    if env::var_os("PACKETBOAT_UPDATE_MAN_PAGE").is_some() {
        fs::write(SHIPPED_PAGE, &page).unwrap();
    }

    assert!(
        fs::read_to_string(SHIPPED_PAGE).unwrap() == page,
        "run: PACKETBOAT_UPDATE_MAN_PAGE=1 cargo test -p packetboat --lib man_page"
    );
}
