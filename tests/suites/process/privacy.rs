//! Neither other users of the host nor a web page in the operator's browser can read a node's data.

use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use tests::deployment::Deployment;
use tests::deployment::all_inputs::AllInputsAgent;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn response_code(address: SocketAddr, host: &str, path: &str) -> String {
    let mut stream = TcpStream::connect(address).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n").unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response.split(' ').nth(1).unwrap().to_owned()
}

#[test]
fn the_pages_on_loopback_reject_a_foreign_domain() {
    let agent = AllInputsAgent::start(ScratchDir::new("host"), &["host: edge.example.net"]);
    let code = |host, path| response_code(agent.ports().http_address(), host, path);

    for path in ["/", "/dead-letters.json", "/status.json"] {
        assert_eq!(code("rebound.example.org:9613", path), "403", "{path}");
        assert_eq!(code("127.0.0.1.example.org", path), "403", "{path}");
        for host in ["localhost:9700", "127.0.0.1:9700", "[::1]:9700", "edge", "Edge.example.net:9613"] {
            assert_eq!(code(host, path), "200", "{host}{path}");
        }
    }
    assert_eq!(code("scraped.example.org", "/metrics"), "200");
}

#[test]
fn the_spool_is_private_even_if_it_was_public_before() {
    let deployment = Deployment::new("modes", &["edge"]);
    let mut agent = deployment.start_sole_agent("edge", &[]);
    let public_files = || {
        let entries = fs::read_dir(deployment.path("edge")).unwrap().map(Result::unwrap);
        let is_public = |entry: &fs::DirEntry| {
            entry
                .metadata()
                .is_ok_and(|file| file.permissions().mode() & 0o007 != 0)
        };
        entries
            .filter(is_public)
            .map(|entry| entry.file_name())
            .collect::<Vec<_>>()
    };
    assert_eq!(public_files(), [""; 0]);

    agent.kill();
    fs::set_permissions(deployment.path("edge/spool.db"), fs::Permissions::from_mode(0o644)).unwrap();
    agent.restart();
    agent.wait_until_ready();
    assert_eq!(public_files(), [""; 0]);
}

#[test]
fn a_token_in_a_scrape_url_appears_nowhere() {
    let exporter = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = exporter.local_addr().unwrap();
    let poll = format!(
        "poll: {{ prometheus: ['http://{address}/a?token=hunter2', 'http://{address}/b'], every: 10s }}"
    );
    let agent = AllInputsAgent::start(ScratchDir::new("token"), &[&poll]);

    // The exporter repeats the request in a redirect that the agent cannot follow.
    for stream in exporter.incoming() {
        let mut stream = stream.unwrap();
        let mut request = [0; 4096];
        let length = stream.read(&mut request).unwrap();
        let path = str::from_utf8(&request[..length]).unwrap().split(' ').nth(1).unwrap();
        write!(
            stream,
            "HTTP/1.1 302 Found\r\nLocation: ftp://{address}/v2{path}\r\nContent-Length: 0\r\n\r\n"
        )
        .unwrap();
        if path == "/a?token=hunter2" && agent.problems_text().contains("/v2/a") {
            break;
        }
    }
    poll_until(WAIT_TIMEOUT, "the `up` series", || {
        ok_if(agent.stored_lines().contains("REDACTED"), agent.stored_lines())
    });

    let pages =
        ["/metrics", "/status.json", "/mesh.json"].map(|path| agent.process.http_get(path).unwrap().1);
    for text in pages.into_iter().chain([agent.process.log(), agent.stored_lines()]) {
        assert!(!text.contains("hunter2"), "{text}");
    }
}
