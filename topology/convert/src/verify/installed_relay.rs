//! Queries the installed relay for its routing decisions, without opening ports or sending metrics.

use std::collections::HashMap;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};

use topology::model::{Rule, RuleOutcome, apply_rules_uncompiled};

use super::destination::{MetricDestination, MetricDestinations, ResultOrigin, normalize_destination};
use crate::aggregate::function_by_name;
use crate::relay::InstalledRelay;

/// `carbon-c-relay -t` prints no delimiter between results, so the result for this name serves as one.
const SEPARATOR_METRIC: &str = "packetboat-verify-separator";
/// A value and a timestamp, for `validate`.
const VALUE_AND_TIMESTAMP: &str = "1 1789012345";
const PYTHON_INTERPRETERS: [&str; 3] = ["/opt/graphite/bin/python3", "python3", "/usr/bin/python3"];

impl InstalledRelay {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::CRelay(_) => "`carbon-c-relay -t`",
            Self::Carbon { .. } => "the router of the installed carbon",
        }
    }

    /// Returns the destinations of each name, or the reason why the query failed. `rules` sanitize names as the relay
    /// does. The result of an aggregate has only its function and name.
    pub(super) fn query_destinations(
        &self,
        names: &[&str],
        rules: &[Rule],
        plaintext_addresses: &HashMap<String, String>,
    ) -> Result<Vec<MetricDestinations>, String> {
        let results = match self {
            Self::CRelay(file) => query_c_relay(file, names, rules)?,
            Self::Carbon { file, instance, rules_file } => {
                let output = run_carbon_router(file, instance, rules_file, names)?;
                output
                    .lines()
                    .map(|line| parse_carbon_result(line, plaintext_addresses))
                    .collect()
            }
        };

        if results.len() != names.len() {
            return Err("unrecognized output format".to_owned());
        }
        Ok(results)
    }
}

/// Runs `carbon.py` with each Python interpreter until one succeeds, and returns its output.
fn run_carbon_router(
    file: &Path,
    instance: &str,
    rules_file: &Path,
    names: &[&str],
) -> Result<String, String> {
    let input = names.join("\n");

    let mut last_error = String::new();
    for python in PYTHON_INTERPRETERS {
        let mut command = Command::new(python);
        command
            .args(["-Xutf8", "-c", include_str!("carbon.py")])
            .arg(file)
            .arg(instance)
            .arg(rules_file);
        match run_with_input(&mut command, &input) {
            Ok(output) => return Ok(output),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Parses an output line of `carbon.py`: the new name, followed by its shards.
fn parse_carbon_result(line: &str, plaintext_addresses: &HashMap<String, String>) -> MetricDestinations {
    let (name, shards) = line.split_once(' ').unwrap_or_default();

    let mut destinations = MetricDestinations::new();
    for shard in shards.split_whitespace() {
        let receiver = plaintext_addresses.get(shard).map_or(shard, String::as_str);
        destinations.insert(normalize_destination(receiver, name));
    }
    destinations
}

/// Unlike the running relay, test mode neither sanitizes names nor strips tags, so this function does both.
fn query_c_relay(file: &Path, names: &[&str], rules: &[Rule]) -> Result<Vec<MetricDestinations>, String> {
    let clean_names: Vec<_> = names
        .iter()
        .map(|name| match apply_rules_uncompiled(rules, name.as_bytes()) {
            (RuleOutcome::Passed(name), _) => String::from_utf8_lossy(&name).into_owned(),
            (RuleOutcome::Dropped, _) => String::new(),
        })
        .collect();
    let paths_and_tags: Vec<_> = clean_names
        .iter()
        .map(|name| name.split_at(name.find(';').unwrap_or(name.len())))
        .collect();

    // The configuration and an empty line come first.
    let separator_output =
        run_c_relay_test_mode(file, &format!("{SEPARATOR_METRIC} {VALUE_AND_TIMESTAMP}\n"))?;
    let separator = separator_output.rsplit("\n\n").next().unwrap_or_default();

    let mut input = String::new();
    for (path, _) in &paths_and_tags {
        input += &format!("{SEPARATOR_METRIC} {VALUE_AND_TIMESTAMP}\n{path} {VALUE_AND_TIMESTAMP}\n");
    }
    let output = run_c_relay_test_mode(file, &input)?;

    let results = output.split(separator).skip(1).zip(paths_and_tags);
    Ok(results
        .map(|(result, (path, tags))| parse_c_relay_result(result, path, tags))
        .collect())
}

fn run_c_relay_test_mode(file: &Path, input: &str) -> Result<String, String> {
    run_with_input(Command::new("carbon-c-relay").args(["-t", "-w", "1", "-f"]).arg(file), input)
}

/// Parses the output of `carbon-c-relay -t` for `path`, and appends `tags` to the resulting names.
fn parse_c_relay_result(result: &str, path: &str, tags: &str) -> MetricDestinations {
    let mut name = path;
    let mut destinations = MetricDestinations::new();

    let mut is_aggregation = false;
    for line in result.lines() {
        if !line.starts_with(' ') {
            is_aggregation = line == "aggregation";
        } else if is_aggregation {
            // The running relay cannot read the value of a tagged point.
            if tags.is_empty() {
                destinations.extend(parse_c_relay_aggregate_output(line));
            }
        } else if line.starts_with("    into(") {
            name = line.rsplit(" -> ").next().unwrap_or_default();
        } else if let Some(entry) = line.strip_prefix("        ") {
            let is_receiver = !entry.contains(' ') && !matches!(entry, "match" | "/dev/null");
            if is_receiver {
                destinations.insert(normalize_destination(entry, &format!("{name}{tags}")));
            }
        }
    }
    destinations
}

/// Parses a line such as `sum(all.\1) -> all.hits 1 1789012345`.
fn parse_c_relay_aggregate_output(line: &str) -> Option<MetricDestination> {
    let [compute, "->", name, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    let function = match compute.split('(').next()? {
        "*" => return None,
        word => function_by_name(word).map_or(word.to_owned(), |function| function.to_string()),
    };

    Some(MetricDestination {
        receiver: "an aggregate".to_owned(),
        new_name: name.to_owned(),
        origin: Some(ResultOrigin { function, buckets: String::new() }),
    })
}

/// Returns the standard output of `command`, or the last line of its error output if it fails.
fn run_with_input(command: &mut Command, input: &str) -> Result<String, String> {
    let command = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|cause| cause.to_string())?;

    let output = std::thread::scope(|scope| {
        if let Some(mut stdin) = child.stdin.take() {
            // Ignore write errors: a program that stops reading has failed, and its exit status reports that.
            scope.spawn(move || stdin.write_all(input.as_bytes()));
        }
        child.wait_with_output().map_err(|cause| cause.to_string())
    })?;

    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    match String::from_utf8_lossy(&output.stderr).lines().last() {
        Some(line) => Err(line.to_owned()),
        None => Err(output.status.to_string()),
    }
}
