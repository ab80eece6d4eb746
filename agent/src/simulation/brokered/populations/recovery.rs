//! Checks that a backlog shrinks on any path that has the capacity, and that no clock step raises the pace (I36).

use fastrand::Rng;

use super::mesh::{PopulatedMesh, Population, Route, Site, site_name};
use super::{Fault, PaceCheck};
use crate::simulation::bounded_cache::BoundedCache;
use crate::simulation::scenario::InjectedFaultKind;
use crate::simulation::{SECOND, reduced_seed_range, run_in_virtual_time};

/// A single site has the whole floor, so it must be at least this fast to depend on its usual rate.
const RATE: usize = 1000;

/// Asserts that an older backlog shrinks on a path that keeps going down.
async fn check_intermittent_path(down_seconds: u32, up_seconds: u32, is_reset: bool) {
    let mut mesh = PopulatedMesh::start(Population::of(vec![Site::steady(Route::Broker, RATE)])).await;
    mesh.run_for_seconds(20).await;
    mesh.broker.lock().disconnect_node(&site_name(0));
    mesh.run_for_seconds(60).await;

    let mut lags = Vec::new();
    for _ in 0..(400 / (down_seconds + up_seconds)).max(8) {
        mesh.broker.lock().restore_connectivity();
        mesh.run_for_seconds(up_seconds).await;
        lags.push(mesh.lag(0));

        if is_reset {
            mesh.broker.lock().disconnect_node(&site_name(0));
        } else {
            mesh.path_to_broker
                .inject_fault(InjectedFaultKind::NetworkOutage, SECOND * down_seconds);
        }
        mesh.run_for_seconds(down_seconds).await;
    }

    let (earlier, later) = lags.split_at(lags.len() * 3 / 4);
    let lowest = *later.iter().min().unwrap();
    let has_shrunk = lowest + 10 < *earlier[earlier.len() / 2..].iter().min().unwrap();
    assert!(has_shrunk || lowest <= down_seconds + up_seconds, "{lags:?}");
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_backlog_shrinks_on_any_intermittent_path() {
    let drawn_paths = reduced_seed_range().step_by(4).map(|seed| {
        let mut rng = Rng::with_seed(seed);
        let max_seconds = rng.choice([10, 40]).unwrap();
        (rng.u32(1..max_seconds), rng.u32(2..max_seconds), rng.bool())
    });

    for (down_seconds, up_seconds, is_reset) in [(9, 2, true), (9, 2, false), (20, 20, true)]
        .into_iter()
        .chain(drawn_paths)
    {
        eprintln!("down for {down_seconds} s, up for {up_seconds} s, reset: {is_reset}");
        run_in_virtual_time(0, check_intermittent_path(down_seconds, up_seconds, is_reset));
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn no_clock_step_raises_the_pace() {
    for seed in reduced_seed_range().step_by(10) {
        let rng = &mut Rng::with_seed(seed);
        let step_seconds = if seed == 0 { -60 } else { rng.i64(-150..60) };
        eprintln!("PACKETBOAT_SEED={seed}: a step of {step_seconds} s");

        run_in_virtual_time(seed, async {
            let mut check =
                PaceCheck::start(Population::of(vec![Site::steady(Route::Broker, RATE)]), 30).await;
            check.on_time_since[0] = u32::MAX;
            check.cut_off_sites(1, 0);
            check.run_for_seconds(rng.u32(10..50)).await;

            check.mesh.step_clock(&site_name(0), step_seconds);
            if rng.bool() {
                check.restart(&site_name(0)).await;
            }
            check.inject(Fault::SitesCutOff(1), 70).await;
            check.wait_for_backlogs().await;
            check.assert_safe_within(20);
        });
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_precautionary_replay_fits_into_a_cache_that_is_mostly_full() {
    run_in_virtual_time(0, async {
        let mut mesh =
            PopulatedMesh::start(Population::of(vec![Site::steady(Route::Broker, 2 * RATE)])).await;
        mesh.graphite
            .set_bounded_cache(BoundedCache::new(2 * RATE, SECOND * 20, 70));
        mesh.run_for_seconds(60).await;

        mesh.kill_node("c0").await;
        mesh.start_node("c0").await;
        mesh.run_for_seconds(450).await;

        assert!(mesh.restarts().iter().all(|restart| !restart.state.is_pending()), "{:?}", mesh.restarts());
        mesh.graphite.with_ledger(|ledger| {
            assert!(ledger.duplicates() >= 50 * 2 * RATE);
            assert_eq!(ledger.bounded_cache.as_ref().unwrap().dropped_points, 0);
        });
    });
}
