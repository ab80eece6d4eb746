//! The responses of HTTP proxies, SOCKS5 proxies and remote write receivers.

use bytes::Bytes;
use topology::model::{Endpoint, ProxyKind};

use super::harness::{KIB, Seeds, assert_memory_within, block_on};
use crate::connect::proxy::negotiate_tunnel;
use crate::http::Response;
use crate::remote_write::RemoteWriteVersion::{V1, V2};
use crate::sink::prometheus::response::parse_write_response;

const HTTP_PROXY: u8 = 0;
const SOCKS_PROXY: u8 = 1;
const DATABASE: u8 = 2;

const MAX_PROXY_HEAD_BYTES: usize = 16 * KIB;

pub fn seeds() -> Seeds {
    let responses = [
        (HTTP_PROXY, "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\ndata"),
        (HTTP_PROXY, "HTTP/1.1 407 No\nProxy-Authenticate: Basic\nX-Squid-Error: ERR_DNS_FAIL\n\n"),
        (SOCKS_PROXY, "\x05\0\x05\0\0\x03\x01a\0\x01data"),
        (DATABASE, "400\nx-prometheus-remote-write-samples-written:1\n\ntoo old sample\nout of bounds"),
        (DATABASE, "400\n\nrejected (err-mimir-sample-out-of-order) for series {a=\"b\"}"),
        (DATABASE, "429\nretry-after:Sun, 06 Nov 1994 08:49:47 GMT\ndate:Sun, 06 Nov 1994 08:49:37 GMT\n\n"),
        (DATABASE, "200\ncontent-type:text/html\n\n<html>"),
    ];
    responses.map(|(mode, text)| (mode, Vec::from(text))).to_vec()
}

pub fn run(mode: u8, input: &[u8]) {
    match mode % 3 {
        HTTP_PROXY => read_proxy_response(input, ProxyKind::Http),
        SOCKS_PROXY => read_proxy_response(input, ProxyKind::Socks5),
        _ => {
            let Some(response) = build_response(&String::from_utf8_lossy(input)) else {
                return;
            };
            let limit = 8 * KIB + 4 * response.body().len();
            for version in [V1, V2] {
                drop(assert_memory_within(limit, || parse_write_response(&response, version)));
            }
        }
    }
}

fn read_proxy_response(response: &[u8], kind: ProxyKind) {
    let target = Endpoint { host: "broker.invalid".to_owned(), port: 61613 };
    let mut stream = tokio::io::join(response, tokio::io::sink());

    drop(assert_memory_within(8 * MAX_PROXY_HEAD_BYTES, || {
        block_on(negotiate_tunnel(&mut stream, kind, None, &target))
    }));

    assert!(response.len() - stream.reader().len() <= MAX_PROXY_HEAD_BYTES);
}

/// Builds a response from a status code, header lines, an empty line and a body.
fn build_response(text: &str) -> Option<Response<Bytes>> {
    let (head, body) = text.split_once("\n\n")?;
    let mut lines = head.lines();
    let mut response = Response::builder().status(lines.next()?);
    for (name, value) in lines.filter_map(|line| line.split_once(':')) {
        response = response.header(name, value);
    }
    response.body(body.to_owned().into()).ok()
}
