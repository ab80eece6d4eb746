//! A Graphite sink that counts lines. It runs standalone, or as a proxy for a real Graphite that provides the
//! acknowledgements.

use std::io::{self, Read as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::checks::ledger::PointLedger;
use crate::faults::proxy::FaultProxy;

const READ_BUFFER_BYTES: usize = 64 * 1024;

/// Accepts lines over TCP and counts them. Its [`FaultProxy`] can stall it ([`FaultProxy::stall`]), reset it or close
/// it.
#[derive(Debug)]
pub struct MockGraphite {
    ledger: Arc<PointLedger>,
    proxy: FaultProxy,
    _server: Option<DiscardServer>,
}

impl MockGraphite {
    /// Starts a standalone sink that only counts lines. It responds to a half-close with a FIN once it has read all
    /// input.
    pub fn standalone() -> Self {
        Self::with_server(DiscardServer::start(read_all))
    }

    /// Like [`MockGraphite::standalone`], but keeps the connection open after a half-close, as some real receivers do.
    pub fn without_receipts() -> Self {
        Self::with_server(DiscardServer::start(read_all_and_keep_open))
    }

    fn with_server(reader: DiscardServer) -> Self {
        let address = reader.address;
        Self { _server: Some(reader), ..Self::in_front_of(address) }
    }

    /// Counts the lines sent to the Graphite at `upstream`. A line is confirmed once Graphite has responded to the
    /// following half-close.
    pub fn in_front_of(upstream: SocketAddr) -> Self {
        let ledger = Arc::new(PointLedger::default());
        let proxy = FaultProxy::with_ledger(upstream, Arc::clone(&ledger));
        Self { ledger, proxy, _server: None }
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.proxy.address()
    }

    /// The record of the lines that arrived.
    pub fn ledger(&self) -> &PointLedger {
        &self.ledger
    }

    /// The proxy, which can stall, reset or close the connections.
    pub fn proxy(&self) -> &FaultProxy {
        &self.proxy
    }
}

/// Reads connections until EOF.
#[derive(Debug)]
struct DiscardServer {
    address: SocketAddr,
    stopped: Arc<AtomicBool>,
}

impl DiscardServer {
    fn start(read: fn(TcpStream) -> io::Result<()>) -> Self {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a port can be bound");
        let address = listener.local_addr().expect("a bound listener has an address");
        let stopped = Arc::new(AtomicBool::new(false));

        std::thread::spawn({
            let stopped = Arc::clone(&stopped);
            move || {
                for connection in listener.incoming() {
                    if stopped.load(Ordering::SeqCst) {
                        return;
                    }
                    std::thread::spawn(move || connection.and_then(read));
                }
            }
        });

        Self { address, stopped }
    }
}

impl Drop for DiscardServer {
    fn drop(&mut self) {
        self.stopped.store(true, Ordering::SeqCst);
        // Wake the accept thread so that it exits. An error means that it has already exited.
        TcpStream::connect(self.address).ok();
    }
}

/// Reads until EOF, then drops the connection, which sends the FIN.
fn read_all(mut connection: TcpStream) -> io::Result<()> {
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    while connection.read(&mut buffer)? > 0 {}
    Ok(())
}

/// Reads until EOF, but sends no FIN while the test runs.
fn read_all_and_keep_open(connection: TcpStream) -> io::Result<()> {
    // The leaked copy keeps the connection open until the process exits.
    std::mem::forget(connection.try_clone()?);
    read_all(connection)
}
