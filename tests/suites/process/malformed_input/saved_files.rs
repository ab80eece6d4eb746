//! Sends a file of 20 metrics to each input, in the formats that different programs save.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{Shutdown, UdpSocket};
use std::os::unix::net::UnixStream;
use std::process::Command;

use tests::clients::stomp::StompConnection;
use tests::deployment::all_inputs::AllInputsAgent;
use tests::packetboat::binary_path;
use tests::packetboat::{lossy_text, run_with_stdin};
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

use super::{TEST_TIMEOUT, send_and_read_response, send_post};

/// A file format, and the cause that the error must mention if the metrics are rejected.
type FileFormatCase = (&'static str, fn(&str) -> Vec<u8>, Option<&'static str>);

const FILE_FORMATS: [FileFormatCase; 13] = [
    ("plain", |file| file.into(), None),
    ("notepad", |file| format!("\u{feff}{}", file.replace('\n', "\r\n").trim_end()).into(), None),
    ("concatenated", |file| file.replace('\n', "\n\u{feff}").into(), None),
    ("cmd", |file| file.replace('\n', " \r\n").into(), None),
    ("tabs", |file| file.replace(' ', "\t").replace('\n', "\t\t\r\n").into(), None),
    ("aligned", |file| file.replace(' ', "     ").replace('\n', "\n\n  ").into(), None),
    (
        "powershell",
        |file| {
            format!("\u{feff}{file}")
                .encode_utf16()
                .flat_map(u16::to_le_bytes)
                .collect()
        },
        Some("UTF-16"),
    ),
    ("latin1", |file| file.chars().map(|char| u8::try_from(char).unwrap()).collect(), Some("not UTF-8")),
    ("csv", |file| file.replace(' ', ",").into(), Some("with spaces")),
    ("comma", |file| file.replace(".5 ", ",5 ").into(), Some("decimal point")),
    (
        "quoted",
        |file| {
            file.lines()
                .flat_map(|line| format!("\"{}\n", line.replacen(' ', "\" ", 1)).into_bytes())
                .collect()
        },
        Some("quotes"),
    ),
    ("mac", |file| file.replace('\n', "\r").into(), Some("CR")),
    ("pasted", |file| file.replace(' ', "\u{a0}").into(), Some("no-break space")),
];

/// Sends each format to one input. `send` returns the response that the sender sees, if any.
fn check_all_file_formats(send: impl Fn(&AllInputsAgent, &[u8]) -> Option<String>) {
    check_file_formats(FILE_FORMATS, send);
}

fn check_file_formats(
    formats: [FileFormatCase; 13],
    send: impl Fn(&AllInputsAgent, &[u8]) -> Option<String>,
) {
    for (format_name, save, cause) in formats {
        let agent = AllInputsAgent::start(ScratchDir::new("saved"), &[]);
        let file: String = (0..20)
            .map(|number| format!("größe.m{number} {number}.5 1700000000\n"))
            .collect();

        let response = send(&agent, &save(&file));
        let Some(cause) = cause else {
            poll_until(TEST_TIMEOUT, format_name, || {
                ok_if(agent.stored_lines() == file, agent.stored_lines() + &agent.dead_letters())
            });
            assert_eq!(agent.dead_letters(), "", "{format_name}");
            continue;
        };

        match response {
            Some(response) => {
                assert!(response.contains(cause) && !response.contains('\0'), "{format_name}: {response}")
            }
            None => poll_until(TEST_TIMEOUT, format_name, || {
                let dead_letters = agent.dead_letters();
                let problems = agent.problems_text();
                ok_if(dead_letters.contains(cause) && problems.contains(cause), dead_letters + &problems)
            }),
        }
        assert_eq!(agent.stored_lines(), "", "{format_name}");
    }
}

