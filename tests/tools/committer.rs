//! A single-session STOMP receiver that commits each SEND to SQLite before sending the receipt. With `FULL`, the data
//! is durable by then. With `NORMAL` it may not be, which the fsync checker must detect.
//!
//!     committer PORT DIR FULL|NORMAL

use std::net::{Ipv4Addr, TcpListener};
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use rusqlite::Connection;
use tests::clients::stomp::StompConnection;

fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [port, dir, synchronous] = &arguments[..] else {
        bail!("usage: committer PORT DIR FULL|NORMAL");
    };

    let db = Connection::open(PathBuf::from(dir).join("spool.db"))?;
    db.pragma_update(None, "journal_mode", "WAL")?;
    db.pragma_update(None, "synchronous", synchronous)?;
    db.execute_batch("CREATE TABLE body (id INTEGER PRIMARY KEY, bytes BLOB NOT NULL)")?;

    let (stream, _) = TcpListener::bind((Ipv4Addr::LOCALHOST, port.parse()?))?.accept()?;
    let (mut session, _connect) = StompConnection::accept(stream)?;
    session.write_frame("CONNECTED", &[("version", "1.2")], b"")?;

    loop {
        let frame = session.read_frame().context("the session broke")?;
        if frame.command == "SEND" {
            db.execute("INSERT INTO body (bytes) VALUES (?1)", [zstd::encode_all(&*frame.body, 1)?])?;
        }
        session.send_receipt(&frame)?;
        if frame.command == "DISCONNECT" {
            return Ok(());
        }
    }
}
