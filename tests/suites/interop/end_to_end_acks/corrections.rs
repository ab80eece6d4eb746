//! The newest value of a total wins in whisper (I38), with no optional key set.

use rustix::process::Signal;
use tests::clients::load::send_lines;
use tests::servers::carbon::CarbonCache;

use super::defaults::LIMITED_CACHE;
use super::*;

#[test]
fn the_newest_total_wins_after_a_stalled_consumer_and_a_crash_of_the_site() {
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let carbon = CarbonCache::start_with(LIMITED_CACHE);
    let mut mesh = AckedMesh::with_defaults(&broker, &carbon).launch(&[]);
    mesh.wait_for_private_queue();

    let timestamp = now_ms() / 1000;
    let stored_total = || carbon.whisper().value("total", timestamp);
    let address = mesh.deployment.node("us").graphite_address();
    let mut total = 0.0;

    // The stalled consumer gets older values, until the other one has written the newest.
    mesh.consumers[0].signal(Signal::STOP);
    let mut is_late = false;
    poll_with_interval(Duration::from_secs(3), WAIT_TIMEOUT, "an overtaken value", || {
        if is_late && stored_total() == Some(total) {
            return Ok(());
        }

        is_late = mesh.sites[0].link_status("eu")["is_correcting"] == true;
        total += 1.0;
        send_lines(address, &format!("total {total} {timestamp}\n"));
        Err(format!("{:?} of {total}", stored_total()))
    });

    mesh.sites[0].kill();
    mesh.consumers[0].signal(Signal::CONT);
    mesh.sites[0].restart();
    mesh.sites[0].wait_until_healthy();

    let drain = run_packetboat(&["drain", "--dir", &mesh.file_path("us")]);
    assert!(drain.status.success(), "{drain:?}");
    mesh.sites[0].kill();

    // carbon writes its whole cache before it writes a later point again.
    for marker in ["first", "second"] {
        send_lines(carbon.address(), &format!("{marker} 1 {timestamp}\n"));
        poll_until(WAIT_TIMEOUT, marker, || carbon.whisper().value(marker, timestamp).ok_or("not written"));
    }
    assert_eq!(stored_total(), Some(total));
}
