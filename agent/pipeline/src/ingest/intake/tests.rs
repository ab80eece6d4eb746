//! Tests of the intake with a real spool. Each test controls when the spool thread starts.

use forwarder::{BatchEncoding, BatchOrigin, BatchPart, Epoch, Source as _};
use futures_util::FutureExt;
use line::InputKind;
use spool::{
    LinkIndex, NewDeadLetter, QueueSubscribers, ReadConsistency, SUBSCRIBER_BACKOFF, Spool, SpoolConfig,
    SpoolLinkConfig, SpoolQueueConfig, SpoolSource, SpoolThread,
};
use tempfile::TempDir;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use topology::model::{InboundPeer, NamePattern};

use super::*;
use crate::ingest::route::{LinkFilter, RoutableLink};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The commit interval during a backlog. It is longer than any test waits.
const COMMIT_INTERVAL: Duration = Duration::from_secs(3600);
/// More lines than a batch holds.
const MANY_LINES: usize = 2500;

struct IntakeFixture {
    intake: Intake,
    spool: SpoolHandle,
    worker: SpoolThread,
    _dir: TempDir,
}

impl IntakeFixture {
    fn new() -> Self {
        Self::with_limit(64 << 20)
    }

    fn with_limit(max_size_bytes: u64) -> Self {
        Self::with_config(|config| config.max_size_bytes = Some(max_size_bytes))
    }

    fn with_config(configure: impl FnOnce(&mut SpoolConfig)) -> Self {
        let dir = TempDir::new().unwrap();
        let mut config = SpoolConfig::with_one_link(dir.path(), "us-east", "eu");
        configure(&mut config);

        let clock = Clock::system();
        let metrics = Arc::new(NodeMetrics::new().unwrap());
        let spool = Spool::open(config, clock.now()).unwrap();
        let (spool, worker) = SpoolHandle::new(spool, crate::count_commits_in(&metrics), clock.clone());

        let router = LineRouter::with_one_link();
        let intake = Intake::new(router, spool.clone(), metrics, clock, Some(COMMIT_INTERVAL));
        Self { intake, spool, worker, _dir: dir }
    }
}

fn validated_lines(lines: usize) -> ValidatedLines {
    let mut validated_lines = ValidatedLines::default();
    line::validate_lines("a 1 1700000001\n".repeat(lines).as_bytes(), 0, &mut validated_lines);
    validated_lines
}

fn sender(peer: &str) -> LineSenderIdentity {
    LineSenderIdentity { input: InputKind::Stomp, peer: peer.into() }
}

/// A session may be dropped at any await, and the open batch that it was about to seal contains lines from other
/// sessions.
#[tokio::test]
async fn a_session_that_is_dropped_at_an_await_loses_no_lines_of_others() {
    let IntakeFixture { intake, spool, worker, _dir } = IntakeFixture::new();
    let other_commit = intake
        .accept_with_backpressure(&sender("other"), DEFAULT_QUEUE, &mut validated_lines(1))
        .await;

    // Fills the command queue of the spool's thread, which does not run yet.
    tokio::task::unconstrained(async { while spool.tick().now_or_never().is_some() {} }).await;
    tokio::task::yield_now().await;

    let mut lines = validated_lines(MANY_LINES);
    assert!(
        intake
            .accept_with_backpressure(&sender("dying"), DEFAULT_QUEUE, &mut lines)
            .now_or_never()
            .is_none(),
        "the session waits, and is dropped"
    );

    std::thread::spawn(move || worker.run());
    let stop = CancellationToken::new();
    tokio::select! {
        result = timeout(TEST_TIMEOUT, other_commit.expedite_and_wait()) => assert_eq!(result, Ok(Ok(()))),
        () = intake.run_batch_sealers(stop) => panic!("sealing ended before it was stopped"),
    }
}

#[tokio::test]
async fn waiting_sessions_get_an_error_when_the_spool_stops() {
    let IntakeFixture { intake, spool, worker, _dir } = IntakeFixture::new();
    let mut pending_commits = Vec::new();
    for _ in 0..10 {
        pending_commits.push(
            intake
                .accept_with_backpressure(&sender("a"), DEFAULT_QUEUE, &mut validated_lines(MANY_LINES))
                .await,
        );
    }

    drop((worker, spool));
    for pending in pending_commits {
        // Lines that were not sealed yet reach the closed spool only now, and fail.
        let stop = CancellationToken::new();
        stop.cancel();
        intake.run_batch_sealers(stop).await;
        let result = timeout(TEST_TIMEOUT, pending.expedite_and_wait()).await;
        assert!(matches!(result, Ok(Err(CommitError::Failed(_)))), "{result:?}");
    }
}

