//! A real Prometheus and an agent scrape the same generated pages, and their databases get the same series.
//! docs/reference/inputs.md lists the differences.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::time::Duration;

use fastrand::Rng;
use tests::deployment::Deployment;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
const PAGE_HEAD: &str = "HTTP/1.1 200 OK\r\nContent-Type: text/plain; version=0.0.4\r\nConnection: close\r\n";

const LABELS: [&str; 7] = ["a", "B_1", "name", "job", "instance", "exported_job", "le"];
const LABEL_VALUES: [&str; 10] =
    ["", "x", "a b", "a;b=c", "~x", "é北京", r#"q\"\\\n"#, r"dir\file", "}#,", " "];
const VALUES: [&str; 11] =
    ["0", "-0", "1.5", "+7", ".5", "1e21", "-2.5E-3", "0.1234567890123456789", "NaN", "+Inf", "-Inf"];
const INVALID_LINES: [&str; 6] = ["heap-worker 1", "x 1,5", "x{a=1} 2", r#"x{a="1",a="2"} 3"#, "x", "<html>"];

/// The distinct values of each series of a target, without its `instance`.
type TargetSeries = BTreeMap<String, BTreeSet<String>>;

fn random_sample(number: usize, random: &mut Rng) -> String {
    let mut pick = |choices: &[&'static str]| choices[random.usize(..choices.len())];

    let mut labels = Vec::new();
    for label in LABELS {
        if pick(&["", "", "set"]) == "set" {
            labels.push(format!("{label}{}=\"{}\"", pick(&["", " "]), pick(&LABEL_VALUES)));
        }
    }
    let labels = match labels.len() {
        0 => pick(&["", "{}"]).to_owned(),
        _ => format!("{{{}{}}}", labels.join(pick(&[",", ", "])), pick(&["", ","])),
    };

    let comment = pick(&["", "", "\n", "# a comment\n"]);
    format!(
        "{comment}{}{number}{labels}{}{}\n",
        pick(&["m", "_m", "job:m:"]),
        pick(&[" ", "\t", "  "]),
        pick(&VALUES)
    )
}

fn random_page(samples: usize, random: &mut Rng) -> String {
    (0..samples).map(|number| random_sample(number, random)).collect()
}

fn complete_response(page: &str) -> String {
    format!("{PAGE_HEAD}Content-Length: {}\r\n\r\n{page}", page.len())
}

/// Answers every request with `response`.
fn serve(response: String) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            BufReader::new(&client)
                .lines()
                .map_while(Result::ok)
                .find(String::is_empty);
            client.write_all(response.as_bytes()).ok();
        }
    });
    address
}

/// Waits for the first scrape of `target`.
fn scraped_series(database: &DatabaseServer, target: SocketAddr) -> TargetSeries {
    // Both programs store `up` last.
    poll_until(WAIT_TIMEOUT, "a scrape", || {
        ok_if(
            !database
                .query_samples(&format!("up{{instance='{target}'}}[1h]"))
                .is_empty(),
            target,
        )
    });

    let samples = database.query_samples(&format!("{{instance='{target}',__name__!~'scrape_.*'}}[1h]"));
    let without_times = samples.into_iter().map(|(name, values)| {
        (name.replace(&format!(";instance={target}"), ""), values.values().map(f64::to_string).collect())
    });
    without_times.collect()
}

fn assert_same_series(actual: &TargetSeries, expected: &TargetSeries) {
    let difference = |one: &TargetSeries, other: &TargetSeries| {
        format!(
            "{:?}",
            Vec::from_iter(
                one.iter()
                    .filter(|(name, values)| other.get(*name) != Some(values))
                    .take(5)
            )
        )
    };
    assert!(
        actual == expected,
        "lacks {}\nand has {}",
        difference(expected, actual),
        difference(actual, expected)
    );
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn prometheus_stores_the_same_series_of_the_same_pages() {
    let mut random = Rng::with_seed(119);
    let page = random_page(500, &mut random);
    let valid_target = serve(complete_response(&page));
    let (first_half, _) = page.split_at(page.floor_char_boundary(page.len() / 2));

    let working_targets = [
        valid_target,
        serve(complete_response(&random_page(6000, &mut random))),
        serve(format!("{PAGE_HEAD}\r\n{}", random_page(50, &mut random).trim_end())),
        serve(format!(
            "HTTP/1.1 307 Temporary Redirect\r\nLocation: //{valid_target}/\r\nConnection: close\r\n\r\n"
        )),
    ];
    let broken_targets = [
        format!("{PAGE_HEAD}Content-Length: {}\r\n\r\n{first_half}", page.len()),
        format!("{PAGE_HEAD}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{page}\r\n", page.len()),
        complete_response(&page).replace("200 OK", "500 Internal Server Error"),
        complete_response("<html>\n<p>Please log in</p>\n</html>\n"),
        "HTTP/1.1 302 Found\r\nLocation: /metrics\r\nConnection: close\r\n\r\n".to_owned(),
    ]
    .map(serve);
    let targets_with_an_invalid_line =
        INVALID_LINES.map(|line| serve(complete_response(&format!("{page}{line}\n"))));

    let targets = [&working_targets[..], &broken_targets, &targets_with_an_invalid_line].concat();
    let targets = Vec::from_iter(targets.iter().map(SocketAddr::to_string));
    let scrape_config = format!(
        "scrape_configs: [{{ job_name: j, scrape_interval: 10s, static_configs: [{{ targets: {targets:?} }}] }}]"
    );
    let oracle = DatabaseServer::start_with(DatabaseProduct::Prometheus3, &scrape_config);

    let database = DatabaseServer::start(DatabaseProduct::Prometheus3);
    let deployment = Deployment::new("scrape-parity", &["edge"]);
    let poll = format!("poll: {{ prometheus: {targets:?}, job: j, every: 1h }}");
    let forward = format!("forward: {{ name: db, to: 'prometheus+http://{}' }}", database.address());
    let topology = deployment.topology().agent("edge", &[&poll, &forward]).write();
    let _edge = deployment.start_agent("edge", &topology);

    for target in working_targets {
        let expected = scraped_series(&oracle, target);
        assert!(expected.len() > 50, "{expected:?}");
        assert_same_series(&scraped_series(&database, target), &expected);
    }

    let failed_scrape = TargetSeries::from([("up;job=j".to_owned(), ["0".to_owned()].into())]);
    for target in broken_targets {
        assert_same_series(&scraped_series(&oracle, target), &failed_scrape);
        assert_same_series(&scraped_series(&database, target), &failed_scrape);
    }

    // Prometheus discards the whole page, and the agent only that line.
    for target in targets_with_an_invalid_line {
        assert_same_series(&scraped_series(&oracle, target), &failed_scrape);
        assert_same_series(&scraped_series(&database, target), &scraped_series(&oracle, valid_target));
    }
}
