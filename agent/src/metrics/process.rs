//! The metrics of the process: its build, and its use of the machine.

use super::usage::ProcessUsage;
use super::{MetricsError, Registrar};

pub(super) fn register(make: &Registrar<'_>) -> Result<(), MetricsError> {
    make.0.register(Box::new(ProcessUsage::new()?))?;
    let build = make.gauges(
        "packetboat_build_info",
        "Always 1. The labels name the version and the source revision.",
        &["version", "revision"],
    )?;
    build.with_label_values(&[env!("CARGO_PKG_VERSION"), env!("PACKETBOAT_REVISION")]).set(1.0);
    Ok(())
}
