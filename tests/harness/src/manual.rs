//! Reads the pages of the manual, so that tests can check and run their examples.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::packetboat::binary_path;

/// The root of the repository.
pub const REPOSITORY_ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// A page of the manual.
pub struct ManualPage {
    /// Its file.
    pub path: PathBuf,
    /// Its content.
    pub text: String,
}

impl ManualPage {
    /// Reads a Markdown file.
    pub fn read(path: PathBuf) -> Self {
        let text = fs::read_to_string(&path).unwrap();
        Self { path, text }
    }

    /// Reads a page in `docs/`.
    pub fn from_docs(file: &str) -> Self {
        Self::read(Path::new(REPOSITORY_ROOT).join("docs").join(file))
    }

    /// README.md and all pages in `docs/`.
    pub fn all() -> Vec<Self> {
        let mut pages = vec![Self::read(Path::new(REPOSITORY_ROOT).join("README.md"))];
        for dir in ["docs", "docs/reference", "docs/internals"] {
            pages.extend(Self::read_dir(dir));
        }
        pages
    }

    /// Reads all pages in a repository directory.
    pub fn read_dir(dir: &str) -> impl Iterator<Item = Self> {
        let paths = fs::read_dir(Path::new(REPOSITORY_ROOT).join(dir))
            .unwrap()
            .map(|entry| entry.unwrap().path());
        paths
            .filter(|path| path.extension().is_some_and(|extension| extension == "md"))
            .map(Self::read)
    }

    /// Its fenced blocks.
    pub fn code_blocks(&self) -> Vec<CodeBlock> {
        let mut blocks = Vec::new();
        // Prose and blocks alternate between the fences.
        for block in self.text.split("\n```").skip(1).step_by(2) {
            if let Some((kind, text)) = block.split_once('\n') {
                blocks.push(CodeBlock { kind: kind.to_owned(), text: format!("{text}\n") });
            }
        }
        blocks
    }

    /// The text of the first block of this kind.
    pub fn first_code_block(&self, kind: &str) -> String {
        let block = self.code_blocks().into_iter().find(|block| block.kind == kind);
        block
            .unwrap_or_else(|| panic!("{} lacks a block `{kind}`", self.path.display()))
            .text
    }

    /// The section under a level-two heading.
    pub fn section(&self, heading: &str) -> Self {
        let text = self
            .text
            .split("\n## ")
            .find(|section| section.lines().next() == Some(heading));
        let text = text.unwrap_or_else(|| panic!("{} lacks `{heading}`", self.path.display()));
        Self { path: self.path.clone(), text: text.to_owned() }
    }

    /// The text without its fenced blocks.
    pub fn prose(&self) -> String {
        self.text.split("\n```").step_by(2).collect()
    }

    /// The inline code spans.
    pub fn inline_code(&self) -> Vec<String> {
        self.prose()
            .split('`')
            .skip(1)
            .step_by(2)
            .map(str::to_owned)
            .collect()
    }

    /// The page's explicit anchors, and the heading anchors that GitHub generates.
    pub fn anchors(&self) -> BTreeSet<String> {
        let prose = self.prose();
        let headings = prose.lines().filter(|line| line.starts_with('#'));
        let explicit_anchors = prose
            .split("<a name=\"")
            .skip(1)
            .filter_map(|rest| rest.split('"').next());
        headings
            .map(heading_anchor)
            .chain(explicit_anchors.map(str::to_owned))
            .collect()
    }

    /// The targets of its links.
    pub fn links(&self) -> Vec<String> {
        let prose = self.prose();
        let targets = prose.split("](").skip(1).filter_map(|link| link.split(')').next());
        targets
            .filter(|target| !target.contains("://"))
            .map(str::to_owned)
            .collect()
    }
}

/// A fenced block.
pub struct CodeBlock {
    /// The info string after the opening fence.
    pub kind: String,
    /// Its content.
    pub text: String,
}

fn heading_anchor(heading: &str) -> String {
    let text = heading.trim_start_matches('#').trim().to_lowercase();
    text.chars()
        .filter(|char| char.is_alphanumeric() || " -_".contains(*char))
        .map(|char| if char == ' ' { '-' } else { char })
        .collect()
}

/// Splits a shell script into simple commands and their words. Supports quotes, comments, redirections and
/// here-documents.
pub fn parse_shell_script(script: &str) -> Vec<Vec<String>> {
    let script = script.replace("\\\n", " ");
    let mut commands = Vec::new();
    let mut lines = script.lines();
    while let Some(line) = lines.next() {
        commands.extend(parse_shell_line(line));

        // Skip the content of a here-document.
        if let Some((_, delimiter)) = line.split_once("<<'") {
            let delimiter = delimiter.trim_end_matches('\'');
            let is_terminated = lines.any(|content| content == delimiter);
            assert!(is_terminated, "`{line}` has no end");
        }
    }
    commands
}

fn parse_shell_line(line: &str) -> Vec<Vec<String>> {
    let mut commands = Vec::new();
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    let mut open_quote = None;

    // The extra space ends the last word.
    for char in line.chars().chain([' ']) {
        match (open_quote, char) {
            (Some(quote), _) if char == quote => open_quote = None,
            (None, '\'' | '"') => {
                open_quote = Some(char);
                // Even empty quotes are a word.
                word.get_or_insert_default();
            }
            (None, '#') if word.is_none() => break,
            (None, ' ' | '&' | '|' | ';' | '<' | '>') => {
                if let Some(word) = word.take() {
                    words.push(word);
                }
                match char {
                    ' ' => {}
                    '<' | '>' => words.push(char.to_string()),
                    _ => commands.push(std::mem::take(&mut words)),
                }
            }
            _ => word.get_or_insert_default().push(char),
        }
    }
    commands.push(words);

    // A redirection ends the arguments in every command here.
    for words in &mut commands {
        if let Some(redirection) = words.iter().position(|word| word == "<" || word == ">") {
            words.truncate(redirection);
        }
    }
    commands
}

/// Runs a `packetboat` command line in `dir`. Returns whether it succeeded, and its output.
pub fn run_command_line(words: &[String], dir: &Path) -> (bool, String) {
    let output = Command::new(binary_path())
        .args(&words[1..])
        .current_dir(dir)
        .output()
        .unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    (output.status.success(), text)
}