/// A single loop reads all datagrams, so it must not wait for free space.
#[tokio::test]
async fn datagrams_do_not_wait_for_free_space_in_the_spool() {
    let IntakeFixture { intake, worker: _worker, spool: _spool, _dir } = IntakeFixture::with_limit(1);
    assert!(intake.full_queues().are_all_full());
    let from = LineSenderIdentity { input: InputKind::Udp, peer: "udp".into() };

    assert!(
        intake
            .accept_with_backpressure(&from, DEFAULT_QUEUE, &mut validated_lines(1))
            .now_or_never()
            .is_none()
    );
    assert!(
        intake
            .accept_without_backpressure(&from, DEFAULT_QUEUE, &mut validated_lines(1))
            .now_or_never()
            .is_some()
    );
}

/// Otherwise one invalid message would block a link to a broker.
#[tokio::test]
async fn dead_letters_are_kept_while_another_queue_is_full() {
    let IntakeFixture { intake, worker, spool: _spool, _dir } = IntakeFixture::with_config(|config| {
        let full_queue = SpoolQueueConfig { reject_at_bytes: Some(0), ..config.queues[0].clone() };
        let other = std::mem::replace(&mut config.queues[0], full_queue);
        config
            .queues
            .push(SpoolQueueConfig { name: "/queue/other".to_owned(), ..other });
    });
    assert!(intake.full_queues().is_queue_full(DEFAULT_QUEUE) && !intake.full_queues().are_all_full());
    std::thread::spawn(move || worker.run());

    let reason = "its bytes are damaged".into();
    let dead_letter = NewDeadLetter {
        rejected_at: forwarder::WallTime(1),
        sender: sender("broker"),
        reason,
        line: b"a 1 1700000001\n".to_vec(),
    };

    tokio::select! {
        result = timeout(TEST_TIMEOUT, intake.store_dead_letters(vec![dead_letter])) => assert_eq!(result, Ok(Ok(()))),
        () = intake.run_batch_sealers(CancellationToken::new()) => panic!("sealing ended before it was stopped"),
    }
}

/// The new lines arrive after the previous batch is committed, but before the link has leased it.
#[tokio::test]
async fn a_batch_that_is_about_to_be_leased_is_not_a_backlog() {
    let IntakeFixture { intake, spool, worker, _dir } = IntakeFixture::new();
    std::thread::spawn(move || worker.run());
    let mut source = SpoolSource::new(spool, LinkIndex::FIRST, forwarder::Lane::Backlog);

    let scenario = async {
        let first = intake
            .accept_with_backpressure(&sender("a"), DEFAULT_QUEUE, &mut validated_lines(1))
            .await;
        assert_eq!(first.expedite_and_wait().await, Ok(()));

        let second = intake
            .accept_with_backpressure(&sender("a"), DEFAULT_QUEUE, &mut validated_lines(1))
            .await;
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }

        let lease = source.lease().await.unwrap();
        assert_eq!(second.expedite_and_wait().await, Ok(()));
        drop(lease);
    };

    tokio::select! {
        result = timeout(TEST_TIMEOUT, scenario) => result.expect("the lines wait as if there were a backlog"),
        () = intake.run_batch_sealers(CancellationToken::new()) => panic!("sealing ended before it was stopped"),
    }
}

