//! The manual is true: its topologies are valid, the program takes its commands, its links lead somewhere, and the
//! first steps and the recipes work as the pages say.
//!
//! A fenced block `yaml` is a topology, or a part of one. If another word follows, such as `yaml prometheus.yml`, the
//! block is a file of another program.

#![expect(clippy::unwrap_used, reason = "a test that cannot go on fails")]

mod deployment;
mod reference;
mod site;
mod sites;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::Value;
use tests::broker::{self, Broker, Kind};
use tests::load::plaintext;
use tests::mesh_agent_fixture::MeshAgentFixture;
use tests::network::{Network, can_make_networks};
use tests::packetboat::binary;
use tests::points::Points;
use tests::process::Process;
use tests::scratch::Scratch;
use tests::sink::Sink;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(60);
const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
/// Programs that run another one as the user `packetboat`.
const WRAPPERS: [&str; 3] = ["sudo", "runuser", "setpriv"];
/// The keys at the top of a topology. A part of a topology with other keys belongs to an agent.
const TOP: [&str; 6] = ["mesh:", "queue:", "queues:", "brokers:", "agents:", "consumers:"];

/// A page of the manual.
struct Page {
    path: PathBuf,
    text: String,
}

/// A fenced block.
struct Block {
    /// The words behind the opening fence.
    kind: String,
    text: String,
}

impl Page {
    fn read(path: PathBuf) -> Self {
        let text = fs::read_to_string(&path).unwrap();
        Self { path, text }
    }

    fn of_manual(file: &str) -> Self {
        Self::read(Path::new(ROOT).join("docs").join(file))
    }

    /// README.md and all pages in `docs/`.
    fn all() -> Vec<Self> {
        let mut pages = vec![Self::read(Path::new(ROOT).join("README.md"))];
        pages.extend(Self::of_folder("docs"));
        pages
    }

    fn of_folder(folder: &str) -> impl Iterator<Item = Self> {
        let paths = fs::read_dir(Path::new(ROOT).join(folder)).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.extension().is_some_and(|ending| ending == "md")).map(Self::read)
    }

    fn blocks(&self) -> Vec<Block> {
        let fences = self.text.split("\n```").skip(1).step_by(2).filter_map(|fence| fence.split_once('\n'));
        fences.map(|(kind, text)| Block { kind: kind.to_owned(), text: format!("{text}\n") }).collect()
    }

    /// The text of the first block of this kind.
    fn block(&self, kind: &str) -> String {
        let block = self.blocks().into_iter().find(|block| block.kind == kind);
        block.unwrap_or_else(|| panic!("{} lacks a block `{kind}`", self.path.display())).text
    }

    /// The part below a heading of the second level.
    fn section(&self, heading: &str) -> Self {
        let text = self.text.split("\n## ").find(|section| section.lines().next() == Some(heading));
        let text = text.unwrap_or_else(|| panic!("{} lacks `{heading}`", self.path.display()));
        Self { path: self.path.clone(), text: text.to_owned() }
    }

    /// The text without its fenced blocks.
    fn prose(&self) -> String {
        self.text.split("\n```").step_by(2).collect()
    }

    /// The pieces of the prose between backticks.
    fn inline(&self) -> Vec<String> {
        self.prose().split('`').skip(1).step_by(2).map(str::to_owned).collect()
    }

    /// The names of its headings and marks, as GitHub makes them.
    fn anchors(&self) -> BTreeSet<String> {
        let prose = self.prose();
        let headings = prose.lines().filter(|line| line.starts_with('#'));
        let marks = prose.split("<a name=\"").skip(1).filter_map(|mark| mark.split('"').next());
        headings.map(anchor).chain(marks.map(str::to_owned)).collect()
    }

    /// The targets of its links.
    fn links(&self) -> Vec<String> {
        let prose = self.prose();
        let targets = prose.split("](").skip(1).filter_map(|link| link.split(')').next());
        targets.filter(|target| !target.contains("://")).map(str::to_owned).collect()
    }
}

fn anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    let kept = text.chars().filter(|char| char.is_alphanumeric() || " -_".contains(*char));
    kept.map(|char| if char == ' ' { '-' } else { char }).collect()
}

/// Adds to a part of a topology what it lacks for a whole one.
fn whole(part: &str) -> String {
    let has = |key: &str| part.lines().any(|line| line.starts_with(key));
    if has("mesh:") {
        return part.to_owned();
    }
    let mut text = "mesh: manual\n".to_owned();
    if !has("brokers:") && ["to: eu", "from: eu"].iter().any(|use_of_eu| part.contains(use_of_eu)) {
        text += "brokers: { eu: { urls: [stomp://mq.eu.example.net] } }\n";
    }
    if !TOP.iter().any(|key| has(key)) {
        text += "agents:\n  edge:\n";
        part.lines().for_each(|line| text += &format!("    {line}\n"));
        return text;
    }
    if !has("agents:") {
        text += "agents: { edge: {} }\n";
    }
    text + part
}

