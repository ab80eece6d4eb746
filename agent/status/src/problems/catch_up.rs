//! Explains why a catch-up is slow on purpose, and how to speed it up. Links, sites and replays share these texts.

use forwarder::pace::CatchUpLimit;

/// One or two sentences for a remedy, without the final period.
pub(super) fn explain_pace(limit: CatchUpLimit) -> &'static str {
    match limit {
        CatchUpLimit::Default => {
            "The catch-up is slow to protect Graphite. To speed it up, set 'graphite_web' or 'max_rate' on the consumer or \
             link that writes to Graphite"
        }
        CatchUpLimit::NoReports => {
            "The catch-up is slow to protect Graphite, because no reports on its capacity are arriving. Run `packetboat status` on \
             the node that writes to Graphite"
        }
        CatchUpLimit::NoFeedback => {
            "The catch-up is slow to protect Graphite, because the sending link cannot learn its capacity. To speed it up, set \
             'max_rate' on that link, and on the node that writes to Graphite if it keeps the default pace too"
        }
        CatchUpLimit::Cache => {
            "To protect Graphite, the catch-up is as fast as carbon's cache allows, according to 'graphite_web', and at \
             most as fast as 'max_rate'"
        }
        CatchUpLimit::CacheFull => {
            "To protect Graphite, replays wait and backlogs are slowed down: 'graphite_web' shows that carbon's cache is \
             nearly full. Only a larger cache or faster disk writes speed it up, not 'max_rate'"
        }
        CatchUpLimit::Bandwidth => "The link's 'max_bandwidth' limits the catch-up",
        CatchUpLimit::Consumers => {
            "To protect Graphite, the consumers set the pace, according to their 'graphite_web' and 'max_rate'"
        }
    }
}

/// Appends the explanation of `limit` to `advice`.
pub(super) fn append_pace(advice: &str, limit: Option<CatchUpLimit>) -> String {
    match limit {
        Some(limit) => format!("{advice}. {}", explain_pace(limit)),
        None => advice.to_owned(),
    }
}
