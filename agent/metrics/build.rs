//! Determines the source revision for `packetboat_build_info`, from `PACKETBOAT_REVISION`, from `revision.txt` in a
//! `git archive` export, or from the git repository.

use std::env;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-env-changed=PACKETBOAT_REVISION");
    println!("cargo::rerun-if-changed=revision.txt");
    println!("cargo::rustc-env=PACKETBOAT_REVISION={}", revision());
}

fn revision() -> String {
    let revision = env::var("PACKETBOAT_REVISION")
        .ok()
        .or_else(archive_revision)
        .or_else(repository_revision);
    revision.unwrap_or_else(|| "unknown".to_owned())
}

/// `git archive` expands the placeholder in this file, as configured in `.gitattributes`. GitHub archives do the same.
fn archive_revision() -> Option<String> {
    let text = include_str!("revision.txt").trim();
    let is_placeholder = text.starts_with('$');
    if is_placeholder { None } else { Some(text.to_owned()) }
}

/// Only release builds query git. Otherwise every commit would recompile the agent.
fn repository_revision() -> Option<String> {
    if env::var("PROFILE").is_ok_and(|profile| profile != "release") {
        return Some("development".to_owned());
    }

    let reflog_path = run_git(&["rev-parse", "--git-path", "logs/HEAD"])?;
    println!("cargo::rerun-if-changed={reflog_path}");

    run_git(&["rev-parse", "--short=12", "HEAD"])
}

/// Returns the trimmed output of a git command, or `None` if it fails.
fn run_git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    if !output.status.success() {
        return None;
    }

    let stdout = String::from_utf8(output.stdout).ok()?;
    Some(stdout.trim().to_owned())
}
