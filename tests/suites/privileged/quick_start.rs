//! Follows the "Quick start" page, `docs/first-steps.md`.

use std::collections::BTreeSet;
use std::time::Duration;

use rustix::process::Signal;
use tests::faults::network::Network;
use tests::packetboat::binary;
use tests::process::Process;
use tests::scratch::Scratch;
use tests::wait::{until, when};

use tests::manual::{Page, commands, packetboat};

const LIMIT: Duration = Duration::from_secs(60);

/// A user following the quick start on a dedicated host, where the documented ports are free.
struct Tutorial {
    page: Page,
    scratch: Scratch,
}

impl Tutorial {
    /// Finds the command that starts with `prefix`. Returns its words and its documented output.
    fn step(&self, prefix: &str) -> (Vec<String>, String) {
        let blocks = self.page.blocks();
        let prompt = format!("$ {prefix}");

        for block in blocks.iter().filter(|block| block.kind == "console") {
            let Some(start) = block.text.find(&prompt) else {
                continue;
            };
            let Some((command_line, rest)) = block.text[start..].split_once('\n') else {
                continue;
            };

            let words = commands(&command_line[2..]).swap_remove(0);
            let output_lines = rest.lines().take_while(|line| !line.starts_with("$ "));
            let documented_output = output_lines.flat_map(|line| [line, "\n"]).collect();
            return (words, documented_output);
        }

        panic!("the page has no `{prefix}`")
    }

    /// Runs a command to completion. Returns its actual output and its documented output.
    fn run(&self, prefix: &str) -> (String, String) {
        let (mut words, documented_output) = self.step(prefix);
        if words[1] == "emit" {
            // The default timeout of 2 s may be too short on a busy machine.
            words.push(format!("--timeout={}s", LIMIT.as_secs()));
        }

        let (succeeded, output) = packetboat(&words, self.scratch.path());
        assert!(succeeded, "{prefix}: {output}");
        (output, documented_output)
    }

    /// Starts a command in its own terminal, and waits for the documented output.
    fn start(&self, prefix: &str, terminal: &str) -> Process {
        let (words, documented_output) = self.step(prefix);
        let mut command = Process::command(binary());
        command.args(&words[1..]).current_dir(self.scratch.path());
        let process = Process::spawn(terminal, &mut command, &self.scratch.path().join(terminal));

        until(LIMIT, prefix, || {
            let log = process.log();
            // Ignore the timestamps of log lines.
            let is_printed = |line: &str| log.contains(line.split_once("Z  ").map_or(line, |(_, line)| line));
            when(documented_output.lines().all(is_printed), log)
        });
        process
    }

    /// Waits until the link has `count` queued metrics and the status contains the documented lines.
    fn waiting(&self, count: &str) {
        let lines = |text: &str| -> BTreeSet<String> {
            let first_words = text.lines().filter_map(|line| line.split_whitespace().next());
            // While a link is down, there is a warning instead of `OK`.
            first_words.filter(|first| !["OK", "WARNING"].contains(first)).map(str::to_owned).collect()
        };

        until(LIMIT, "the status of the page", || {
            let (output, documented_output) = self.run("packetboat status");
            let link = output.lines().find(|line| line.starts_with("graphite ")).unwrap_or_default();
            let states = ["up", "down"];
            let mut words = link.split_whitespace().skip_while(|word| !states.contains(word)).skip(2);
            when(words.next() == Some(count) && lines(&documented_output).is_subset(&lines(&output)), output)
        });
    }

    /// Waits until the status shows the documented problem and link state.
    fn sees_the_outage(&self) {
        let outage_prefixes = |text: &str| -> Vec<String> {
            let lines =
                text.lines().filter(|line| line.starts_with("WARNING") || line.starts_with("graphite "));
            let text_before_time =
                |line: &str| line.split(|char: char| char.is_ascii_digit()).next().unwrap().to_owned();
            lines.map(text_before_time).collect()
        };

        until(LIMIT, "the outage of the page", || {
            let (output, documented_output) = self.run("packetboat status");
            assert!(documented_output.contains("graphite  down"), "{documented_output}");
            when(outage_prefixes(&output) == outage_prefixes(&documented_output), output)
        });
    }
}

#[test]
fn the_first_steps_work_as_the_page_says() {
    let (_network, [host]) = Network::of(["user"]);
    host.inside(|| {
        let page = Page::of_manual("first-steps.md");
        let tutorial = Tutorial { page, scratch: Scratch::new("first-steps") };
        let topology = tutorial.page.block("yaml");
        let scratch_dir = tutorial.scratch.path().display().to_string();
        tutorial.scratch.write("first.yaml", &topology.replace("/tmp/packetboat", &scratch_dir));

        let (output, documented_output) = tutorial.run("packetboat topology check");
        assert_eq!(output, documented_output);

        let mut sink = tutorial.start("packetboat sink", "sink");
        let _agent = tutorial.start("packetboat agent", "agent");
        let wait_for_metric = |sink: &Process, metric: &str| {
            until(LIMIT, metric, || when(sink.log().contains(metric), sink.log()));
        };

        tutorial.run("packetboat emit --to 127.0.0.1:61614 hello 42");
        wait_for_metric(&sink, ".hello 42 ");
        tutorial.waiting("0");

        sink.signal(Signal::INT);
        sink.wait(LIMIT);
        tutorial.run("packetboat emit --to 127.0.0.1:61614 hello 43");
        tutorial.waiting("1");
        tutorial.sees_the_outage();

        let sink = tutorial.start("packetboat sink", "sink");
        wait_for_metric(&sink, ".hello 43 ");
        tutorial.waiting("0");
    });
}
