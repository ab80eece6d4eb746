//! Decides which batches of a node share a series of numbers. Pure.
//!
//! Only batches with consecutive numbers can share a STOMP message. So the batches for one link should not leave gaps in the
//! numbers of another. A batch has one number for all its links, so links that share a batch share a series.

use crate::spool::SpoolConfig;

/// Further links share these series. Each is an epoch, and the records of a node keep a bounded number of those.
const SERIES_MAX: u8 = 16;

/// The series of each link set. Links to databases need no consecutive numbers, so they share series 0.
pub(super) fn of_link_sets(config: &SpoolConfig) -> Vec<u8> {
    // Each link gets the number of the group of links with which it shares batches, also through other links.
    let mut groups = Vec::from_iter(0..config.links.len());
    for set in &config.link_sets {
        for pair in set.links.windows(2) {
            let (kept, merged) = (groups[pair[0]], groups[pair[1]]);
            groups.iter_mut().filter(|group| **group == merged).for_each(|group| *group = kept);
        }
    }
    let (mut series, mut next) = (vec![0; groups.len()], (1..=SERIES_MAX).cycle());
    for (link, &group) in config.links.iter().zip(&groups) {
        if !link.leads_to.is_empty() && series[group] == 0 {
            series[group] = next.next().unwrap_or_default();
        }
    }
    config.link_sets.iter().map(|set| set.links.first().map_or(0, |&link| series[groups[link]])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spool::{LinkConfig, LinkSet};

    /// Each letter of `links` is a link: `n` leads to a node, and `d` to a database.
    fn series(links: &str, sets: &[&[usize]]) -> Vec<u8> {
        let link =
            |kind| LinkConfig { leads_to: "eu".repeat(usize::from(kind == 'n')), ..LinkConfig::default() };
        of_link_sets(&SpoolConfig {
            links: links.chars().map(link).collect(),
            link_sets: sets.iter().map(|links| LinkSet { queue: 0, links: links.to_vec() }).collect(),
            ..SpoolConfig::for_test("spool".as_ref())
        })
    }

    #[test]
    fn a_link_to_a_node_shares_its_numbers_only_with_links_that_share_its_batches() {
        assert_eq!(series("nn", &[&[0], &[1]]), [1, 2], "a link with `match`");
        assert_eq!(series("nn", &[&[0, 1]]), [1], "two links that get everything");
        assert_eq!(series("nnn", &[&[0, 2], &[1, 2]]), [1, 1], "subscribers get the batches of both");
        assert_eq!(series("ddn", &[&[0], &[1], &[2]]), [0, 0, 1], "a ring beside a link");
        assert_eq!(series("ddn", &[&[0, 2], &[1, 2]]), [1, 1], "a ring with a copy");
        assert_eq!(series("n", &[&[], &[0]]), [0, 1], "names that no link takes");
    }

    #[test]
    fn many_links_share_a_bounded_number_of_series() {
        let sets = Vec::from_iter((0..40).map(|link| [link]));
        let series = series(&"n".repeat(40), &Vec::from_iter(sets.iter().map(|set| &set[..])));
        assert_eq!((series[15], series[16], series.iter().max()), (SERIES_MAX, 1, Some(&SERIES_MAX)));
    }
}
