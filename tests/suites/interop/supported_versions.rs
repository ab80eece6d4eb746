//! The manual's "Tested with" tables list the programs and versions that the tests run.

use std::collections::BTreeMap;

use tests::programs::package_version;
use tests::servers::broker::{self, Broker};
use tests::servers::remote_write;

const PAGES: [&str; 2] =
    [include_str!("../../../docs/brokers.md"), include_str!("../../../docs/databases.md")];

/// Major and minor, such as 3.10.
type Version = (u32, u32);

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13", without = "testing"), ignore)]
fn the_manual_names_what_the_tests_run() {
    let [mut table, mut actual] = [in_the_tables(), installed()];
    for versions in table.values_mut().chain(actual.values_mut()) {
        versions.sort_unstable();
    }

    assert_eq!(table.keys().collect::<Vec<_>>(), actual.keys().collect::<Vec<_>>());
    for (program, versions) in &actual {
        let documented = &table[program];
        // Debian testing moves to newer versions, so the table may list an older minor version.
        let is_right =
            |(documented, actual): (&Version, &Version)| documented.0 == actual.0 && documented.1 <= actual.1;
        assert!(
            documented.len() == versions.len() && documented.iter().zip(versions).all(is_right),
            "the table names {program} {documented:?}, but the tests run {versions:?}"
        );
    }
}

fn in_the_tables() -> BTreeMap<String, Vec<Version>> {
    let mut versions = BTreeMap::new();
    for page in PAGES {
        let section = page.split("\n## ").find(|section| section.starts_with("Tested with\n")).unwrap();

        // The first row is the header.
        for row in section.lines().filter(|line| line.starts_with("| ")).skip(1) {
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            versions.insert(cells[1].to_owned(), cells[2].split(", ").map(version).collect());
        }
    }
    versions
}

fn installed() -> BTreeMap<String, Vec<Version>> {
    let mut versions =
        BTreeMap::from([("carbon-cache".to_owned(), vec![version(&package_version("graphite-carbon"))])]);
    let mut add = |program: &str, text: &str| {
        versions.entry(program.to_owned()).or_default().push(version(text));
    };

    for kind in broker::Kind::all() {
        let program = match kind {
            broker::Kind::RabbitMq | broker::Kind::RabbitMq4 => "RabbitMQ",
            broker::Kind::ActiveMq => "ActiveMQ Classic",
            broker::Kind::Artemis => "Artemis",
        };
        let session = Broker::shared(kind).connect();
        add(program, session.server().split_once('/').unwrap().1);
    }

    for kind in remote_write::Kind::all() {
        let program = match kind {
            remote_write::Kind::Prometheus | remote_write::Kind::Prometheus3 => "Prometheus",
            remote_write::Kind::VictoriaMetrics | remote_write::Kind::NewVictoriaMetrics => "VictoriaMetrics",
        };
        add(program, &kind.version());
    }

    versions
}

fn version(text: &str) -> Version {
    let mut numbers = text.split(|c: char| !c.is_ascii_digit()).map(|number| number.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}
