//! `packetboat spool status`: counts the metrics of each link, with the same columns as `packetboat status`.

use std::io::{self, Write as _};
use std::path::Path;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use forwarder::{Clock, RoundedDuration, WallTime};
use spool::{ReadOnlySpool, SpoolLinkReport};
use status::NodeStatus;
use topology::humanize::format_thousands;

use super::note_open_buckets;
use crate::cli::CliError;
use crate::cli::control::query_agent;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::status::screen::{TableCell, TerminalCapabilities};
use crate::node::control::ControlRequest;

const HEADINGS: [&str; 9] =
    ["LINK", "WAITING", "OLDEST", "DELIVERED", "UNACKED", "REPLAY", "SET ASIDE", "HELD", "DROPPED"];
/// The command must also work while the node hangs.
const NODE_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn print_status(dir: &Path, json: bool) -> Result<(), CliError> {
    let spool = ReadOnlySpool::open(dir)?;
    let mut links = spool.link_reports()?;

    // The file does not record the progress of a replay, or whether the acknowledgements are on time.
    for current in query_running_node(dir).unwrap_or_default() {
        if let Some(link) = links.iter_mut().find(|link| link.name == current.name) {
            *link = SpoolLinkReport { dropped: link.dropped.clone(), ..current };
        }
    }

    let text = if json {
        serde_json::to_string_pretty(&links)? + "\n"
    } else {
        format_table(&links, Clock::system().now())
    };
    PipeTolerantWriter(io::stdout().lock()).write_all(text.as_bytes())?;
    note_open_buckets(&spool)
}

/// Returns `None` unless the node is running, and responds to this user.
fn query_running_node(dir: &Path) -> Option<Vec<SpoolLinkReport>> {
    let dir = dir.to_owned();
    let (sender, receiver) = mpsc::sync_channel(1);
    thread::spawn(move || {
        sender
            .send(query_agent::<NodeStatus>(&dir, &ControlRequest::Status))
            .ok()
    });

    match receiver.recv_timeout(NODE_TIMEOUT) {
        Ok(Ok(Some(status))) => Some(status.spool.links),
        _ => None,
    }
}

fn format_table(links: &[SpoolLinkReport], now: WallTime) -> String {
    let number = |count: u64| TableCell::number(format_thousands(count));

    let mut rows = Vec::new();
    for link in links {
        let oldest = match link.waiting_since_ms {
            Some(since) => RoundedDuration(now.since(since)).to_string(),
            None => "-".to_owned(),
        };
        rows.push(vec![
            TableCell::text(&link.name),
            number(link.waiting_lines()),
            TableCell::number(oldest),
            number(link.delivered.lines.unsigned_abs()),
            number(link.unacknowledged_new_lines().unsigned_abs()),
            number(link.undelivered_replay_lines()),
            number(link.set_aside.lines.unsigned_abs()),
            number(link.held.lines.unsigned_abs()),
            number(link.dropped_lines().unsigned_abs()),
        ]);
    }
    TerminalCapabilities::from_stdout().format_table(&HEADINGS, &rows)
}
