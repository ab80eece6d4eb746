//! The manual's "Tested with" tables list the programs and versions that the tests run.

use std::collections::BTreeMap;

use tests::programs::package_version;
use tests::servers::broker::{self, BrokerServer};
use tests::servers::remote_write;

const PAGES: [&str; 2] = [
    include_str!("../../../docs/reference/brokers.md"),
    include_str!("../../../docs/reference/databases.md"),
];

/// Major and minor, such as 3.10.
type MajorMinorVersion = (u32, u32);

#[test]
#[cfg_attr(any(without = "artemis", without = "debian13", without = "testing"), ignore)]
fn the_manual_names_what_the_tests_run() {
    let [mut table, mut actual] = [documented_versions(), installed_versions()];
    for versions in table.values_mut().chain(actual.values_mut()) {
        versions.sort_unstable();
    }

    assert_eq!(table.keys().collect::<Vec<_>>(), actual.keys().collect::<Vec<_>>());
    for (program, versions) in &actual {
        let documented = &table[program];
        // Debian testing moves to newer versions, so the table may list an older minor version.
        let is_right = |(documented, actual): (&MajorMinorVersion, &MajorMinorVersion)| {
            documented.0 == actual.0 && documented.1 <= actual.1
        };
        assert!(
            documented.len() == versions.len() && documented.iter().zip(versions).all(is_right),
            "the table names {program} {documented:?}, but the tests run {versions:?}"
        );
    }
}

fn documented_versions() -> BTreeMap<String, Vec<MajorMinorVersion>> {
    let mut versions = BTreeMap::new();
    for page in PAGES {
        let section = page
            .split("\n## ")
            .find(|section| section.starts_with("Tested with\n"))
            .unwrap();

        // The first row is the header.
        for row in section.lines().filter(|line| line.starts_with("| ")).skip(1) {
            let cells: Vec<&str> = row.split('|').map(str::trim).collect();
            versions.insert(cells[1].to_owned(), cells[2].split(", ").map(parse_version).collect());
        }
    }
    versions
}

fn installed_versions() -> BTreeMap<String, Vec<MajorMinorVersion>> {
    let mut versions = BTreeMap::from([(
        "carbon-cache".to_owned(),
        vec![parse_version(&package_version("graphite-carbon"))],
    )]);
    let mut add = |program: &str, text: &str| {
        versions
            .entry(program.to_owned())
            .or_default()
            .push(parse_version(text));
    };

    for kind in broker::BrokerKind::all() {
        let program = match kind {
            broker::BrokerKind::RabbitMq | broker::BrokerKind::RabbitMq4 => "RabbitMQ",
            broker::BrokerKind::ActiveMq => "ActiveMQ Classic",
            broker::BrokerKind::Artemis => "Artemis",
        };
        let session = BrokerServer::shared(kind).connect();
        add(program, session.server_header().split_once('/').unwrap().1);
    }

    for kind in remote_write::DatabaseProduct::all() {
        let program = match kind {
            remote_write::DatabaseProduct::Prometheus | remote_write::DatabaseProduct::Prometheus3 => {
                "Prometheus"
            }
            remote_write::DatabaseProduct::VictoriaMetrics
            | remote_write::DatabaseProduct::NewVictoriaMetrics => "VictoriaMetrics",
        };
        add(program, &kind.version());
    }

    versions
}

fn parse_version(text: &str) -> MajorMinorVersion {
    let mut numbers = text
        .split(|c: char| !c.is_ascii_digit())
        .map(|number| number.parse().unwrap());
    (numbers.next().unwrap(), numbers.next().unwrap())
}
