//! Queries the installed relay for its routing decisions, without opening ports or sending metrics.

use std::collections::HashMap;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use topology::model::{Action, Rule, Ruling, try_rules};

use super::{Places, place};
use crate::relay::Program;

/// `carbon-c-relay -t` prints no delimiter between results, so the result for this name serves as one.
const SEPARATOR: &str = "packetboat-verify-separator";
/// A value and a timestamp, for `validate`.
const POINT: &str = "1 1789012345";
const PYTHONS: [&str; 3] = ["/opt/graphite/bin/python3", "python3", "/usr/bin/python3"];

impl Program {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::CRelay(_) => "`carbon-c-relay -t`",
            Self::Carbon { .. } => "the router of the installed carbon",
        }
    }

    /// Returns the destinations of each name, or the reason why the query failed. `rules` are the agent's rules.
    pub(super) fn ask(
        &self,
        names: &[&str],
        rules: &[Rule],
        line_ports: &HashMap<String, String>,
    ) -> Result<Vec<Places>, String> {
        let answers = match self {
            Self::CRelay(file) => c_relay(file, names, rules)?,
            Self::Carbon { file, instance, rules } => {
                let ask = |python| {
                    let mut command = Command::new(python);
                    command
                        .args(["-Xutf8", "-c", include_str!("carbon.py")])
                        .arg(file)
                        .arg(instance)
                        .arg(rules);
                    run(&mut command, &names.join("\n"))
                };
                let output = PYTHONS[1..]
                    .iter()
                    .fold(ask(PYTHONS[0]), |done, python| done.or_else(|_| ask(python)))?;
                let places = |line: &str| {
                    let (name, shards) = line.split_once(' ').unwrap_or_default();
                    shards
                        .split_whitespace()
                        .map(|it| place(line_ports.get(it).map_or(it, String::as_str), name))
                        .collect()
                };
                output.lines().map(places).collect()
            }
        };
        if answers.len() == names.len() { Ok(answers) } else { Err("unrecognized output format".to_owned()) }
    }
}

/// Unlike the running relay, test mode neither sanitizes names nor strips tags, so this function does both.
fn c_relay(file: &Path, names: &[&str], rules: &[Rule]) -> Result<Vec<Places>, String> {
    let clean = rules.iter().find(|rule| matches!(rule.action, Action::Clean(_))).cloned();
    let names =
        Vec::from_iter(names.iter().map(|name| match try_rules(clean.as_slice(), name.as_bytes()).0 {
            Ruling::Passed(name) => String::from_utf8_lossy(&name).into_owned(),
            Ruling::Dropped => String::new(),
        }));
    let names = names.iter().map(|name| name.split_at(name.find(';').unwrap_or(name.len())));
    let ask =
        |input: &str| run(Command::new("carbon-c-relay").args(["-t", "-w", "1", "-f"]).arg(file), input);
    // The configuration and an empty line come first.
    let first = ask(&format!("{SEPARATOR} {POINT}\n"))?;
    let separator = first.rsplit("\n\n").next().unwrap_or_default();
    let input =
        String::from_iter(names.clone().map(|(path, _)| format!("{SEPARATOR} {POINT}\n{path} {POINT}\n")));
    let places = |(answer, (path, tags)): (&str, (&str, &str))| {
        let (mut name, mut places) = (path, Places::new());
        for line in answer.lines() {
            if line.starts_with("    into(") {
                name = line.rsplit(" -> ").next().unwrap_or_default();
            } else if let Some(shard) = line
                .strip_prefix("        ")
                .filter(|it| !it.contains(' ') && !["match", "/dev/null"].contains(it))
            {
                places.insert(place(shard, &format!("{name}{tags}")));
            }
        }
        places
    };
    Ok(ask(&input)?.split(separator).skip(1).zip(names).map(places).collect())
}

fn run(command: &mut Command, input: &str) -> Result<String, String> {
    let command = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|cause| cause.to_string())?;
    let stdin = child.stdin.take();
    let output = std::thread::scope(|scope| {
        // Ignore write errors: a program that stops reading has failed, and its exit status reports that.
        scope.spawn(|| stdin.map(|mut stdin| stdin.write_all(input.as_bytes())));
        child.wait_with_output().map_err(|cause| cause.to_string())
    })?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(String::from_utf8_lossy(&output.stderr)
            .lines()
            .last()
            .map_or(output.status.to_string(), str::to_owned)),
    }
}
