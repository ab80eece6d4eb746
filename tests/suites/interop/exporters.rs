//! Scrapes a real node_exporter that requires a login, and a real blackbox exporter.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::time::Duration;

use tests::deployment::Deployment;
use tests::deployment::all_inputs::AllInputsAgent;
use tests::packetboat::run_packetboat;
use tests::ports::TestPort;
use tests::scratch::ScratchDir;
use tests::servers::exporter::{start_exporter, start_node_exporter};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The bcrypt hash of `sea-mail`.
const PASSCODE_HASH: &str = "$2b$04$abcdefghijklmnopqrstuubNPBn677OSXEHNRUKq8b6q7.//wJQDq";

fn wait_for_stored_line(agent: &AllInputsAgent, line: &str) {
    poll_until(WAIT_TIMEOUT, line, || {
        ok_if(agent.stored_lines().contains(line), agent.stored_lines() + &agent.problems_text())
    });
}

#[test]
fn an_exporter_may_require_a_login() {
    let scratch = ScratchDir::new("login");
    let port = TestPort::reserve();
    let address = port.address();
    let passcode = scratch.write("passcode", "sea-mail\n");
    let users = scratch.write("web.yaml", &format!("basic_auth_users: {{ web: '{PASSCODE_HASH}' }}"));
    let arguments =
        ["--collector.disable-defaults", "--collector.time", "--web.config.file", users.to_str().unwrap()];
    let _exporter = start_node_exporter(&arguments, address, &scratch);

    let poll = format!(
        "poll: [{{ prometheus: '{address}', login: web, passcode_file: {} }}, {{ prometheus: '{address}/metrics?anonymous' }}]",
        passcode.display()
    );
    let agent = AllInputsAgent::start(scratch, &[&poll]);

    wait_for_stored_line(&agent, &format!("node_time_seconds;instance={address} "));
    wait_for_stored_line(&agent, &format!("up;instance={address}/metrics?anonymous 0 "));
    poll_until(WAIT_TIMEOUT, "the remedy", || {
        ok_if(agent.problems_text().contains("'login' and 'passcode_file'"), agent.problems_text())
    });
}

/// The target accepts connections but never responds. The agent passes its scrape timeout to the exporter.
#[test]
fn a_probe_of_a_dead_target_reports_the_target() {
    let scratch = ScratchDir::new("probe");
    let port = TestPort::reserve();
    let dead_target = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = port.address();
    let modules = scratch.write("blackbox.yaml", "modules: { http_2xx: { prober: http } }");
    let _exporter = start_exporter(
        "prometheus-blackbox-exporter",
        &["--config.file", modules.to_str().unwrap()],
        address,
        &scratch,
    );

    let probe = format!("{address}/probe?target=http://{}/", dead_target.local_addr().unwrap());
    let poll = format!("poll: {{ prometheus: '{probe}', every: 10s }}");
    let agent = AllInputsAgent::start(scratch, &[&poll]);
    wait_for_stored_line(&agent, &format!("probe_success;instance={probe} 0 "));
    wait_for_stored_line(&agent, &format!("up;instance={probe} 1 "));

    let text = format!(
        "mesh: m\nagents: {{ a: {{ poll: {{ prometheus: '{address}/probe?module=typo&target=x' }} }} }}"
    );
    let topology = agent.scratch().write("typo.yaml", &text);
    let output = run_packetboat(&["topology", "check", topology.to_str().unwrap(), "--node", "a"]);
    assert!(
        tests::packetboat::lossy_text(&output.stdout).contains("400 Bad Request: \"Unknown module"),
        "{output:?}"
    );
}

/// Simulates an endpoint that is served by a Windows script and requires a bearer token.
#[test]
fn a_response_with_a_bom_and_latin1_is_read_and_the_line_is_named() {
    let scratch = ScratchDir::new("page");
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let token = scratch.write("token", "\u{feff}sea-mail \r\n");
    let poll = format!("poll: {{ prometheus: '{address}', passcode_file: {}, every: 1h }}", token.display());
    let agent = AllInputsAgent::start(scratch, &[&poll]);

    let (mut client, _) = listener.accept().unwrap();
    let head: Vec<String> = BufReader::new(&client)
        .lines()
        .map(Result::unwrap)
        .take_while(|line| !line.is_empty())
        .collect();
    assert!(head.contains(&"authorization: Bearer sea-mail".to_owned()), "{head:?}");

    client
        .write_all(
            b"HTTP/1.0 200 OK\r\n\r\n\xef\xbb\xbfa 1\r\nb{l=\"caf\xe9\"} 2\r\nc{user=\"domain\\anna\"} 3",
        )
        .unwrap();
    drop(client);

    wait_for_stored_line(&agent, &format!("a;instance={address} 1 "));
    wait_for_stored_line(&agent, &format!("c;instance={address};user=domain\\anna 3 "));
    wait_for_stored_line(&agent, &format!("up;instance={address} 1 "));
    poll_until(WAIT_TIMEOUT, "the line", || {
        ok_if(agent.problems_text().contains("line 2 of the response is not UTF-8"), agent.problems_text())
    });
}

#[test]
fn a_page_that_is_too_large_for_the_spool_is_refused_whole() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let deployment = Deployment::new("large-page", &["edge"]);
    let entry = deployment.agent_entry("edge").spool_limits("max_size: 16MiB");
    let poll = format!("poll: {{ prometheus: '{address}', every: 1h }}");
    let topology = deployment.topology().custom_agent(&entry, &[&poll]).write();
    let edge = deployment.start_agent("edge", &topology);

    let mut random = fastrand::Rng::with_seed(1);
    let page: String = (0..200_000)
        .map(|_| format!("a{{id=\"{:x}\"}} 1\n", random.u128(..)))
        .collect();
    let (mut client, _) = listener.accept().unwrap();
    BufReader::new(&client)
        .lines()
        .map(Result::unwrap)
        .find(String::is_empty);
    client
        .write_all(format!("HTTP/1.0 200 OK\r\n\r\n{page}").as_bytes())
        .unwrap();
    drop(client);

    poll_until(WAIT_TIMEOUT, "the refusal", || {
        let problems = edge.status()["problems"].to_string();
        ok_if(problems.contains("more than 2 MiB in the spool"), problems)
    });
    let dir = deployment.path("edge");
    let stored = tests::packetboat::lossy_text(
        &run_packetboat(&["spool", "export", "--dir", dir.to_str().unwrap()]).stdout,
    );
    assert!(stored.contains(&format!("up;instance={address} 0 ")) && !stored.contains(";id="));
}
