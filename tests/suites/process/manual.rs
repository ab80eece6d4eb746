//! Checks the manual: its topologies are valid, its commands parse, and its links resolve.
//!
//! A fenced `yaml` block is a topology or a topology fragment. If another word follows, as in `yaml prometheus.yml`,
//! the block configures another program.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tests::manual::{CodeBlock, ManualPage, REPOSITORY_ROOT, parse_shell_script, run_command_line};
use tests::scratch::ScratchDir;

/// Programs that run another one as the user `packetboat`.
const RUN_AS_USER_PROGRAMS: [&str; 3] = ["sudo", "runuser", "setpriv"];
/// The top-level topology keys. A fragment with only other keys belongs to an agent.
const TOP_LEVEL_KEYS: [&str; 6] = ["mesh:", "queue:", "queues:", "brokers:", "agents:", "consumers:"];

/// Expands a fragment into a complete topology.
fn expand_topology_fragment(fragment: &str) -> String {
    let has_key = |key: &str| fragment.lines().any(|line| line.starts_with(key));
    if has_key("mesh:") {
        return fragment.to_owned();
    }

    let mut text = "mesh: manual\n".to_owned();
    if !has_key("brokers:")
        && ["to: eu", "from: eu"]
            .iter()
            .any(|reference| fragment.contains(reference))
    {
        text += "brokers: { eu: { urls: [stomp://mq.eu.example.net] } }\n";
    }

    if !TOP_LEVEL_KEYS.iter().any(|key| has_key(key)) {
        text += "agents:\n  edge:\n";
        for line in fragment.lines() {
            text += &format!("    {line}\n");
        }
        return text;
    }

    if !has_key("agents:") {
        text += "agents: { edge: {} }\n";
    }
    text + fragment
}

/// Extracts the Packetboat command line. Returns `None` if the command runs another program.
fn extract_packetboat_command(words: &[String]) -> Option<&[String]> {
    let position = words.iter().rposition(|word| word == "packetboat")?;
    if position == 0 {
        return Some(words);
    }

    let is_wrapped = RUN_AS_USER_PROGRAMS.contains(&words[0].as_str());
    // If an option follows, `packetboat` is the user name passed to the wrapper.
    let is_user = words.get(position + 1).is_none_or(|next| next.starts_with('-'));
    if !is_wrapped || is_user {
        return None;
    }

    Some(&words[position..])
}

/// The commands in the page's shell blocks, without their output.
fn shell_scripts(page: &ManualPage) -> Vec<String> {
    let script = |block: CodeBlock| match &*block.kind {
        "sh" => Some(block.text),
        "console" => {
            let command_lines = block.text.lines().filter_map(|line| line.strip_prefix("$ "));
            Some(command_lines.flat_map(|line| [line, "\n"]).collect())
        }
        _ => None,
    };
    page.code_blocks().into_iter().filter_map(script).collect()
}

#[test]
fn every_topology_is_valid() {
    let scratch = ScratchDir::new("manual");
    let mut errors = String::new();
    let mut count = 0;
    for page in ManualPage::all() {
        for block in page.code_blocks().iter().filter(|block| block.kind == "yaml") {
            count += 1;
            let text = expand_topology_fragment(&block.text);
            let file = scratch.write("topology.yaml", &text).display().to_string();
            let check = ["packetboat", "topology", "check", &file].map(str::to_owned);
            if let (false, output) = run_command_line(&check, scratch.path()) {
                errors += &format!("{}:\n{text}{output}\n", page.path.display());
            }
        }
    }

    assert!(errors.is_empty(), "{errors}");
    assert!(count > 10, "only {count} topologies were found");
}

#[test]
fn every_documented_command_parses() {
    let mut errors = String::new();
    let mut count = 0;
    for page in ManualPage::all() {
        let block_commands: Vec<_> = shell_scripts(&page)
            .iter()
            .flat_map(|script| parse_shell_script(script))
            .collect();
        // Prose mentions commands without their required arguments, so append `--help`.
        let with_help = |text: String| parse_shell_script(&(text + " --help")).swap_remove(0);
        let inline_commands = page
            .inline_code()
            .into_iter()
            .filter(|text| text.starts_with("packetboat "))
            .map(with_help);

        for words in block_commands.into_iter().chain(inline_commands) {
            let Some(call) = extract_packetboat_command(&words) else {
                continue;
            };
            count += 1;
            if let Err(error) = agent::cli::check_arguments(call) {
                errors += &format!("{}: {}\n{error}\n", page.path.display(), call.join(" "));
            }
        }
    }

    assert!(errors.is_empty(), "{errors}");
    assert!(count > 50, "only {count} commands were found");
}

