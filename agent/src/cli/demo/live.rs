//! The interactive demo. Draws the mesh with live statistics and lets the user cut and restore the link.

mod render;
mod terminal;
mod view;

use std::io::{self, Write};

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;

use self::terminal::{DemoKeyboardCommand, RawTerminal};
use self::view::DemoScreenState;
use crate::cli::status::screen::TerminalCapabilities;
use crate::demo::log_tail::LogTail;
use crate::demo::outcome::DemoOutcome;
use crate::demo::runner::{self, DemoControls};

/// Runs the demo until the user quits, or until `quit`. `log` holds the log lines of the nodes.
pub(super) async fn run(rate: u32, quit: &CancellationToken, log: &LogTail) -> Result<DemoOutcome> {
    let mut out = io::stdout();
    writeln!(out, "packetboat demo: setting up a mesh on loopback")?;

    let outcome = runner::run_demo(rate, async |controls| {
        run_event_loop(rate, controls, quit, log).await?;
        writeln!(io::stdout(), "packetboat demo: no metrics left in transit; stopping the nodes")?;
        Ok(())
    })
    .await?;

    writeln!(out, "{outcome}")?;
    Ok(outcome)
}

/// Redraws on each snapshot and handles key presses, until the user has quit and no metrics are in transit.
async fn run_event_loop(
    rate: u32,
    controls: &mut DemoControls,
    quit: &CancellationToken,
    log: &LogTail,
) -> Result<()> {
    let DemoControls { link, snapshots, stop_producers, .. } = controls;
    let terminal = RawTerminal::open()?;
    let mut keys = terminal.spawn_key_reader().context("cannot read the keyboard")?;
    let mut view =
        DemoScreenState::new(rate, controls.us_http_address, snapshots.borrow_and_update().clone());

    while !(view.is_finishing && view.latest_snapshot().is_finished()) {
        // The window may have been resized.
        let screen = TerminalCapabilities::from_stdout();
        terminal.write(&screen.format_redraw(&render::render_screen(&view, &log.lines(), &screen)))?;

        let command = tokio::select! {
            changed = snapshots.changed() => {
                changed?;
                view.push_snapshot(snapshots.borrow_and_update().clone());
                continue;
            }
            Some(command) = keys.recv() => command?,
            () = quit.cancelled(), if !view.is_finishing => DemoKeyboardCommand::Quit,
        };

        match command {
            DemoKeyboardCommand::ToggleLink if link.is_cut() || view.is_finishing => link.end_outage(),
            DemoKeyboardCommand::ToggleLink => link.start_outage(),
            DemoKeyboardCommand::Quit if view.is_finishing => {
                bail!("stopped before all metrics had arrived, so there is no result")
            }
            // Stop the producers and restore the link so that the metrics in transit can arrive.
            DemoKeyboardCommand::Quit => {
                view.is_finishing = true;
                stop_producers.cancel();
                link.end_outage();
            }
        }
        view.link_is_cut = link.is_cut();
    }
    Ok(())
}
