//! The released versions and the current one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use tests::{packetboat, programs};

/// A version that can be run.
#[derive(Debug, Clone)]
pub(crate) struct Version {
    pub(crate) name: String,
    pub(crate) binary: PathBuf,
}

impl Version {
    pub(crate) fn today() -> Self {
        Self { name: "today".to_owned(), binary: packetboat::binary_path() }
    }

    pub(crate) fn previous() -> Self {
        Self {
            name: "previous".to_owned(),
            binary: programs::previous_release(),
        }
    }
}

/// The `tests/fixtures/released` directory.
pub(crate) fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/released")
}

/// The archive with the spools that this commit wrote.
pub(crate) fn spools(commit: &str) -> PathBuf {
    folder().join(commit).join("spools.tar.gz")
}

/// The released commits, the oldest first.
pub(crate) fn commits() -> Vec<String> {
    include_str!("../../../fixtures/released/commits.txt")
        .lines()
        .map(str::to_owned)
        .collect()
}

#[test]
fn the_list_has_each_commit_with_spools() {
    let names = folder()
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let with_spools: BTreeSet<String> = names.filter(|name| spools(name).is_file()).collect();
    assert!(!with_spools.is_empty(), "{} has no spools", folder().display());
    assert_eq!(BTreeSet::from_iter(commits()), with_spools);
}

/// Runs `test` with a sender and a receiver: the previous release with today's version, in both directions.
pub(crate) fn each_pair(test: impl Fn(&Version, &Version) + Sync) {
    let pairs = [(Version::previous(), Version::today()), (Version::today(), Version::previous())];
    let named = pairs.map(|pair| (format!("{} to {}", pair.0.name, pair.1.name), pair));
    at_once(named, |(sender, receiver)| test(&sender, &receiver));
}

/// Runs all cases at the same time, because they mostly wait. A failure shows the name of its case.
pub(crate) fn at_once<T: Send>(cases: impl IntoIterator<Item = (String, T)>, test: impl Fn(T) + Sync) {
    let test = &test;
    std::thread::scope(|scope| {
        for (name, case) in cases {
            std::thread::Builder::new()
                .name(name)
                .spawn_scoped(scope, move || test(case))
                .unwrap();
        }
    });
}