#[test]
fn over_tcp() {
    check_all_file_formats(|agent, file| {
        send_and_read_response(agent.ports().graphite_address(), file, true);
        None
    });
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn over_udp() {
    check_all_file_formats(|agent, file| {
        UdpSocket::bind("127.0.0.1:0")
            .unwrap()
            .send_to(file, agent.ports().graphite_address())
            .unwrap();
        None
    });
}

#[test]
fn over_a_unix_socket() {
    check_all_file_formats(|agent, file| {
        let mut client = UnixStream::connect(agent.unix_socket_path()).unwrap();
        client.write_all(file).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        io::read_to_string(client).unwrap();
        None
    });
}

#[test]
fn over_stomp() {
    check_all_file_formats(|agent, file| {
        StompConnection::connect(agent.ports().stomp_address(), &[])
            .unwrap()
            .send("/queue/graphite", file)
            .unwrap();
        None
    });
}

#[test]
fn by_post() {
    check_all_file_formats(|agent, file| Some(send_post(agent.post_address(), "/", "", file)));
}

#[test]
fn by_emit_from_a_pipe() {
    // Unlike a network input, `emit` decodes UTF-16.
    let formats =
        FILE_FORMATS.map(|(name, save, cause)| (name, save, cause.filter(|cause| *cause != "UTF-16")));
    check_file_formats(formats, |agent, file| {
        Some(lossy_text(
            &run_with_stdin(
                &["emit", "--timeout", "1m", "--to", &agent.ports().stomp_address().to_string(), "-"],
                file,
            )
            .stderr,
        ))
    });
}

/// The end of a regular file does not mean that its writer died mid-line.
#[test]
fn the_last_line_of_a_file_needs_no_line_end() {
    let agent = AllInputsAgent::start(ScratchDir::new("last-line"), &[]);
    let path = agent.scratch().path().join("metrics.txt");
    fs::write(&path, "a 1 1700000000\nb 2").unwrap();

    let mut emit = Command::new(binary_path());
    emit.args(["emit", "--timeout", "1m", "--to", &agent.ports().stomp_address().to_string(), "-"])
        .stdin(File::open(path).unwrap());
    assert_eq!(lossy_text(&emit.output().unwrap().stdout), "accepted 2 of 2\n");
}

/// `nc` and bash split long input into blocks, as `dd` does here.
#[test]
fn a_text_in_blocks_over_udp_makes_no_wrong_metric() {
    let agent = AllInputsAgent::start(ScratchDir::new("bash"), &[]);
    let lines: Vec<String> = (0..400)
        .map(|number| format!("web.requests.m{number} 12345 1700000000"))
        .collect();
    let file = agent.scratch().write("metrics.txt", &(lines.join("\n") + "\n"));

    let script =
        format!("dd bs=1024 status=none <{} >/dev/udp/{}", file.display(), agent.ports().graphite_address());
    assert!(
        Command::new("bash")
            .args(["-c", &script.replace(':', "/")])
            .status()
            .unwrap()
            .success()
    );
    poll_until(TEST_TIMEOUT, "the last line", || {
        ok_if(agent.stored_lines().contains("m399 "), agent.stored_lines())
    });

    let stored = agent.stored_lines();
    assert!(stored.lines().all(|line| lines.iter().any(|sent| sent == line)), "{stored}");
    assert_eq!(
        2 * (lines.len() - stored.lines().count()),
        agent.dead_letters().matches("\tunfinished\t").count()
    );
}

#[test]
fn each_queue_has_a_path() {
    let agent = AllInputsAgent::start(ScratchDir::new("paths"), &[]);
    for path in ["/billing", "/queue/gr%C3%B6%C3%9Fe"] {
        assert!(
            send_post(agent.post_address(), path, "", b"a 1").ends_with("1 metrics accepted\n"),
            "{path}"
        );
    }

    assert!(
        send_post(agent.post_address(), "/x", "", b"a 1")
            .ends_with("/queue/graphite, /billing, /queue/größe\n")
    );
    assert!(
        send_post(agent.post_address(), "/", "", b"\x1b[2Ja 1")
            .contains("name: \\u{1b}[2Ja 1 (the name is not valid;")
    );
}

#[test]
fn many_zstd_bodies_at_once_wait_a_moment() {
    let agent = AllInputsAgent::start(ScratchDir::new("zstd"), &[]);
    let address = agent.post_address();
    let body = zstd::encode_all(&b"a 1\n"[..], 1).unwrap();

    std::thread::scope(|scope| {
        for _ in 0..200 {
            scope.spawn(|| {
                let response = send_post(address, "/", "Content-Encoding: zstd\r\n", &body);
                assert!(response.starts_with("HTTP/1.1 200"), "{response}");
            });
        }
    });
}

/// Another agent, which treats this agent as a broker, has already acknowledged the malformed line.
#[test]
fn a_malformed_line_from_an_undeclared_node_is_accepted() {
    let agent = AllInputsAgent::start(ScratchDir::new("undeclared"), &[]);
    let mut node = StompConnection::connect(
        agent.ports().stomp_address(),
        &[("packetboat-node", "other"), ("packetboat-knows", forwarder::wire::CAPABILITIES)],
    )
    .unwrap();

    node.send("/queue/graphite", b"history 3 900000000").unwrap();
    assert_eq!(agent.stored_lines(), "history 3 900000000\n");
}