/// The simple commands of a script, as words. It knows quotes, comments, redirections and texts for standard input.
fn commands(script: &str) -> Vec<Vec<String>> {
    let script = script.replace("\\\n", " ");
    let mut commands = Vec::new();
    let mut lines = script.lines();
    while let Some(line) = lines.next() {
        commands.extend(simple_commands(line));
        if let Some((_, end)) = line.split_once("<<'") {
            let end = end.trim_end_matches('\'');
            lines.by_ref().find(|line| *line == end).unwrap_or_else(|| panic!("`{line}` has no end"));
        }
    }
    commands
}

fn simple_commands(line: &str) -> Vec<Vec<String>> {
    let (mut commands, mut word, mut quote) = (vec![Vec::new()], None::<String>, None);
    for char in line.chars().chain([' ']) {
        match (quote, char) {
            (Some(open), _) if char == open => quote = None,
            (None, '\'' | '"') => {
                quote = Some(char);
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() => break,
            (None, ' ' | '&' | '|' | ';' | '<' | '>') => {
                commands.last_mut().unwrap().extend(word.take());
                match char {
                    ' ' => {}
                    '<' | '>' => commands.last_mut().unwrap().push(char.to_string()),
                    _ => commands.push(Vec::new()),
                }
            }
            _ => word.get_or_insert_default().push(char),
        }
    }
    // A redirection ends the arguments in every command here.
    let arguments = |words: Vec<String>| words.into_iter().take_while(|word| word != "<" && word != ">");
    commands.into_iter().map(|words| arguments(words).collect()).collect()
}

/// The words of a call of Packetboat. `None` if the command runs another program.
fn call(words: &[String]) -> Option<&[String]> {
    let at = words.iter().rposition(|word| word == "packetboat")?;
    let is_wrapped = WRAPPERS.contains(&words[0].as_str());
    // An option behind the name belongs to the wrapper, whose user has this name.
    let is_user = words.get(at + 1).is_none_or(|next| next.starts_with('-'));
    (at == 0 || is_wrapped && !is_user).then_some(&words[at..])
}

/// The commands of the blocks for a shell, without what they print.
fn scripts(page: &Page) -> Vec<String> {
    let script = |block: Block| match &*block.kind {
        "sh" => Some(block.text),
        "console" => {
            let typed = block.text.lines().filter_map(|line| line.strip_prefix("$ "));
            Some(typed.flat_map(|line| [line, "\n"]).collect())
        }
        _ => None,
    };
    page.blocks().into_iter().filter_map(script).collect()
}

fn packetboat(words: &[String], folder: &Path) -> (bool, String) {
    let output = Command::new(binary()).args(&words[1..]).current_dir(folder).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), text)
}

#[test]
fn every_topology_is_valid() {
    let scratch = Scratch::new("manual");
    let mut faults = String::new();
    let mut count = 0;
    for page in Page::all() {
        for block in page.blocks().iter().filter(|block| block.kind == "yaml") {
            count += 1;
            let text = whole(&block.text);
            let file = scratch.write("topology.yaml", &text).display().to_string();
            let check = ["packetboat", "topology", "check", &file].map(str::to_owned);
            if let (false, said) = packetboat(&check, scratch.path()) {
                faults += &format!("{}:\n{text}{said}\n", page.path.display());
            }
        }
    }
    assert!(faults.is_empty(), "{faults}");
    assert!(count > 10, "only {count} topologies were found");
}

#[test]
fn the_program_takes_every_command() {
    let mut faults = String::new();
    let mut count = 0;
    for page in Page::all() {
        let typed: Vec<_> = scripts(&page).iter().flat_map(|script| commands(script)).collect();
        // Texts name a command without its arguments. Then `--help` stands for them.
        let help = |text: String| commands(&(text + " --help")).swap_remove(0);
        let named = page.inline().into_iter().filter(|text| text.starts_with("packetboat ")).map(help);
        for words in typed.into_iter().chain(named) {
            let Some(call) = call(&words) else { continue };
            count += 1;
            if let Err(fault) = agent::cli::check_arguments(call) {
                faults += &format!("{}: {}\n{fault}\n", page.path.display(), call.join(" "));
            }
        }
    }
    assert!(faults.is_empty(), "{faults}");
    assert!(count > 50, "only {count} commands were found");
}

