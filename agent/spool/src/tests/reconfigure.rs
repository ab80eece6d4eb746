//! Reconfiguring a spool's links while batches are leased.

use super::*;

/// A spool whose `links` all get every batch.
fn config_with_links(dir: &Path, links: &[&str]) -> SpoolConfig {
    let link = |name: &&str| SpoolLinkConfig { name: (*name).to_owned(), ..SpoolLinkConfig::default() };
    let link_sets = vec![LinkSet { queue: 0, links: LinkIndex::all(links.len()).collect() }];
    SpoolConfig {
        links: links.iter().map(link).collect(),
        link_sets,
        ..one_link_config(dir)
    }
}

/// The queued and delivered line counts of `link`.
async fn line_counts(handle: &SpoolHandle, link: &str) -> (i64, i64) {
    let report = handle.run_on_thread(|spool| spool.report().unwrap()).await.unwrap();
    let link = report.links.iter().find(|other| other.name == link).unwrap();
    (link.backlog.lines, link.delivered.lines)
}

#[tokio::test]
async fn a_running_link_keeps_its_leases_when_its_index_changes() {
    let dir = tempfile::tempdir().unwrap();
    with_spool_thread(
        Spool::open(config_with_links(dir.path(), &["eu"]), WallTime(0)).unwrap(),
        async |old_handle| {
            append_via_handle(&old_handle, "a 1 1\n").await;
            let mut source = SpoolSource::new(old_handle.clone(), LINK, Lane::Backlog);
            let first = source.lease().await.unwrap();

            let new_config = config_with_links(dir.path(), &["us", "eu"]);
            let new_handle = old_handle
                .reconfigure(new_config, vec!["eu".to_owned()])
                .await
                .unwrap()
                .unwrap();
            append_via_handle(&new_handle, "b 2 2\n").await;
            let second = source.lease().await.unwrap();
            assert_eq!(lease_text(&second), "b 2 2\n", "the first batch is still leased");

            for lease in [first, second] {
                old_handle
                    .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
                    .unwrap();
            }
            assert_eq!(
                [line_counts(&new_handle, "us").await, line_counts(&new_handle, "eu").await],
                [(1, 0), (0, 2)]
            );
        },
    )
    .await;
}

#[tokio::test]
async fn a_running_link_finds_the_batches_after_a_reload_of_an_empty_spool() {
    let dir = tempfile::tempdir().unwrap();
    with_spool_thread(Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap(), async |handle| {
        let mut source = SpoolSource::new(handle.clone(), LINK, Lane::Backlog);
        for lines in ["a 1 1\n", "b 2 2\n", "c 3 3\n"] {
            append_via_handle(&handle, lines).await;
            let lease = source.lease().await.unwrap();
            assert_eq!(lease_text(&lease), lines);
            handle
                .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
                .unwrap();
            handle
                .reconfigure(one_link_config(dir.path()), vec!["eu".to_owned()])
                .await
                .unwrap()
                .unwrap();
        }

        assert_eq!(line_counts(&handle, "eu").await, (0, 3));
    })
    .await;
}

#[tokio::test]
async fn a_late_response_from_a_removed_link_confirms_nothing_for_its_successor() {
    let dir = tempfile::tempdir().unwrap();
    with_spool_thread(
        Spool::open(config_with_links(dir.path(), &["eu", "us"]), WallTime(0)).unwrap(),
        async |old_handle| {
            append_via_handle(&old_handle, "a 1 1\n").await;
            let lease = SpoolSource::new(old_handle.clone(), LINK, Lane::Backlog)
                .lease()
                .await
                .unwrap();

            let new_handle = old_handle
                .reconfigure(config_with_links(dir.path(), &["us"]), Vec::new())
                .await
                .unwrap()
                .unwrap();
            old_handle
                .end_lease(LINK, lease.end_without_release(), DeliveryOutcome::Delivered)
                .unwrap();

            assert_eq!(
                [line_counts(&new_handle, "us").await, line_counts(&new_handle, "eu").await],
                [(1, 0), (1, 0)]
            );
        },
    )
    .await;
}
