//! Tests the `topology` commands against a host with running agents, and against a real JSON Schema validator.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use tests::certificates::CertificateAuthority;
use tests::clients::load::send_plaintext;
use tests::deployment::Deployment;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::python::python_path;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs `packetboat topology` with these arguments. Returns its exit code and standard output.
fn run_topology_command(arguments: &[&str]) -> (Option<i32>, String) {
    let output = run_packetboat(&[&["topology"], arguments].concat());
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

#[test]
fn a_check_of_a_host_finds_what_would_stop_its_nodes() {
    let scratch = ScratchDir::new("check-node");
    let authority = CertificateAuthority::new(scratch.path(), "ca");
    let certificate = authority.issue("hub", &["IP:127.0.0.1"], 30);
    let [stomp, http, graphite] = std::array::from_fn(|_| TestPort::reserve());

    let dir = scratch.path().display();
    let text = format!(
        "mesh: test
agents:
  hub:
    listen: {{ stomp+tls: \"{}\", http: \"{}\" }}
    tls: {{ cert: {}, key: {} }}
    spool: {{ dir: {dir}/hub, max_size: 64MiB }}
  edge:
    listen: {{ graphite: \"{}\" }}
    spool: {{ dir: {dir}/edge, max_size: 64MiB }}
    forward: {{ to: hub, tls: {{ ca: {} }} }}
",
        stomp.address(),
        http.address(),
        certificate.cert.display(),
        certificate.key.display(),
        graphite.address(),
        authority.cert_path().display(),
    );
    let file = scratch.write("topology.yaml", &text);
    let check = |node| run_topology_command(&["check", file.to_str().unwrap(), "--node", node]);
    let _hub = PacketboatProcess::start_agent("hub", &file, http.address(), &scratch);

    let (code, stdout) = check("hub");
    assert!(code == Some(0) && stdout.contains("is in use by this node, process "), "{stdout}");
    let (code, stdout) = check("edge");
    assert!(code == Some(0) && stdout.contains("certificate is valid, login succeeded"), "{stdout}");

    let other_listener = TcpListener::bind(graphite.address()).unwrap();
    let (code, stdout) = check("edge");
    assert!(code == Some(1) && stdout.contains("another program is using this port"), "{stdout}");
    drop(other_listener);

    authority.issue("hub", &["DNS:elsewhere.test"], 30);
    poll_until(WAIT_TIMEOUT, "a fault of the upstream's identity", || {
        let (code, stdout) = check("edge");
        ok_if(
            code == Some(1) && stdout.contains("FAULT  upstream") && stdout.contains("elsewhere.test"),
            stdout,
        )
    });
}

#[test]
fn each_subcommand_accepts_its_file_with_and_without_the_flag() {
    let scratch = ScratchDir::new("one-way");
    let text = "mesh: m\nagents: { a: { host: a.example.net, forward: eu } }\nbrokers: { eu: { urls: [stomp://mq.example.net] } }";
    let file = scratch.write("topology.yaml", text).display().to_string();

    for words in [
        &["check"][..],
        &["flows"],
        &["graph"],
        &["route", "web.load"],
        &["targets", "--on", "a.example.net"],
    ] {
        let result = run_topology_command(&[words, &["-t", &file]].concat());
        assert!(result.0 == Some(0) && !result.1.is_empty(), "{words:?}: {result:?}");
        assert_eq!(run_topology_command(&[words, &[&file]].concat()), result, "{words:?}");
        assert_eq!(run_topology_command(&[words, &[&file, "-t", &file]].concat()).0, Some(2), "{words:?}");
    }
}

/// The validator that editors and CI use.
#[test]
fn every_shipped_topology_fits_the_json_schema() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let catalogue = fs::read_to_string(root.join("topology/examples/catalogue.yaml")).unwrap();
    let scratch = ScratchDir::new("schema");
    let wrong = scratch.write("wrong.yaml", "mesh: m\nagents: { edge: { forwrad: { to: eu } } }\n");
    let schema = root.join("deploy/topology.schema.json");

    let validate = |files: &[PathBuf]| {
        let mut check = Command::new(python_path());
        check
            .args(["-m", "check_jsonschema", "--schemafile"])
            .arg(&schema)
            .args(files);
        let output = check.output().expect("tests/run installs check-jsonschema");
        (output.status.success(), String::from_utf8_lossy(&output.stdout).into_owned())
    };

    let examples = fs::read_dir(root.join("topology/examples"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let mut files: Vec<_> = examples.collect();
    // A `#` that is not followed by a space starts an example.
    let with_examples: String = catalogue
        .lines()
        .map(|line| {
            let (indent, rest) = line.split_at(line.len() - line.trim_start().len());
            let example = rest
                .strip_prefix('#')
                .filter(|example| example.starts_with(|char| char != ' '));
            format!("{indent}{}\n", example.unwrap_or(rest))
        })
        .collect();
    files.extend([root.join("deploy/topology.yaml"), scratch.write("all.yaml", &with_examples)]);

    let (is_valid, stdout) = validate(&files);
    assert!(is_valid, "{stdout}");

    let (is_valid, stdout) = validate(&[wrong]);
    assert!(!is_valid && stdout.contains("forwrad"), "{stdout}");
}

/// The number after `words` in the output of a plan.
fn parse_number_after(words: &str, plan: &str) -> f64 {
    let word = plan.split_once(words).and_then(|(_, rest)| rest.split(' ').next());
    let number = word.and_then(|word| word.replace(',', "").parse().ok());
    number.unwrap_or_else(|| panic!("no number behind `{words}` in {plan}"))
}

#[test]
fn a_plan_reports_how_much_a_smaller_limit_drops() {
    const LINES: usize = 40_000;
    let deployment = Deployment::new("plan", &["edge"]);
    let edge = deployment.node("edge");
    let scratch = deployment.scratch();
    let closed_port = TestPort::reserve();

    let text = |spool: &str, link: &str| {
        let to = format!("to: 'graphite://{}'", closed_port.address());
        let forward = format!("forward: [{{ name: a, {to} }}, {{ name: b, {to}, {link} }}]");
        let entry = deployment.agent_entry("edge").spool_limits(spool);
        deployment.topology().custom_agent(&entry, &[&forward]).to_yaml()
    };
    let file = scratch.write("topology.yaml", &text("", ""));
    let plan = |new: &str| {
        let new = scratch.write("new.yaml", new);
        run_topology_command(&["plan", file.to_str().unwrap(), new.to_str().unwrap()]).1
    };

    let with_link_limit = text("", "max_size: 16MiB");
    let with_spool_limit = text("max_size: 16MiB, when_full: drop_oldest", "");
    assert!(plan(&with_link_limit).contains("run this on the node's host to see metric counts"));

    let mut agent = deployment.start_agent("edge", &file);
    let points = TestPoints::incompressible("plan", LINES);
    send_plaintext(edge.graphite_address(), &points, points.all()).unwrap();

    let stdout = plan(&text("", "max_age: 1h"));
    assert!(stdout.contains("queued for more than 1h: currently none of 40,000 waiting metrics"), "{stdout}");
    let stdout = plan(&text("max_size: 16MiB", ""));
    assert!(stdout.contains("backpressure starts immediately, with 40,000 waiting metrics"), "{stdout}");
    let planned_backlog = [&with_link_limit, &with_spool_limit]
        .map(|new| LINES as f64 - parse_number_after("currently about ", &plan(new)));

    // Both limits take effect when more metrics arrive. The new metrics are the same size as the old ones, so the
    // remaining count matches the plan.
    for (new, link, planned_backlog) in
        [(&with_link_limit, "b", planned_backlog[0]), (&with_spool_limit, "a", planned_backlog[1])]
    {
        agent.terminate(WAIT_TIMEOUT);
        agent = deployment.start_agent("edge", &scratch.write("topology.yaml", new));
        send_plaintext(edge.graphite_address(), &points, 0..LINES * 3 / 5).unwrap();
        poll_until(WAIT_TIMEOUT, "the backlog that the plan has left", || {
            let backlog = agent.backlog(link) as f64;
            ok_if(
                (backlog / planned_backlog - 1.0).abs() < 0.1,
                format!("{backlog} metrics instead of {planned_backlog}"),
            )
        });
    }
}
