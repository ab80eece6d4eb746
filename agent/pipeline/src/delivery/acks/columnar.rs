//! Decides whether a link may send columnar messages to its readers. Pure: the caller passes the time.
//!
//! A reader that cannot decode such a message leaves it unacknowledged, which keeps it from the other readers for many
//! minutes. The link therefore sends zstd while it knows of such a reader.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// How long a link sends zstd while some readers have never replied. They are then assumed to be down.
const FIRST_REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// An outdated reader that is not in the topology is forgotten after this long without a reply.
const UNLISTED_READER_TIMEOUT: Duration = Duration::from_secs(60);

/// The support for columnar messages among the readers of one link.
#[derive(Debug, Default)]
pub(super) struct ReaderColumnarSupport {
    /// The readers that cannot decode columnar messages, each with the time of its last reply.
    outdated_readers: BTreeMap<String, Instant>,
    first_polled_at: Option<Instant>,
    has_warned: bool,
}

impl ReaderColumnarSupport {
    pub(super) fn on_reply(&mut self, reader: &str, reads_columnar: bool, now: Instant) {
        if reads_columnar {
            self.outdated_readers.remove(reader);
        } else {
            self.outdated_readers.insert(reader.to_owned(), now);
        }
    }

    /// The readers that keep the link from sending columnar messages. Empty if it has never tried to send one.
    pub(super) fn blocking_readers(&self) -> impl Iterator<Item = &String> {
        self.outdated_readers
            .keys()
            .filter(|_| self.first_polled_at.is_some())
    }

    /// Whether the next message may be columnar. `readers` has the last reply of each reader in the topology.
    pub(super) fn poll_is_supported(
        &mut self,
        link: &str,
        readers: &BTreeMap<String, Option<Instant>>,
        now: Instant,
    ) -> bool {
        let first_polled_at = *self.first_polled_at.get_or_insert(now);
        self.outdated_readers.retain(|reader, replied_at| {
            readers.contains_key(reader) || now - *replied_at < UNLISTED_READER_TIMEOUT
        });

        if let Some(node) = self.outdated_readers.keys().next() {
            if !self.has_warned {
                tracing::warn!(
                    link,
                    node,
                    "a reader cannot decode columnar messages, so the link sends zstd; upgrade that node"
                );
            }
            self.has_warned = true;
            return false;
        }
        self.has_warned = false;

        let have_all_replied = readers.values().all(Option::is_some);
        have_all_replied || now - first_polled_at >= FIRST_REPLY_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reader_that_never_replies_delays_columnar_messages_only_briefly() {
        let start = Instant::now();
        let readers = BTreeMap::from([("up".to_owned(), Some(start)), ("down".to_owned(), None)]);
        let mut support = ReaderColumnarSupport::default();

        assert!(!support.poll_is_supported("eu", &readers, start));
        assert!(support.poll_is_supported("eu", &readers, start + FIRST_REPLY_TIMEOUT));
    }

    #[test]
    fn an_outdated_reader_counts_until_it_is_upgraded_or_retired() {
        let start = Instant::now();
        let later = start + UNLISTED_READER_TIMEOUT;
        let readers = BTreeMap::from([("listed".to_owned(), Some(start))]);
        let mut support = ReaderColumnarSupport::default();

        support.on_reply("unlisted", false, start);
        assert!(!support.poll_is_supported("eu", &readers, start));
        assert!(support.poll_is_supported("eu", &readers, later));

        support.on_reply("listed", false, start);
        assert!(!support.poll_is_supported("eu", &readers, later));
        assert!(support.blocking_readers().eq(["listed"]));

        support.on_reply("listed", true, later);
        assert!(support.poll_is_supported("eu", &readers, later));
    }
}
