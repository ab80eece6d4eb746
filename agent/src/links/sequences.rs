//! Decides which batches of a node share a series of numbers. Pure.
//!
//! A broker pays for each message, and only batches with consecutive numbers can share one. So a link to a broker gets a
//! series of its own. A batch has one number for all its links, so links that share a batch share a series. All queues of
//! a link share one, too, because the next node remembers only a few series of each origin.
//!
//! The stores of all rings share a series that no other link has. Otherwise a node that gets all metrics would miss their numbers.

/// Every node remembers at least four epochs of an origin: series 0 and these. Further links share them.
const SEQUENCE_MAX: u8 = 3;

/// The far end of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FarEnd {
    Broker,
    Shard,
    Other,
}

/// The series of each link. Each of `sets` has links that get the same batches.
pub(super) fn of_links(far_ends: &[FarEnd], sets: impl Iterator<Item = Vec<usize>>) -> Vec<u8> {
    // Links that share batches, also through other links, get the same group.
    let mut groups = Vec::from_iter(0..far_ends.len());
    for set in sets {
        for pair in set.windows(2) {
            let (kept, merged) = (groups[pair[0]], groups[pair[1]]);
            groups.iter_mut().filter(|group| **group == merged).for_each(|group| *group = kept);
        }
    }
    let (mut sequence, mut last) = (vec![0; groups.len()], 0);
    let of_brokers = SEQUENCE_MAX - u8::from(far_ends.contains(&FarEnd::Shard));
    for (&group, far_end) in groups.iter().zip(far_ends) {
        match far_end {
            FarEnd::Shard => sequence[group] = SEQUENCE_MAX,
            FarEnd::Broker if sequence[group] == 0 => {
                last = last % of_brokers + 1;
                sequence[group] = last;
            }
            FarEnd::Broker | FarEnd::Other => {}
        }
    }
    groups.iter().map(|&group| sequence[group]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each letter of `links` is a link, `b` leads to a broker, and `s` to a store.
    fn sequence(links: &str, sets: &[&[usize]]) -> Vec<u8> {
        let far_end = |letter| match letter {
            'b' => FarEnd::Broker,
            's' => FarEnd::Shard,
            _ => FarEnd::Other,
        };
        of_links(&Vec::from_iter(links.chars().map(far_end)), sets.iter().map(|set| set.to_vec()))
    }

    #[test]
    fn a_link_to_a_broker_shares_its_numbers_only_with_links_that_share_its_batches() {
        assert_eq!(sequence("bb", &[&[0], &[1]]), [1, 2], "a link with `match`");
        assert_eq!(sequence("bb", &[&[0, 1]]), [1, 1], "two links that get everything");
        assert_eq!(sequence("bb-", &[&[0, 2], &[1, 2]]), [1, 1, 1], "subscribers get the batches of both");
        assert_eq!(sequence("ss-bbb", &[]), [3, 3, 0, 1, 2, 1], "a ring beside other links");
        assert_eq!(sequence("b", &[&[0], &[0]]), [1], "two queues");
        assert_eq!(sequence("bbbbb", &[&[0], &[1], &[2], &[3], &[4]]), [1, 2, 3, 1, 2], "many brokers");
    }
}
