//! Runs Debian's graphite-web on the whisper files and the cache of a carbon-cache.

use super::{CarbonCache, PYTHON, wait_until_listening};
use crate::ports::TestPort;
use crate::process::ChildProcess;

const SERVER_SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../fixtures/graphite/serve.py");

/// A running graphite-web.
#[derive(Debug)]
pub struct GraphiteWebServer {
    _process: ChildProcess,
    port: TestPort,
}

impl GraphiteWebServer {
    /// Starts it and waits until it is listening.
    pub fn start(carbon: &CarbonCache) -> Self {
        let port = TestPort::reserve();
        let mut command = ChildProcess::command(PYTHON);
        command
            .arg(SERVER_SCRIPT)
            .arg(carbon.storage_dir())
            .arg(port.number().to_string())
            .arg(carbon.query_port.address().to_string());

        let mut process =
            ChildProcess::spawn("graphite-web", &mut command, &carbon.storage_dir().join("web.log"));
        wait_until_listening(&mut process, port.address());
        Self { _process: process, port }
    }

    /// Its base URL.
    pub fn url(&self) -> String {
        format!("http://{}", self.port.address())
    }
}