/// The guide's commands for a running deployment must fit the topology that its readers have created.
#[test]
fn the_guide_names_the_links_and_ports_of_the_reference_deployment() {
    let scratch = ScratchDir::new("manual");
    let first_step = ManualPage::from_docs("reference-deployment.md").section("1. Write the topology");
    let init = parse_shell_script(&first_step.first_code_block("sh")).pop().unwrap();
    assert!(run_command_line(&init, scratch.path()).0);
    let mesh = topology::Topology::load(&scratch.path().join("topology.yaml")).unwrap();

    let links: Vec<&str> = mesh
        .agents
        .iter()
        .flat_map(|agent| &agent.forward)
        .map(|link| &*link.name)
        .collect();
    let mut tls_ports = Vec::new();
    for node in mesh.nodes() {
        tls_ports.extend(
            node.listen
                .tls_address(topology::model::ListenProtocol::Status)
                .map(|address| address.port()),
        );
    }

    for name in ["monitoring.md", "outage.md", "maintenance.md", "troubleshooting.md"] {
        let page = ManualPage::from_docs(name);
        for words in shell_scripts(&page)
            .iter()
            .flat_map(|script| parse_shell_script(script))
        {
            for (option, value) in words.iter().zip(words.iter().skip(1)) {
                let is_valid = match option.as_str() {
                    "pause" | "resume" | "--link" => links.contains(&value.as_str()),
                    "--site" | "--node" => mesh.nodes().any(|node| node.name == *value),
                    "--url" if !value.starts_with("https://") => {
                        !tls_ports.iter().any(|port| value.contains(&format!(":{port}")))
                    }
                    _ => true,
                };
                assert!(is_valid, "{name}: {}", words.join(" "));
            }
        }
    }
}

/// Topology queries need no running node, so they run verbatim.
#[test]
fn topology_queries_print_the_documented_output() {
    let page = ManualPage::from_docs("reference/topology.md");
    let console_blocks = page.code_blocks().into_iter().filter(|block| block.kind == "console");

    let mut count = 0;
    for block in console_blocks {
        let (command_line, expected_output) = block.text.split_once('\n').unwrap();
        let words = parse_shell_script(command_line.strip_prefix("$ ").unwrap()).swap_remove(0);
        assert_eq!(run_command_line(&words, Path::new(REPOSITORY_ROOT)), (true, expected_output.to_owned()));
        count += 1;
    }
    assert_ne!(count, 0);
}

#[test]
fn every_link_leads_to_a_page_and_a_heading() {
    let mut pages = ManualPage::all();
    pages.extend(ManualPage::read_dir("deploy"));
    pages.extend(ManualPage::read_dir(".").filter(|page| !page.path.ends_with("README.md")));

    let mut broken_links = Vec::new();
    for page in &pages {
        for link in page.links() {
            let (file, anchor) = link.split_once('#').unwrap_or((&link, ""));
            let folder = page.path.parent().unwrap();
            let target = if file.is_empty() {
                page.path.clone()
            } else {
                folder.join(file)
            };
            let is_valid =
                target.exists() && (anchor.is_empty() || ManualPage::read(target).anchors().contains(anchor));
            if !is_valid {
                broken_links.push(format!("{}: {link}", page.path.display()));
            }
        }
    }

    assert!(broken_links.is_empty(), "{broken_links:#?}");
}

#[test]
fn the_index_lists_every_page() {
    let index_links = ManualPage::from_docs("README.md").links();
    for page in ManualPage::all() {
        let is_listed = index_links.iter().any(|link| page.path.ends_with(link));
        assert!(is_listed || page.path.ends_with("README.md"), "the index lacks {}", page.path.display());
    }
}

/// One table maps releases to commits. All other text uses release names.
#[test]
fn only_the_table_of_versions_names_commits() {
    let table = ManualPage::from_docs("reference/upgrade.md").section("Versions").text;
    for commit in include_str!("../../fixtures/released/commits.txt").lines() {
        assert!(table.contains(commit), "the table of versions lacks {commit}");
    }

    let changelog = ManualPage::read(Path::new(REPOSITORY_ROOT).join("CHANGELOG.md"));
    for text in [&table, &changelog.text] {
        assert!(text.contains(env!("CARGO_PKG_VERSION")), "this version is missing in {text}");
    }

    let is_commit = |word: &String| word.len() == 7 && word.chars().all(|char| char.is_ascii_hexdigit());
    for mut page in ManualPage::all().into_iter().chain([changelog]) {
        page.text = page.text.replace(&table, "");
        assert_eq!(page.inline_code().into_iter().find(is_commit), None, "{}", page.path.display());
    }
}

