//! Finds the feed that holds a site's watermark back, and explains why. `site_time` is the time on the site's clock.

use delivery::{FEED_LAG_THRESHOLD, FeedSnapshot, LATE_THRESHOLD, SiteWatermark};
use forwarder::{RoundedDuration, WallTime};
use topology::humanize::format_count;

use super::rating::{BEHIND_THRESHOLD, WatermarkBlockage};

/// The brokers and agents from which the site's watermarks are overdue.
pub(super) fn late_sources(site: &SiteWatermark, site_time: WallTime) -> Vec<&str> {
    let mut sources = Vec::new();
    for feed in &site.feeds {
        if is_overdue(feed, &site.origin, site_time) {
            sources.push(feed.config.broker.as_deref().unwrap_or(&feed.config.sender));
        }
    }
    sources
}

/// Whether the site's feeds are current, but were behind when the last update read them.
pub(super) fn has_caught_up_since_update(site: &SiteWatermark, site_time: WallTime, now: WallTime) -> bool {
    let was_behind = site.feeds.iter().any(|feed| match &feed.last_read {
        // If the updates have stopped, the delay is on this node.
        Some((read_at, watermarks)) if now.since(*read_at) < FEED_LAG_THRESHOLD => watermarks
            .get(&site.origin)
            .is_none_or(|&time| site_time.since(time) >= BEHIND_THRESHOLD),
        _ => false,
    });
    was_behind && late_sources(site, site_time).is_empty()
}

/// Describes the slowest of the site's feeds, if its watermark is overdue.
pub(super) fn describe_late_feed(site: &SiteWatermark, site_time: WallTime) -> Option<WatermarkBlockage> {
    // A feed with an unknown watermark counts as the slowest, because `None` sorts first.
    let feed = site
        .feeds
        .iter()
        .min_by_key(|feed| feed.watermarks.get(&site.origin))?;
    if !is_overdue(feed, &site.origin, site_time) {
        return None;
    }

    let (node, reason) = find_blocking_node(feed, &site.origin, site_time);
    let silent_link = site
        .feeds
        .iter()
        .filter(|feed| feed.config.sender == node && is_silent(feed, site_time))
        .find_map(|feed| feed.config.link_name());

    Some(WatermarkBlockage {
        node: node.to_owned(),
        link: silent_link.map(str::to_owned),
        reason,
    })
}

/// Whether the feed's watermark for `origin` is unknown, or has missed several updates.
fn is_overdue(feed: &FeedSnapshot, origin: &str, site_time: WallTime) -> bool {
    feed.watermarks
        .get(origin)
        .is_none_or(|&time| site_time.since(time) >= FEED_LAG_THRESHOLD)
}

/// Whether watermarks have stopped arriving on the feed.
fn is_silent(feed: &FeedSnapshot, site_time: WallTime) -> bool {
    feed.latest_sent_at
        .is_none_or(|sent_at| site_time.since(sent_at) >= LATE_THRESHOLD)
}

/// The node that blocks an overdue `feed`, and the reason.
fn find_blocking_node<'a>(feed: &'a FeedSnapshot, origin: &'a str, site_time: WallTime) -> (&'a str, String) {
    let sender = feed.config.sender.as_str();
    let is_sender_silent = is_silent(feed, site_time);

    // A competing consumer may have the records or watermarks that this node lacks.
    let lacks_records = feed.missing_messages.is_some();
    let lacks_watermarks = !feed.config.has_end_to_end_acks && is_sender_silent;
    if let Some((competitor, error)) = &feed.unreachable_competitor
        && (lacks_records || lacks_watermarks)
    {
        let reason = format!("competing consumer {competitor} cannot be queried: {error}");
        if is_sender_silent {
            return (sender, format!("no watermarks are arriving from {sender}, and {reason}"));
        }
        return (competitor, reason);
    }

    // A hub that keeps reporting is not at fault for what has not reached it.
    let is_reporting = feed
        .latest_sent_at
        .is_some_and(|sent_at| site_time.since(sent_at) < FEED_LAG_THRESHOLD);
    if origin != sender && is_reporting && !lacks_records {
        if !feed.watermarks.contains_key(origin) {
            return (origin, format!("the watermark is also unknown at {sender}"));
        }
        if feed.outlooks.get(origin).is_some_and(|outlook| outlook.is_upstream) {
            return (origin, format!("its metrics have not reached {sender} yet"));
        }
    }

    (sender, describe_sender_delay(feed, origin, site_time))
}

fn describe_sender_delay(feed: &FeedSnapshot, origin: &str, site_time: WallTime) -> String {
    let sender = &feed.config.sender;
    if let Some(count) = feed.missing_messages {
        let messages = if count == 1 {
            "a message".to_owned()
        } else {
            format_count(count, "message", "messages")
        };
        return format!("the broker has not delivered {messages} from {sender}");
    }

    let Some(sent_at) = feed.latest_sent_at else {
        return format!("no watermark received from {sender}");
    };

    let age = site_time.since(sent_at);
    if age >= FEED_LAG_THRESHOLD {
        format!("no watermark received from {sender} for {}", RoundedDuration(age))
    } else if !feed.watermarks.contains_key(origin) {
        format!("the watermark is also unknown at {sender}")
    } else if feed.config.has_end_to_end_acks {
        format!("its metrics are queued or unacknowledged at {sender}")
    } else {
        format!("its metrics have not left {sender} yet")
    }
}