/// Runs `test` against an intake with one link per letter in `links`. Each link matches the names that start with its
/// letter. Returns the number of commits.
async fn run_and_count_commits(
    links: &str,
    commit_interval: Option<Duration>,
    test: impl AsyncFnOnce(&Intake, &SpoolHandle),
) -> u64 {
    let route = |(link, letter)| {
        let pattern = NamePattern::parse(&format!("{letter}.*")).unwrap();
        RoutableLink {
            index: link,
            filter: LinkFilter::from_patterns([pattern]),
            ring: None,
        }
    };
    let router = LineRouter::new(&[links.chars().enumerate().map(route).collect()]);

    let dir = TempDir::new().unwrap();
    let config = SpoolConfig {
        links: links
            .chars()
            .map(|name| SpoolLinkConfig { name: name.into(), ..SpoolLinkConfig::default() })
            .collect(),
        link_sets: router.link_sets().to_vec(),
        ..SpoolConfig::with_one_link(dir.path(), "us-east", "eu")
    };
    let clock = Clock::system();
    let metrics = Arc::new(NodeMetrics::new().unwrap());
    let spool = Spool::open(config, clock.now()).unwrap();
    let (spool, worker) = SpoolHandle::new(spool, crate::count_commits_in(&metrics), clock.clone());
    let intake = Intake::new(router, spool.clone(), Arc::clone(&metrics), clock, commit_interval);

    tokio::select! {
        () = test(&intake, &spool) => {}
        () = intake.run_batch_sealers(CancellationToken::new()) => panic!("sealing ended before it was stopped"),
        result = worker.run_as_task() => panic!("{result:?}"),
    }

    let text = String::from_utf8(metrics.encode_text().unwrap()).unwrap();
    text.lines()
        .find_map(|line| line.strip_prefix("packetboat_commit_seconds_count ")?.parse().ok())
        .unwrap()
}

async fn send_line(intake: &Intake, letter: char) -> CommitWaiter {
    send_lines(intake, letter, 1).await
}

async fn send_lines(intake: &Intake, letter: char, lines: usize) -> CommitWaiter {
    let mut validated_lines = ValidatedLines::default();
    line::validate_lines(
        format!("{letter}.load 1 1700000001\n").repeat(lines).as_bytes(),
        0,
        &mut validated_lines,
    );
    intake
        .accept_with_backpressure(&sender("a"), DEFAULT_QUEUE, &mut validated_lines)
        .await
}

/// Sends a line every 10 ms for ten seconds. Next-hop receipts and per-second maintenance cause no extra commits.
#[tokio::test(start_paused = true)]
async fn a_trickle_has_four_commits_per_second_with_any_number_of_links() {
    for links in ["a", "abcdefghijkl"] {
        let commits = run_and_count_commits(links, None, async |intake, spool| {
            let observer = intake.metrics().link_observer("a", "agent");
            let subscribers = QueueSubscribers::new(
                spool.clone(),
                LinkIndex::FIRST,
                SUBSCRIBER_BACKOFF,
                observer,
                Clock::system(),
            );

            let link = async {
                loop {
                    subscribers
                        .lease()
                        .await
                        .unwrap()
                        .0
                        .release_prefetch_permit()
                        .confirm()
                        .unwrap();
                }
            };
            let trickle = async {
                for (number, letter) in links.chars().cycle().take(1000).enumerate() {
                    drop(send_line(intake, letter).await);
                    tokio::time::sleep(Duration::from_millis(10)).await;
                    if number % 100 == 99 {
                        spool.tick().await.unwrap();
                        spool
                            .read_with_consistency(ReadConsistency::Recent, |spool| spool.report())
                            .await
                            .unwrap();
                    }
                }
            };

            tokio::select! {
                () = trickle => {}
                never = link => never,
            }
        });

        let commits = commits.await;
        assert!((38..=41).contains(&commits), "{links}: {commits}");
    }
}

#[tokio::test(start_paused = true)]
async fn full_batches_share_the_commit_of_their_flush_interval() {
    let commits = run_and_count_commits("a", None, async |intake, _| {
        let start = Instant::now();
        let first = send_lines(intake, 'a', 700).await;
        for _ in 0..6 {
            tokio::time::sleep(Duration::from_millis(40)).await;
            drop(send_lines(intake, 'a', 700).await);
        }

        assert_eq!(first.wait_for_result().await, Ok(()));
        assert_eq!(start.elapsed(), Duration::from_millis(250));
    });
    assert_eq!(commits.await, 1);
}

#[tokio::test(start_paused = true)]
async fn a_sender_that_starts_to_wait_after_its_batch_has_filled_up_is_not_delayed() {
    run_and_count_commits("a", None, async |intake, _| {
        let pending = send_line(intake, 'a').await;
        drop(send_lines(intake, 'a', MANY_LINES).await);
        tokio::time::sleep(Duration::from_millis(20)).await;

        let start = Instant::now();
        assert_eq!(pending.expedite_and_wait().await, Ok(()));
        assert_eq!(start.elapsed(), Duration::ZERO);
    })
    .await;
}

