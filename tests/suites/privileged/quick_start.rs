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
    /// Finds the command that starts with `beginning`. Returns its words and its documented output.
    fn step(&self, beginning: &str) -> (Vec<String>, String) {
        let blocks = self.page.blocks();
        let prompt = format!("$ {beginning}");
        let mut blocks = blocks.iter().filter(|block| block.kind == "console");
        let step = blocks.find_map(|block| {
            let at = block.text.find(&prompt)?;
            let (typed, rest) = block.text[at..].split_once('\n')?;
            let shown = rest.lines().take_while(|line| !line.starts_with("$ "));
            Some((commands(&typed[2..]).swap_remove(0), shown.flat_map(|line| [line, "\n"]).collect()))
        });
        step.unwrap_or_else(|| panic!("the page has no `{beginning}`"))
    }

    /// Runs a command to completion. Returns its actual output and its documented output.
    fn run(&self, beginning: &str) -> (String, String) {
        let (mut words, shown) = self.step(beginning);
        if words[1] == "emit" {
            // The default timeout of 2 s may be too short on a busy machine.
            words.push(format!("--timeout={}s", LIMIT.as_secs()));
        }
        let (succeeded, said) = packetboat(&words, self.scratch.path());
        assert!(succeeded, "{beginning}: {said}");
        (said, shown)
    }

    /// Starts a command in its own terminal, and waits for the documented output.
    fn start(&self, beginning: &str, terminal: &str) -> Process {
        let (words, shown) = self.step(beginning);
        let mut command = Process::command(binary());
        command.args(&words[1..]).current_dir(self.scratch.path());
        let process = Process::spawn(terminal, &mut command, &self.scratch.path().join(terminal));
        until(LIMIT, beginning, || {
            let log = process.log();
            // Ignore the timestamps of log lines.
            let is_printed = |line: &str| log.contains(line.split_once("Z  ").map_or(line, |(_, line)| line));
            when(shown.lines().all(is_printed), log)
        });
        process
    }

    /// Waits until the link has `count` queued metrics and the status contains the documented lines.
    fn waiting(&self, count: &str) {
        let lines = |text: &str| -> BTreeSet<String> {
            let firsts = text.lines().filter_map(|line| line.split_whitespace().next());
            // While a link is down, there is a warning instead of `OK`.
            firsts.filter(|first| !["OK", "WARNING"].contains(first)).map(str::to_owned).collect()
        };
        until(LIMIT, "the status of the page", || {
            let (said, shown) = self.run("packetboat status");
            let link = said.lines().find(|line| line.starts_with("graphite ")).unwrap_or_default();
            let states = ["up", "down"];
            let mut words = link.split_whitespace().skip_while(|word| !states.contains(word)).skip(2);
            when(words.next() == Some(count) && lines(&shown).is_subset(&lines(&said)), said)
        });
    }

    /// Waits until the status shows the documented problem and link state.
    fn sees_the_outage(&self) {
        let beginnings = |text: &str| -> Vec<String> {
            let lines =
                text.lines().filter(|line| line.starts_with("WARNING") || line.starts_with("graphite "));
            let before_the_time =
                |line: &str| line.split(|char: char| char.is_ascii_digit()).next().unwrap().to_owned();
            lines.map(before_the_time).collect()
        };
        until(LIMIT, "the outage of the page", || {
            let (said, shown) = self.run("packetboat status");
            assert!(shown.contains("graphite  down"), "{shown}");
            when(beginnings(&said) == beginnings(&shown), said)
        });
    }
}

#[test]
fn the_first_steps_work_as_the_page_says() {
    let (_network, [host]) = Network::of(["user"]);
    host.inside(|| {
        let page = Page::of_manual("first-steps.md");
        let user = Tutorial { page, scratch: Scratch::new("first-steps") };
        let topology = user.page.block("yaml");
        let own = user.scratch.path().display().to_string();
        user.scratch.write("first.yaml", &topology.replace("/tmp/packetboat", &own));
        let (said, shown) = user.run("packetboat topology check");
        assert_eq!(said, shown);

        let mut sink = user.start("packetboat sink", "sink");
        let _agent = user.start("packetboat agent", "agent");
        let prints = |sink: &Process, metric: &str| {
            until(LIMIT, metric, || when(sink.log().contains(metric), sink.log()));
        };
        user.run("packetboat emit --to 127.0.0.1:61614 hello 42");
        prints(&sink, ".hello 42 ");
        user.waiting("0");
        sink.signal(Signal::INT);
        sink.wait(LIMIT);
        user.run("packetboat emit --to 127.0.0.1:61614 hello 43");
        user.waiting("1");
        user.sees_the_outage();
        let sink = user.start("packetboat sink", "sink");
        prints(&sink, ".hello 43 ");
        user.waiting("0");
    });
}
