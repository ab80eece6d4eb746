//! An agent accepts what a broker or carbon would, and whatever it rejects leaves a trace.

use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use socket2::SockRef;
use tests::clients::stomp::StompConnection;
use tests::deployment::all_inputs::AllInputsAgent;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn start_agent() -> AllInputsAgent {
    AllInputsAgent::start(ScratchDir::new("senders"), &[])
}

fn wait_for_text(read: impl Fn() -> String, expected: &str) {
    poll_until(WAIT_TIMEOUT, expected, || {
        let text = read();
        ok_if(text.contains(expected), text)
    });
}

#[test]
fn every_spelling_of_a_queue_that_rabbitmq_accepts_is_accepted() {
    let agent = start_agent();
    let mut session = StompConnection::connect(agent.ports().stomp_address(), &[]).unwrap();

    for (value, destination) in ["/queue/graphite", "/amq/queue/graphite", "graphite"]
        .into_iter()
        .enumerate()
    {
        let line = format!("a {value} 1700000000");
        let headers = [("destination", destination), ("content-encoding", "ISO-8859-1"), ("receipt", "1")];
        session.write_frame("SEND", &headers, line.as_bytes()).unwrap();

        session.read_receipt().unwrap();
        assert!(agent.stored_lines().contains(&line), "{destination}");
    }
}

#[test]
fn the_lines_of_a_rejected_frame_and_of_the_frames_behind_it_become_dead_letters() {
    let bad_frames = [
        "SEND\ndestination:/queue/typo\n\nfirst 1 1700000000\0",
        "SEND\ndestination:/queue/graphite\ncontent-length:3\n\nfirst 1 1700000000\0",
        "COMMIT\ntransaction:none\n\n\0SEND\ndestination:/queue/graphite\n\nfirst 1 1700000000\0",
    ];
    for bad_frame in bad_frames {
        let agent = start_agent();
        let session = StompConnection::connect(agent.ports().stomp_address(), &[]).unwrap();
        let frames =
            format!("{bad_frame}SEND\ndestination:/queue/graphite\n\na 1 1700000000\nlast 1 1700000000\0");
        session.socket().write_all(frames.as_bytes()).unwrap();

        wait_for_text(|| agent.dead_letters(), "last 1 1700000000");
        let series = r#"packetboat_rejected_metrics_total{input="stomp",reason="frame"}"#;
        assert_eq!(agent.process.metrics().get(series), Some(3.0), "{bad_frame}");
        assert_eq!(agent.stored_lines(), "");
    }
}

#[test]
fn the_last_line_before_a_reset_is_stored_or_rejected() {
    let agent = start_agent();
    for (name, last_line) in [("a", "whole 1 1700000000"), ("b", "cut 12")] {
        let mut stream = TcpStream::connect(agent.ports().graphite_address()).unwrap();
        stream
            .write_all(format!("{name} 1 1700000000\n{last_line}").as_bytes())
            .unwrap();
        wait_for_text(|| agent.stored_lines(), &format!("{name} 1 1700000000"));

        SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    }

    wait_for_text(|| agent.stored_lines(), "whole 1 1700000000");
    wait_for_text(|| agent.dead_letters(), "cut 12");
}