/// A delayed session delivers lines that have been waiting since the start of the flush interval.
#[tokio::test(start_paused = true)]
async fn a_reload_keeps_the_flush_deadline() {
    run_and_count_commits("a", None, async |intake, spool| {
        let end = Instant::now() + Duration::from_millis(250);
        assert!(intake.flush_deadline() < end);

        intake
            .pause_and_flush()
            .await
            .resume(LineRouter::with_one_link(), spool.clone(), None);
        tokio::time::sleep(Duration::from_millis(230)).await;

        assert_eq!(send_line(intake, 'a').await.wait_for_result().await, Ok(()));
        assert_eq!(Instant::now(), end);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn lines_wait_a_quarter_of_a_second_unless_their_sender_waits() {
    run_and_count_commits("ab", None, async |intake, _| {
        let start = Instant::now();
        assert_eq!(send_line(intake, 'a').await.wait_for_result().await, Ok(()));
        assert_eq!(start.elapsed(), Duration::from_millis(250));

        tokio::time::sleep(Duration::from_millis(2)).await;
        let start = Instant::now();
        assert_eq!(send_line(intake, 'b').await.expedite_and_wait().await, Ok(()));
        assert_eq!(start.elapsed(), Duration::ZERO);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn scripts_that_do_not_wait_share_their_commits() {
    let commits = run_and_count_commits("a", None, async |intake, _| {
        for _ in 0..100 {
            send_line(intake, 'a').await.abandon();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;
    assert!((3..=4).contains(&commits), "{commits} commits in a second");
}

#[tokio::test(start_paused = true)]
async fn a_closed_plaintext_connection_gets_an_early_commit_but_no_early_send() {
    for (input, is_unawaited) in
        [(InputKind::Graphite, true), (InputKind::Unix, true), (InputKind::Stomp, false)]
    {
        run_and_count_commits("a", None, async |intake, spool| {
            let mut lines = ValidatedLines::default();
            line::validate_lines(b"a.load 1 1700000001\n", 0, &mut lines);
            let from = LineSenderIdentity { input, peer: "script".into() };
            let mut source = SpoolSource::new(spool.clone(), LinkIndex::FIRST, forwarder::Lane::Backlog);

            let start = Instant::now();
            let pending = intake
                .accept_with_backpressure(&from, DEFAULT_QUEUE, &mut lines)
                .await;
            let (result, lease) = tokio::join!(pending.expedite_and_wait(), source.lease());

            assert_eq!((result, start.elapsed()), (Ok(()), Duration::ZERO));
            assert_eq!(lease.unwrap().batch().origin.as_ref().unwrap().is_unawaited, is_unawaited);
        })
        .await;
    }
}

/// Accepts a batch of `lines` lines with sequence number `seq` from a site.
async fn accept_site_batch(intake: &Intake, seq: u64, lines: u32, is_unawaited: bool) -> CommitWaiter {
    let peer =
        TrustedPeer::for_collection(&InboundPeer { name: "site".into(), origins: vec!["site".into()] });
    let body = bytes::Bytes::from("a.load 1 1700000001\n".repeat(lines as usize));
    let part = BatchPart {
        seq,
        lines,
        raw_bytes: body.len().try_into().unwrap(),
        body: body.clone(),
        plain: None,
    };
    let label = Some(BatchOrigin { is_unawaited, ..BatchOrigin::new("site", Epoch([7; 16])) });
    let batch = Batch {
        origin: label,
        encoding: BatchEncoding::Plain,
        parts: vec![part],
        accepted_ms: 1..=1,
    };

    intake
        .accept_peer_batch(
            &SessionCommitChain::default(),
            &sender("site"),
            DEFAULT_QUEUE,
            &peer,
            &batch,
            &body,
        )
        .await
}

/// Sends a batch every 25 ms for ten seconds.
#[tokio::test(start_paused = true)]
async fn a_hub_commits_as_seldom_as_one_of_its_sites() {
    let commits = run_and_count_commits("a", None, async |intake, spool| {
        for seq in 1..=400 {
            drop(accept_site_batch(intake, seq, 10, true).await);
            tokio::time::sleep(Duration::from_millis(25)).await;
            if seq % 40 == 0 {
                spool.tick().await.unwrap();
            }
        }
    });

    let commits = commits.await;
    assert!((38..=41).contains(&commits), "{commits}");
}

#[tokio::test(start_paused = true)]
async fn a_hub_holds_up_neither_a_producer_that_waited_nor_a_busy_link() {
    run_and_count_commits("a", None, async |intake, _| {
        let mut seqs = 1..;
        let mut first_commit_delay = async |batches: &[(u32, bool)]| {
            // Commits are at least this far apart.
            tokio::time::sleep(Duration::from_millis(2)).await;
            let start = Instant::now();
            let mut commits = Vec::new();
            for (&(lines, is_unawaited), seq) in batches.iter().zip(&mut seqs) {
                commits.push(accept_site_batch(intake, seq, lines, is_unawaited).await);
            }
            assert_eq!(commits.remove(0).expedite_and_wait().await, Ok(()));
            start.elapsed()
        };

        assert_eq!(first_commit_delay(&[(1, true)]).await, Duration::from_millis(250));
        assert_eq!(first_commit_delay(&[(1, true), (1, false)]).await, Duration::ZERO);
        assert_eq!(first_commit_delay(&[(1, true); 32]).await, Duration::ZERO);
        assert_eq!(first_commit_delay(&[(1000, true); 4]).await, Duration::ZERO);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_long_commit_interval_counts_only_in_a_backlog() {
    let interval = Duration::from_secs(5);
    run_and_count_commits("a", Some(interval), async |intake, _| {
        for expected in [Duration::from_millis(250), interval] {
            let start = Instant::now();
            assert_eq!(send_line(intake, 'a').await.wait_for_result().await, Ok(()));
            assert_eq!(start.elapsed(), expected);
        }
    })
    .await;
}

/// The sealer was waiting for the flush deadline when its batch became full.
#[tokio::test(start_paused = true)]
async fn a_sender_that_waits_behind_a_full_batch_does_not_wait_for_the_flush_deadline() {
    run_and_count_commits("a", None, async |intake, _| {
        drop(send_line(intake, 'a').await);
        tokio::time::sleep(Duration::from_millis(10)).await;

        let start = Instant::now();
        for _ in 1..forwarder::batch::MAX_BATCH_LINES {
            drop(send_line(intake, 'a').await);
        }
        assert_eq!(send_line(intake, 'a').await.expedite_and_wait().await, Ok(()));
        assert!(start.elapsed() <= Duration::from_millis(20), "{:?}", start.elapsed());
    })
    .await;
}

#[test]
fn every_rejection_reason_has_a_metric_that_starts_at_zero() {
    let agent = IntakeFixture::new();
    let text = String::from_utf8(agent.intake.0.metrics.encode_text().unwrap()).unwrap();
    let series: Vec<_> = text
        .lines()
        .filter(|line| line.starts_with("packetboat_rejected_metrics_total{"))
        .collect();

    assert_eq!(
        series.len(),
        InputKind::ALL
            .into_iter()
            .flat_map(InputKind::rejection_reasons)
            .count()
    );
    assert!(series.iter().all(|series| series.ends_with(" 0")), "{series:?}");
}

/// The disk is full for one commit only. The session has sent its next lines before it learns of the failure.
#[tokio::test]
async fn no_batch_overtakes_one_of_its_session_whose_commit_has_failed() {
    let IntakeFixture { intake, spool, worker, _dir } = IntakeFixture::new();
    let mut tasks = tokio::task::JoinSet::new();
    tasks.spawn(worker.run_as_task());
    let from = sender("eu");

    let chain = SessionCommitChain::default();
    let failed_commit = SharedCommitResult::default();
    failed_commit.join_chain(&chain);
    failed_commit.set_result(Err(CommitError::Full));

    let commit_full_batch = async |chain| {
        let mut lines = validated_lines(forwarder::batch::MAX_BATCH_LINES as usize);
        intake
            .accept_in_commit_chain(Some(&chain), &from, DEFAULT_QUEUE, &mut lines)
            .await
            .expedite_and_wait()
            .await
    };

    assert_eq!(commit_full_batch(chain).await, Err(CommitError::Full));
    assert_eq!(
        commit_full_batch(SessionCommitChain::default()).await,
        Ok(()),
        "the next session starts a new chain"
    );
    assert_eq!(spool.report().await.unwrap().accepted.lines, 1000);
}
