//! A database stub that responds to every request with HTTP 500.

use std::io::{self, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use super::http_request::read_request_body;

const ERROR_RESPONSE: &[u8] =
    b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";

/// The server, which stops on drop.
#[derive(Debug)]
pub(crate) struct FailingHttpServer {
    address: SocketAddr,
    state: Arc<FailingServerState>,
    acceptor: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct FailingServerState {
    stopped: AtomicBool,
    requests: AtomicU64,
}

impl FailingHttpServer {
    pub(crate) fn start(listener: TcpListener) -> Self {
        let address = listener.local_addr().expect("it listens");
        let state = Arc::new(FailingServerState::default());

        let acceptor_state = Arc::clone(&state);
        let acceptor = std::thread::spawn(move || {
            for stream in listener.incoming() {
                if acceptor_state.stopped.load(Ordering::SeqCst) {
                    return;
                }

                // Aborted requests are not counted.
                let Ok(stream) = stream else { continue };
                if reject_request(&stream).is_ok() {
                    acceptor_state.requests.fetch_add(1, Ordering::SeqCst);
                }
            }
        });

        Self { address, state, acceptor: Some(acceptor) }
    }

    /// The number of requests served.
    pub(crate) fn request_count(&self) -> u64 {
        self.state.requests.load(Ordering::SeqCst)
    }
}

impl Drop for FailingHttpServer {
    fn drop(&mut self) {
        self.state.stopped.store(true, Ordering::SeqCst);
        // This wakes the acceptor.
        drop(TcpStream::connect(self.address));
        if let Some(acceptor) = self.acceptor.take() {
            acceptor.join().ok();
        }
    }
}

fn reject_request(mut stream: &TcpStream) -> io::Result<()> {
    read_request_body(stream)?;
    stream.write_all(ERROR_RESPONSE)
}
