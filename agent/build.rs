//! Redirects `fsync` to `fdatasync` for SQLite; see `main.rs`.
//!
//! Also determines the source revision for `packetboat_build_info`, from `PACKETBOAT_REVISION`, from `revision.txt` in
//! a `git archive` export, or from the git repository.

use std::env;
use std::process::Command;

fn main() {
    println!("cargo::rustc-link-arg-bins=-Wl,--wrap=fsync");
    println!("cargo::rerun-if-env-changed=PACKETBOAT_REVISION");
    println!("cargo::rerun-if-changed=revision.txt");
    println!("cargo::rustc-env=PACKETBOAT_REVISION={}", revision());
}

fn revision() -> String {
    let given = env::var("PACKETBOAT_REVISION").ok();
    let known = given.or_else(of_archive).or_else(of_repository);
    known.unwrap_or_else(|| "unknown".to_owned())
}

/// `git archive` expands the placeholder in this file, as configured in `.gitattributes`. GitHub archives do the same.
fn of_archive() -> Option<String> {
    let text = include_str!("revision.txt").trim();
    (!text.starts_with('$')).then(|| text.to_owned())
}

/// Only release builds query git. Otherwise every commit would recompile the whole crate.
fn of_repository() -> Option<String> {
    if env::var("PROFILE").is_ok_and(|profile| profile != "release") {
        return Some("development".to_owned());
    }
    let git = |arguments: &[&str]| {
        let answer = Command::new("git").args(arguments).output().ok().filter(|it| it.status.success())?;
        Some(String::from_utf8(answer.stdout).ok()?.trim().to_owned())
    };
    println!("cargo::rerun-if-changed={}", git(&["rev-parse", "--git-path", "logs/HEAD"])?);
    git(&["rev-parse", "--short=12", "HEAD"])
}