/// The package installs the manual with the same layout as the repository.
#[test]
fn the_package_has_every_page_that_a_text_names() {
    const INSTALLED: &str = "/usr/share/doc/packetboat/";
    let mut search = Command::new("grep");
    search.args(["-rhoE", &format!("{INSTALLED}[A-Za-z0-9_./-]+[a-z0-9]"), "deploy", "docs", "agent"]);
    let output = search.current_dir(REPOSITORY_ROOT).output().unwrap();
    let paths = String::from_utf8(output.stdout).unwrap();

    let pages: BTreeSet<&str> = paths
        .lines()
        .filter_map(|path| path.strip_prefix(INSTALLED))
        .collect();
    let missing: Vec<&str> = pages
        .iter()
        .copied()
        .filter(|page| !Path::new(REPOSITORY_ROOT).join(page).exists())
        .collect();
    // `cargo deb` generates this file from CHANGELOG.md.
    assert_eq!(missing, ["changelog.gz"]);
}

/// The reference documents every key in the JSON Schema.
#[test]
fn every_key_of_a_topology_is_explained() {
    fn collect_keys(schema: &Value, keys: &mut BTreeSet<String>) {
        if let Some(properties) = schema["properties"].as_object() {
            keys.extend(properties.keys().cloned());
        }

        match schema {
            Value::Object(fields) => {
                for field in fields.values() {
                    collect_keys(field, keys);
                }
            }
            Value::Array(items) => {
                for item in items {
                    collect_keys(item, keys);
                }
            }
            _ => {}
        }
    }

    let schema = fs::read_to_string(Path::new(REPOSITORY_ROOT).join("deploy/topology.schema.json")).unwrap();
    let mut missing = BTreeSet::new();
    collect_keys(&serde_json::from_str(&schema).unwrap(), &mut missing);
    assert!(missing.len() > 50, "{missing:?}");

    for page in ["topology.md", "inputs.md", "security.md", "rules.md", "aggregation.md", "databases.md"] {
        let page = ManualPage::from_docs(&format!("reference/{page}"));
        let words = page.inline_code().join(" ");
        let words: BTreeSet<&str> = words.split([' ', ':', ',']).collect();
        missing.retain(|key| !words.contains(key.as_str()));
    }
    assert!(missing.is_empty(), "no page explains {missing:?}");
}

#[test]
fn the_sum_of_the_limits_fits_into_the_unit() {
    let page = include_str!("../../../docs/internals/limits.md");
    let unit = include_str!("../../../deploy/systemd/packetboat@.service");

    let section = page
        .split("\n## ")
        .find(|section| section.starts_with("Worst-case memory"))
        .unwrap();
    let parse_mib = |row: &str| row.rsplit('|').nth(1)?.trim_matches([' ', '*']).parse::<u32>().ok();
    let mut limits_mib: Vec<u32> = section.lines().filter_map(parse_mib).collect();
    let total_mib = limits_mib.pop().unwrap();
    assert_eq!(limits_mib.iter().sum::<u32>(), total_mib);

    let setting = |key: &str| unit.lines().find(|line| line.starts_with(key)).unwrap();
    assert!(page.contains(setting("MemoryMax=")) && page.contains(setting("LimitNOFILE=")));
    let max_gib: u32 = setting("MemoryMax=")
        .trim_matches(|char: char| !char.is_ascii_digit())
        .parse()
        .unwrap();
    assert!(total_mib <= max_gib * 1024);
}

#[test]
fn cargo_the_packages_and_the_changelog_agree_on_the_version() {
    let version = env!("CARGO_PKG_VERSION");
    let read = |file: &str| fs::read_to_string(Path::new(REPOSITORY_ROOT).join(file)).unwrap();

    let changelog = read("CHANGELOG.md");
    let newest_heading = changelog.lines().find(|line| line.starts_with("## ")).unwrap();
    assert!(newest_heading.starts_with(&format!("## {version}, 20")), "{newest_heading}");
    assert!(read("deploy/debian/changelog").starts_with(&format!("packetboat ({version}-1) ")));
    assert!(read("deploy/kubernetes/kustomization.yaml").contains(&format!("newTag: {version}\n")));

    // The manual names packages and images, such as `packetboat_1.2.3-1_amd64.deb`.
    for page in ["install", "reference-deployment", "reference/platforms"] {
        for suffix in read(&format!("docs/{page}.md")).split("packetboat").skip(1) {
            if let [b'_' | b'-' | b':', b'0'..=b'9', b'.', b'0'..=b'9', ..] = suffix.as_bytes() {
                assert!(suffix[1..].starts_with(version), "{page}: packetboat{suffix}");
            }
        }
    }
}
