//! Explains a slow or stalled link by what the kernel has measured on its path.

use forwarder::{LinkState, WallTime};

use crate::network::NetworkPathView;
use crate::{LinkStatusView, MAX_IN_FLIGHT_AGE};

/// From this retransmission ratio on, packet loss can limit TCP's throughput on a long path.
const LOSSY_RATIO: f64 = 0.02;
/// A path is saturated if its round trip exceeds the minimum by this much. A smaller excess may be due to a new route.
const SATURATED_EXCESS_MS: f64 = 1000.0;
const POSSIBLY_SATURATED_EXCESS_MS: f64 = 200.0;

/// The cause and the remedy, if the network path limits the throughput of `link`.
pub(super) fn explain_slow_path(link: &LinkStatusView) -> Option<String> {
    // A full queue also drops packets.
    explain_saturation(link).or_else(|| explain_loss(link))
}

/// The cause and the remedy, if the path of `link` has a long queue.
pub(super) fn explain_saturation(link: &LinkStatusView) -> Option<String> {
    let NetworkPathView { address, round_trip_ms, min_round_trip_ms, .. } = link.network.as_ref()?;
    if round_trip_ms - min_round_trip_ms < SATURATED_EXCESS_MS {
        return None;
    }

    Some(format!(
        "the path to {address} is saturated: its round trip is {round_trip_ms:.0} ms instead of \
         {min_round_trip_ms:.0} ms. Ask the network team for more bandwidth"
    ))
}

fn explain_loss(link: &LinkStatusView) -> Option<String> {
    let path = link.network.as_ref()?;
    let NetworkPathView { address, round_trip_ms, min_round_trip_ms, .. } = path;
    if path.retransmission_ratio < LOSSY_RATIO {
        return None;
    }

    let percent = 100.0 * path.retransmission_ratio;
    let mut text = format!(
        "the path to {address} is losing packets: {percent:.0}% are retransmitted, at a round trip of \
         {round_trip_ms:.0} ms"
    );
    if round_trip_ms - min_round_trip_ms >= POSSIBLY_SATURATED_EXCESS_MS {
        text +=
            &format!(" instead of {min_round_trip_ms:.0} ms. If it is saturated, only more bandwidth helps");
    }

    if path.has_bbr {
        text += ". Ask the network team for the cause";
    } else {
        text += ". TCP tolerates random loss better with BBR: on this host, run `sysctl -w \
                 net.ipv4.tcp_congestion_control=bbr`, and restart the agent";
    }
    Some(text)
}

/// Whether the network has recently stopped carrying the packets of `link`.
pub(super) fn is_path_blocked(link: &LinkStatusView) -> bool {
    link.network.as_ref().is_some_and(|path| path.is_blocked)
}

/// Whether a link that is still up has stopped getting receipts.
pub(super) fn is_next_hop_silent(link: &LinkStatusView, now: WallTime) -> bool {
    let is_receipt_overdue = link
        .oldest_in_flight_ms
        .is_some_and(|sent_at| now.since(sent_at) >= MAX_IN_FLIGHT_AGE);
    is_receipt_overdue && (link.confirmed_per_second == 0.0 || link.slow_metrics_per_second == Some(0))
}

/// Whether `link` gets no receipts over a connection that may end at a proxy or a tunnel. The kernel then cannot tell a
/// hung next hop from a broken network.
pub(super) fn may_be_cut_behind_tunnel(link: &LinkStatusView, now: WallTime) -> bool {
    let Some(next_hop) = link.next_hops.first() else {
        return false;
    };
    if next_hop.is_behind_proxy {
        return true;
    }

    let is_silent = (link.state == LinkState::Stalled && !link.trickles) || is_next_hop_silent(link, now);
    is_silent
        && next_hop
            .addresses
            .iter()
            .any(|address| next_hop.may_be_tunnelled(address))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn explain(round_trip_ms: f64, retransmission_ratio: f64, has_bbr: bool) -> String {
        let path = NetworkPathView {
            address: "mq:61614".to_owned(),
            round_trip_ms,
            min_round_trip_ms: 600.0,
            retransmission_ratio,
            has_bbr,
            is_blocked: false,
        };
        explain_slow_path(&LinkStatusView { network: Some(path), ..LinkStatusView::default() })
            .unwrap_or_default()
    }

    #[test]
    fn bbr_is_suggested_only_for_loss_that_is_not_caused_by_a_full_queue() {
        assert_eq!(explain(650.0, 0.001, false), "");
        assert_eq!(
            explain(650.0, 0.11, false),
            "the path to mq:61614 is losing packets: 11% are retransmitted, at a round trip of 650 ms. TCP tolerates \
             random loss better with BBR: on this host, run `sysctl -w net.ipv4.tcp_congestion_control=bbr`, and restart \
             the agent"
        );
        assert!(explain(650.0, 0.11, true).ends_with("Ask the network team for the cause"));
        assert!(
            explain(900.0, 0.11, false)
                .contains("instead of 600 ms. If it is saturated, only more bandwidth helps")
        );
        assert!(
            explain(8000.0, 0.11, false)
                .contains("is saturated: its round trip is 8000 ms instead of 600 ms")
        );
    }
}
