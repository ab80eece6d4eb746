//! Runs Debian's graphite-web on the whisper files of a carbon-cache.

use super::{Carbon, PYTHON, listens};
use crate::ports::Port;
use crate::process::Process;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/graphite/serve.py");

/// A running graphite-web.
#[derive(Debug)]
pub struct GraphiteWeb {
    _process: Process,
    port: Port,
}

impl GraphiteWeb {
    /// Starts it and waits until it is listening.
    pub fn start(carbon: &Carbon) -> Self {
        let port = Port::free();
        let mut command = Process::command(PYTHON);
        command.arg(SCRIPT).arg(carbon.storage()).arg(port.number().to_string());

        let mut process = Process::spawn("graphite-web", &mut command, &carbon.storage().join("web.log"));
        listens(&mut process, port.address());
        Self { _process: process, port }
    }

    /// Its base URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.port.address())
    }
}
