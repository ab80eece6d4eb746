//! The interactive demo. Draws the mesh with live statistics and lets the user cut and restore the link.

mod picture;
mod terminal;
mod view;

use std::io::{self, Write};

use anyhow::{Context, Result, bail};
use tokio_util::sync::CancellationToken;

use self::terminal::{KeyCommand, Terminal};
use self::view::View;
use crate::cli::status::screen::Screen;
use crate::demo::log_tail::LogTail;
use crate::demo::stage::{self, Controls};
use crate::demo::verdict::DemoVerdict;

/// Runs the demo until the user quits, or until `quit`. `log` holds the log lines of the nodes.
pub(super) async fn run(rate: u32, quit: &CancellationToken, log: &LogTail) -> Result<DemoVerdict> {
    let mut out = io::stdout();
    writeln!(out, "packetboat demo: setting up a mesh on loopback")?;

    let outcome = stage::run(rate, async |controls| {
        play(rate, controls, quit, log).await?;
        writeln!(io::stdout(), "packetboat demo: no metrics left in transit; stopping the nodes")?;
        Ok(())
    })
    .await?;

    writeln!(out, "{outcome}")?;
    Ok(outcome)
}

/// Redraws on each snapshot and handles key presses, until the user has quit and no metrics are in transit.
async fn play(rate: u32, controls: &mut Controls, quit: &CancellationToken, log: &LogTail) -> Result<()> {
    let Controls { link, seen: snapshots, enough: stop_producers, .. } = controls;
    let terminal = Terminal::open()?;
    let mut keys = terminal.keys().context("cannot read the keyboard")?;
    let mut view = View::new(rate, controls.http, snapshots.borrow_and_update().clone());

    while !(view.is_finishing && view.seen().is_settled()) {
        // The window may have been resized.
        let screen = Screen::of_stdout();
        terminal.write(&screen.replace(&picture::picture(&view, &log.lines(), &screen)))?;

        let command = tokio::select! {
            changed = snapshots.changed() => {
                changed?;
                view.take(snapshots.borrow_and_update().clone());
                continue;
            }
            Some(command) = keys.recv() => command?,
            () = quit.cancelled(), if !view.is_finishing => KeyCommand::Quit,
        };

        match command {
            KeyCommand::CutOrRestore if link.is_cut() || view.is_finishing => link.restore(),
            KeyCommand::CutOrRestore => link.cut(),
            KeyCommand::Quit if view.is_finishing => {
                bail!("stopped before all metrics had arrived, so there is no result")
            }
            // Stop the producers and restore the link so that the metrics in transit can arrive.
            KeyCommand::Quit => {
                view.is_finishing = true;
                stop_producers.cancel();
                link.restore();
            }
        }
        view.link_is_cut = link.is_cut();
    }
    Ok(())
}
