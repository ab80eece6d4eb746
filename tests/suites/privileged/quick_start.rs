//! Follows the "Quick start" page, `docs/first-steps.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;
use tests::faults::network::VirtualNetwork;
use tests::packetboat::binary_path;
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

use tests::manual::{ManualPage, parse_shell_script, run_command_line};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// A user following the quick start on a dedicated host, where the documented ports are free.
struct QuickStartTutorial {
    page: ManualPage,
    scratch: ScratchDir,
}

impl QuickStartTutorial {
    /// Finds the command that starts with `prefix`. Returns its words and its documented output.
    fn find_command(&self, prefix: &str) -> (Vec<String>, String) {
        let blocks = self.page.code_blocks();
        let prompt = format!("$ {prefix}");

        for block in blocks.iter().filter(|block| block.kind == "console") {
            let Some(start) = block.text.find(&prompt) else {
                continue;
            };
            let Some((command_line, rest)) = block.text[start..].split_once('\n') else {
                continue;
            };

            let words = parse_shell_script(&command_line[2..]).swap_remove(0);
            let output_lines = rest.lines().take_while(|line| !line.starts_with("$ "));
            let documented_output = output_lines.flat_map(|line| [line, "\n"]).collect();
            return (words, documented_output);
        }

        panic!("the page has no `{prefix}`")
    }

    /// Runs a command to completion. Returns its actual output and its documented output.
    fn run(&self, prefix: &str) -> (String, String) {
        let (mut words, documented_output) = self.find_command(prefix);
        if words[1] == "emit" {
            // The default timeout of 2 s may be too short on a busy machine.
            words.push(format!("--timeout={}s", WAIT_TIMEOUT.as_secs()));
        }

        let (succeeded, output) = run_command_line(&words, self.scratch.path());
        assert!(succeeded, "{prefix}: {output}");
        (output, documented_output)
    }

    /// Starts a command in its own terminal, and waits for the documented output.
    fn start(&self, prefix: &str, terminal: &str) -> ChildProcess {
        let (words, documented_output) = self.find_command(prefix);
        let mut command = ChildProcess::command(binary_path());
        command.args(&words[1..]).current_dir(self.scratch.path());
        let process = ChildProcess::spawn(terminal, &mut command, &self.scratch.path().join(terminal));

        poll_until(WAIT_TIMEOUT, prefix, || {
            let log = process.log();
            // Ignore the timestamps of log lines.
            let is_printed = |line: &str| log.contains(line.split_once("Z  ").map_or(line, |(_, line)| line));
            ok_if(documented_output.lines().all(is_printed), log)
        });
        process
    }

    /// Waits until the link has `count` queued metrics and the status contains the documented lines.
    fn wait_for_backlog(&self, count: &str) {
        let lines = |text: &str| -> BTreeSet<String> {
            let first_words = text.lines().filter_map(|line| line.split_whitespace().next());
            // While a link is down, there is a warning instead of `OK`.
            first_words
                .filter(|first| !["OK", "WARNING", "link"].contains(first))
                .map(str::to_owned)
                .collect()
        };

        poll_until(WAIT_TIMEOUT, "the status of the page", || {
            let (output, documented_output) = self.run("packetboat status");
            let link = output
                .lines()
                .find(|line| line.starts_with("graphite "))
                .unwrap_or_default();
            let states = ["up", "down"];
            let mut words = link
                .split_whitespace()
                .skip_while(|word| !states.contains(word))
                .skip(2);
            ok_if(words.next() == Some(count) && lines(&documented_output).is_subset(&lines(&output)), output)
        });
    }

    /// Waits until the status shows the documented problem and link state.
    fn wait_for_outage_status(&self) {
        let outage_prefixes = |text: &str| -> Vec<String> {
            let lines = text
                .lines()
                .filter(|line| line.starts_with("WARNING") || line.starts_with("graphite "));
            let text_before_time = |line: &str| {
                line.split(|char: char| char.is_ascii_digit())
                    .next()
                    .unwrap()
                    .to_owned()
            };
            lines.map(text_before_time).collect()
        };

        poll_until(WAIT_TIMEOUT, "the outage of the page", || {
            let (output, documented_output) = self.run("packetboat status");
            assert!(documented_output.contains("graphite  down"), "{documented_output}");
            ok_if(outage_prefixes(&output) == outage_prefixes(&documented_output), output)
        });
    }
}

#[test]
fn the_first_steps_work_as_the_page_says() {
    let (_network, [host]) = VirtualNetwork::with_hosts(["user"]);
    host.run_inside(|| {
        let page = ManualPage::from_docs("first-steps.md");
        let tutorial = QuickStartTutorial { page, scratch: ScratchDir::new("first-steps") };
        let topology = tutorial.page.first_code_block("yaml");
        let scratch_dir = tutorial.scratch.path().display().to_string();
        tutorial
            .scratch
            .write("first.yaml", &topology.replace("/var/tmp/packetboat", &scratch_dir));

        let (output, documented_output) = tutorial.run("packetboat topology check");
        assert_eq!(output, documented_output);

        let mut sink = tutorial.start("packetboat sink", "sink");
        let _agent = tutorial.start("packetboat agent", "agent");
        let wait_for_metric = |sink: &ChildProcess, metric: &str| {
            poll_until(WAIT_TIMEOUT, metric, || ok_if(sink.log().contains(metric), sink.log()));
        };

        tutorial.run("packetboat emit --to 127.0.0.1:61614 hello 42");
        wait_for_metric(&sink, ".hello 42 ");
        tutorial.wait_for_backlog("0");

        sink.signal(Signal::INT);
        sink.wait_for_exit(WAIT_TIMEOUT);
        tutorial.run("packetboat emit --to 127.0.0.1:61614 hello 43");
        tutorial.wait_for_backlog("1");
        tutorial.wait_for_outage_status();

        let sink = tutorial.start("packetboat sink", "sink");
        wait_for_metric(&sink, ".hello 43 ");
        tutorial.wait_for_backlog("0");
    });
}
