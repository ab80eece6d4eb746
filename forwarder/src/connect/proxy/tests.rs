//! Tests for responses that real proxies rarely send. `tests/suites/interop/outbound_proxies.rs` tests real proxies.

use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

use super::*;

const SECRET: &str = "geheim";
const SOCKS_LOGGED_IN: &[u8] = b"\x05\x02\x01\x00";

/// The outcome of a handshake with a proxy that sends `response` and then goes silent.
struct ProxyHandshakeOutcome {
    result: Result<(), ProxyTunnelLegError>,
    sent: Vec<u8>,
    unread: Vec<u8>,
}

fn run_handshake_with(kind: ProxyKind, host: &str, passcode: &str, response: &[u8]) -> ProxyHandshakeOutcome {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build();
    runtime.unwrap().block_on(async {
        let (mut client, mut proxy) = duplex(1 << 20);
        proxy.write_all(response).await.unwrap();

        let login = ProxyCredentials {
            name: "me",
            passcode: Passcode::new(passcode),
            file: "/p".as_ref(),
        };
        let result =
            negotiate_tunnel(&mut client, kind, Some(&login), &Endpoint { host: host.into(), port: 258 })
                .await;

        let mut sent = Vec::new();
        let mut unread = Vec::new();
        client.shutdown().await.unwrap();
        proxy.shutdown().await.unwrap();
        proxy.read_to_end(&mut sent).await.unwrap();
        client.read_to_end(&mut unread).await.unwrap();
        ProxyHandshakeOutcome { result, sent, unread }
    })
}

fn run_handshake(kind: ProxyKind, response: &[u8]) -> ProxyHandshakeOutcome {
    run_handshake_with(kind, "hub", SECRET, response)
}

fn handshake_error_text(kind: ProxyKind, response: &[u8]) -> String {
    format!("{:?}", run_handshake(kind, response).result.unwrap_err())
}

#[test]
fn a_handshake_leaves_the_bytes_of_the_target_unread() {
    let socks = |address: &[u8]| [SOCKS_LOGGED_IN, b"\x05\x00\x00", address, b"\x00\x01"].concat();
    for (kind, response) in [
        (ProxyKind::Http, b"HTTP/1.0 200 OK\n\n".to_vec()),
        (ProxyKind::Http, b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204\r\nContent-Length: 3\r\n\r\n".to_vec()),
        (ProxyKind::Socks5, socks(b"\x01abcd")),
        (ProxyKind::Socks5, socks(b"\x03\x02ab")),
        (ProxyKind::Socks5, socks(b"\x040123456789abcdef")),
    ] {
        let outcome = run_handshake(kind, &[&response[..], b"far"].concat());

        assert_eq!(outcome.result, Ok(()));
        assert_eq!(outcome.unread, b"far");
    }
}

#[test]
fn the_proxy_gets_a_name_as_a_name_and_an_address_as_an_address() {
    let ipv6 = [&[4][..], &[0; 15], &[1]].concat();
    for (host, address) in [("hub", &b"\x03\x03hub"[..]), ("192.0.2.1", &[1, 192, 0, 2, 1]), ("::1", &ipv6)] {
        let expected = [b"\x05\x02\x00\x02\x01\x02me\x06geheim\x05\x01\x00", address, b"\x01\x02"].concat();
        assert_eq!(run_handshake_with(ProxyKind::Socks5, host, SECRET, SOCKS_LOGGED_IN).sent, expected);
    }

    let sent = String::from_utf8(run_handshake_with(ProxyKind::Http, "::1", SECRET, b"").sent).unwrap();
    assert!(sent.starts_with("CONNECT [::1]:258 HTTP/1.1\r\nHost: [::1]:258\r\n"), "{sent}");
    assert!(sent.ends_with("\r\nProxy-Authorization: Basic bWU6Z2VoZWlt\r\n\r\n"), "{sent}");
}

#[test]
fn a_handshake_is_bounded_in_time_and_in_bytes() {
    let timeout_error = "Proxy(\"the proxy did not respond within 15s; ";
    assert!(
        handshake_error_text(ProxyKind::Http, b"HTTP/1.1 200 OK\r\n")
            .starts_with(&format!("From{timeout_error}"))
    );
    assert!(
        handshake_error_text(ProxyKind::Socks5, SOCKS_LOGGED_IN).starts_with(&format!("From{timeout_error}"))
    );
    assert!(handshake_error_text(ProxyKind::Socks5, b"").starts_with(&format!("To{timeout_error}")));

    for repeated_text in ["HTTP/1.1 200 OK\r\n", "HTTP/1.1 100 Continue\r\n\r\n"] {
        assert!(
            handshake_error_text(ProxyKind::Http, repeated_text.repeat(2000).as_bytes())
                .contains("exceeds 16384 bytes")
        );
    }

    let result = run_handshake_with(ProxyKind::Socks5, "hub", &"x".repeat(256), SOCKS_LOGGED_IN).result;
    assert!(format!("{result:?}").contains("the passcode in /p is longer than the 255 bytes"));
}

#[test]
fn an_unusual_response_gets_its_remedy() {
    for (kind, response, expected) in [
        (ProxyKind::Http, &b"SSH-2.0"[..], "is not HTTP; check the scheme"),
        (ProxyKind::Http, b"HTTP/1.1 2x\r\n\r\n", "is not HTTP; check the scheme"),
        (ProxyKind::Http, b"HTTP/1.1 405 No\r\n\r\n", "405 Method Not Allowed; check that this is a proxy"),
        (
            ProxyKind::Http,
            b"HTTP/1.1 407 No\r\nproxy-authenticate: NTLM\r\n\r\n",
            "does not offer Basic authentication",
        ),
        (
            ProxyKind::Http,
            b"HTTP/1.1 503 No\r\nX-Squid-Error: ERR_DNS_FAIL 0\r\n\r\n",
            "try getent hosts hub on",
        ),
        (ProxyKind::Socks5, b"HTTP/1.1 400", "is not SOCKS5; check the scheme"),
        (ProxyKind::Socks5, b"\x05\xff", "does not accept password authentication"),
        (ProxyKind::Socks5, b"\x05\x00\x05\x63\x00\x01", "returned an unknown error"),
    ] {
        let failure = handshake_error_text(kind, response);
        assert!(failure.contains(expected), "{failure}");
    }
}

proptest! {
    #[test]
    fn no_response_makes_a_handshake_panic_or_show_the_passcode(status in 0..1000_u16, rest: Vec<u8>) {
        let head = format!("HTTP/1.1 {status} {SECRET}\r\nProxy-Authenticate: {SECRET}\r\n");
        for (kind, response) in [
            (ProxyKind::Http, [head.as_bytes(), &rest, b"\r\n\r\n"].concat()),
            (ProxyKind::Socks5, [SOCKS_LOGGED_IN, b"\x05", &rest].concat()),
        ] {
            let text = format!("{:?}", run_handshake(kind, &response).result);
            prop_assert!(!text.contains(SECRET));
        }
    }
}
