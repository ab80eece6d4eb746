//! Measures producer throughput to a reader that only counts lines. This is the machine's current upper bound over
//! loopback.

use std::io::Read as _;
use std::net::{Ipv4Addr, TcpListener};
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};

use crate::lines::BenchPayload;
use crate::producer::{self, TransferStats};
use crate::usage::cpu_seconds_of_this_thread;

const READ_BYTES: usize = 64 * 1024;

/// Sends at least `lines` lines of `payload` to the reader. The CPU time in the result is the reader's.
pub(crate) fn measure_loopback(payload: &BenchPayload, lines: usize) -> Result<TransferStats> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("no port for the reader")?;
    let address = listener.local_addr()?;
    let reader = thread::spawn(move || count_lines(&listener));

    let mut sent = producer::send_plaintext(address, payload, lines)?;
    let (counted, cpu_seconds) = reader.join().map_err(|_| anyhow!("the reader panicked"))??;
    ensure!(counted == sent.lines, "the reader counted {counted} of {} lines", sent.lines);

    sent.cpu_seconds = cpu_seconds;
    Ok(sent)
}

fn count_lines(listener: &TcpListener) -> Result<(u64, f64)> {
    let (mut connection, _) = listener.accept()?;
    let mut buffer = vec![0; READ_BYTES];
    let mut lines = 0;
    loop {
        match connection.read(&mut buffer)? {
            0 => return Ok((lines, cpu_seconds_of_this_thread()?)),
            read => lines += memchr::memchr_iter(b'\n', &buffer[..read]).count() as u64,
        }
    }
}