/// The questions about a topology need no node, so they run as they are.
#[test]
fn questions_about_a_topology_have_the_answers_of_the_page() {
    let page = Page::of_manual("topology.md");
    let answered = page.blocks().into_iter().filter(|block| block.kind == "console");
    let mut count = 0;
    for block in answered {
        let (typed, answer) = block.text.split_once('\n').unwrap();
        let words = commands(typed.strip_prefix("$ ").unwrap()).swap_remove(0);
        assert_eq!(packetboat(&words, Path::new(ROOT)), (true, answer.to_owned()));
        count += 1;
    }
    assert_ne!(count, 0);
}

#[test]
fn every_link_leads_to_a_page_and_a_heading() {
    let mut pages = Page::all();
    pages.extend(Page::of_folder("deploy"));
    pages.extend(Page::of_folder(".").filter(|page| !page.path.ends_with("README.md")));
    let mut faults = Vec::new();
    for page in &pages {
        for link in page.links() {
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let folder = page.path.parent().unwrap();
            let target = if file.is_empty() { page.path.clone() } else { folder.join(file) };
            let leads =
                target.exists() && (anchor.is_empty() || Page::read(target).anchors().contains(anchor));
            if !leads {
                faults.push(format!("{}: {link}", page.path.display()));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn the_readme_lists_every_page() {
    let listed = Page::read(Path::new(ROOT).join("README.md")).section("Manual").links();
    let name = |page: Page| format!("docs/{}", page.path.file_name().unwrap().display());
    let missing: Vec<String> =
        Page::of_folder("docs").map(name).filter(|page| !listed.contains(page)).collect();
    // This page only leads on, for the topologies that name it.
    assert_eq!(missing, ["docs/switching.md"]);
}

/// One table tells which commit a release is. All other texts use the name of the release.
#[test]
fn only_the_table_of_versions_names_commits() {
    let table = Page::of_manual("formats.md").section("Versions").text;
    for commit in include_str!("../../released/commits.txt").lines() {
        assert!(table.contains(commit), "the table of versions lacks {commit}");
    }
    let changelog = Page::read(Path::new(ROOT).join("CHANGELOG.md"));
    for text in [&table, &changelog.text] {
        assert!(text.contains(env!("CARGO_PKG_VERSION")), "this version is missing in {text}");
    }
    let is_commit = |word: &String| word.len() == 7 && word.chars().all(|char| char.is_ascii_hexdigit());
    for mut page in Page::all().into_iter().chain([changelog]) {
        page.text = page.text.replace(&table, "");
        assert_eq!(page.inline().into_iter().find(is_commit), None, "{}", page.path.display());
    }
}

/// The package has the manual in the same tree as the repository.
#[test]
fn the_package_has_every_page_that_a_text_names() {
    const INSTALLED: &str = "/usr/share/doc/packetboat/";
    let mut search = Command::new("grep");
    search.args(["-rhoE", &format!("{INSTALLED}[A-Za-z0-9_./-]+[a-z0-9]"), "deploy", "docs", "agent/src"]);
    let output = search.current_dir(ROOT).output().unwrap();
    let found = String::from_utf8(output.stdout).unwrap();
    let pages: BTreeSet<&str> = found.lines().filter_map(|path| path.strip_prefix(INSTALLED)).collect();
    let missing: Vec<&str> =
        pages.iter().copied().filter(|page| !Path::new(ROOT).join(page).exists()).collect();
    // `cargo deb` makes this file of CHANGELOG.md.
    assert_eq!(missing, ["changelog.gz"]);
}

/// The reference has every key that the JSON Schema knows.
#[test]
fn every_key_of_a_topology_is_explained() {
    fn keys(schema: &Value, found: &mut BTreeSet<String>) {
        if let Some(properties) = schema["properties"].as_object() {
            found.extend(properties.keys().cloned());
        }
        let parts = schema.as_object().into_iter().flat_map(|map| map.values());
        parts.chain(schema.as_array().into_iter().flatten()).for_each(|part| keys(part, found));
    }
    let schema = fs::read_to_string(Path::new(ROOT).join("deploy/topology.schema.json")).unwrap();
    let mut missing = BTreeSet::new();
    keys(&serde_json::from_str(&schema).unwrap(), &mut missing);
    assert!(missing.len() > 50, "{missing:?}");
    for page in ["topology.md", "senders.md", "security.md", "rules.md", "clusters.md"] {
        let page = Page::of_manual(page);
        let words = page.inline().join(" ");
        let words: BTreeSet<&str> = words.split([' ', ':', ',']).collect();
        missing.retain(|key| !words.contains(key.as_str()));
    }
    assert!(missing.is_empty(), "no page explains {missing:?}");
}

/// A user with the page "First steps", on a host of their own, so that the ports of the page are free.
struct Tutorial {
    page: Page,
    scratch: Scratch,
}

impl Tutorial {
    /// The words of the command that begins so, and what the page shows below it.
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

    /// Runs a command to its end. Returns what it prints, and what the page shows.
    fn run(&self, beginning: &str) -> (String, String) {
        let (mut words, shown) = self.step(beginning);
        if words[1] == "emit" {
            // On a busy machine, the 2 s of the default may pass.
            words.push(format!("--timeout={}s", LIMIT.as_secs()));
        }
        let (succeeded, said) = packetboat(&words, self.scratch.path());
        assert!(succeeded, "{beginning}: {said}");
        (said, shown)
    }

    /// Starts a command in a terminal of its own, and waits until it has printed what the page shows.
    fn start(&self, beginning: &str, terminal: &str) -> Process {
        let (words, shown) = self.step(beginning);
        let mut command = Process::command(binary());
        command.args(&words[1..]).current_dir(self.scratch.path());
        let process = Process::spawn(terminal, &mut command, &self.scratch.path().join(terminal));
        until(LIMIT, beginning, || {
            let log = process.log();
            // The time of a log line is another one.
            let is_printed = |line: &str| log.contains(line.split_once("Z  ").map_or(line, |(_, line)| line));
            when(shown.lines().all(is_printed), log)
        });
        process
    }

    /// Waits until the link has this many waiting metrics, and the status has the lines of the page.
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

    /// Waits until the status has the problem and the state of the link that the page shows.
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
    if !can_make_networks() {
        return;
    }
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

#[test]
fn the_recipe_for_rabbitmq_works_on_debian_12_and_13() {
    let recipe = Page::of_manual("brokers.md").section("Set up RabbitMQ").blocks();
    // The second block is for RabbitMQ 4 only.
    for (kind, blocks) in [(Kind::RabbitMq, &recipe[..1]), (Kind::RabbitMq4, &recipe[..])] {
        if kind.is_passed_over() {
            continue;
        }
        let mut broker = Broker::start(kind);
        broker.control(&["delete_user", broker::LOGIN]);
        let typed =
            blocks.iter().flat_map(|block| commands(&block.text.replace("sea-mail", broker::PASSCODE)));
        for words in typed.filter(|words| words.first().is_some_and(|program| program == "rabbitmqctl")) {
            broker.control(&words[1..].iter().map(String::as_str).collect::<Vec<_>>());
        }
        carries_a_metric(&broker);
    }
}

fn carries_a_metric(broker: &Broker) {
    let (scratch, edge, sink) = (Scratch::new("recipe"), MeshAgentFixture::new("edge"), Sink::alone());
    let mq = broker::topology_entry("mq", broker.address(), &broker::passcode_file(&scratch));
    let agent = edge.entry(&scratch, &["forward: mq"]);
    let consumer = format!("consumers: {{ graphite: {{ from: mq, graphite: '{}' }} }}", sink.address());
    scratch.write("topology.yaml", &format!("mesh: test\nbrokers:\n{mq}agents:\n{agent}{consumer}\n"));
    let _nodes = ["agent edge", "consumer graphite --dead-letters letters"].map(|node| {
        let mut command = Process::command(binary());
        command.args(node.split(' ')).args(["-t", "topology.yaml"]).current_dir(scratch.path());
        Process::spawn(node, &mut command, &scratch.path().join("nodes.log"))
    });
    let points = Points::new("recipe", 1, 1);
    until(LIMIT, "the agent", || plaintext(edge.graphite(), &points, points.all()));
    let missing = || sink.ledger().compare(&points, points.all()).missing.len();
    until(LIMIT, "the metric behind the broker", || when(missing() == 0, "it is missing"));
}

#[test]
fn the_sum_of_the_limits_fits_into_the_unit() {
    let (page, unit) = (
        include_str!("../../../docs/limits.md"),
        include_str!("../../../deploy/systemd/packetboat@.service"),
    );
    let section = page.split("\n## ").find(|section| section.starts_with("The sum")).unwrap();
    let mib = |row: &str| row.rsplit('|').nth(1)?.trim_matches([' ', '*']).parse::<u32>().ok();
    let mut parts: Vec<u32> = section.lines().filter_map(mib).collect();
    let all = parts.pop().unwrap();
    assert_eq!(parts.iter().sum::<u32>(), all);
    let setting = |key: &str| unit.lines().find(|line| line.starts_with(key)).unwrap();
    assert!(page.contains(setting("MemoryMax=")) && page.contains(setting("LimitNOFILE=")));
    let gib: u32 = setting("MemoryMax=").trim_matches(|char: char| !char.is_ascii_digit()).parse().unwrap();
    assert!(all <= gib * 1024);
}
