//! Runs `packetboat demo` as a process, without a terminal.

use std::process::{Command, Stdio};

#[test]
fn without_a_terminal_the_demo_runs_by_itself_and_prints_the_outcome() {
    let mut demo = Command::new(env!("CARGO_BIN_EXE_packetboat"));
    let demo = demo
        .args(["demo", "--seconds", "3", "--rate", "2000"])
        .env_remove("PACKETBOAT_LOG");

    let output = demo.stdin(Stdio::null()).output().unwrap();

    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{stdout}{stderr}");
    assert_eq!(stderr, "", "the demo logs nothing");

    let first_line = stdout.lines().next().unwrap_or_default();
    assert!(first_line.contains("http://127.0.0.1:") && first_line.contains("/mesh "), "{stdout}");

    let outcome = stdout.lines().last().unwrap_or_default();
    let number_before = |word: &str| -> u64 {
        let fields: Vec<&str> = outcome
            .split([' ', ',', ':'])
            .filter(|field| !field.is_empty())
            .collect();
        let index = fields
            .windows(2)
            .position(|pair| pair[1].starts_with(word))
            .expect(word);
        fields[index].parse().expect(word)
    };
    assert!(outcome.starts_with("nothing lost: "), "{stdout}");
    assert!(number_before("metrics") >= 4000, "{outcome}");
    assert_eq!(number_before("missing"), 0, "{outcome}");
}

#[test]
fn numbers_out_of_range_are_usage_errors() {
    for arguments in [["--seconds", "0"], ["--rate", "1"], ["--rate", "many"]] {
        let mut demo = Command::new(env!("CARGO_BIN_EXE_packetboat"));
        let output = demo.arg("demo").args(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
    }
}
