//! The manual's Icinga example, in a real Icinga. The test sets the result of the site's own check, as it sets the
//! watermarks.

use tests::clients::senders::IcingaServer;
use tests::manual::{ManualPage, REPOSITORY_ROOT};
use tests::wait::{ok_if, poll_until};

use super::{CRITICAL, OK, SiteInGraphite, WAIT_TIMEOUT};

const WARNING: i32 = 1;

/// Checks the site's state file, and appends each notification to a file. `DIR` is replaced.
const TEST_OBJECTS: &str = r#"
object Host "consumer-1" { check_command = "probe" }
object NotificationComponent "notifier" { }
object User "operator" { }
object NotificationCommand "append" {
  command = [ "/bin/sh", "-c", "echo $$0 $$1 >> DIR/notifications", "$service.name$", "$service.state$" ]
}
apply Notification "operator" to Service {
  command = "append"
  users = [ "operator" ]
  interval = 0
  assign where true
}
"#;

impl SiteInGraphite {
    /// Starts the example with checks every second. `settle_time` replaces the template's ten minutes.
    fn start_icinga(&self, settle_time: &str) -> IcingaServer {
        let dir = self.scratch.path().display().to_string();
        let blocks = ManualPage::from_docs("reference/status.md").code_blocks();
        let example = blocks
            .iter()
            .find(|block| block.text.contains("icinga2.conf"))
            .unwrap();
        let templates =
            std::fs::read_to_string(format!("{REPOSITORY_ROOT}/deploy/nagios/icinga2.conf")).unwrap();

        let config = example
            .text
            .replace("include \"/usr/share/packetboat/nagios/icinga2.conf\"", &templates)
            .replace("/usr/share/packetboat", &format!("{REPOSITORY_ROOT}/deploy"))
            .replace("\"/usr/bin/packetboat\"", &format!("\"/bin/sh\", \"{dir}/site-check\""))
            .replace("http://graphite.example.net", &self.web.url())
            .replace("check_interval = 1m", "check_interval = 1s\n  retry_interval = 1s")
            .replace("settle_time = 10m", &format!("settle_time = {settle_time}"));
        IcingaServer::start(&(config + &TEST_OBJECTS.replace("DIR", &dir)), "", &self.scratch)
    }

    fn set_site_status(&self, status: i32) {
        let script = self.scratch.write("site-check.new", &format!("exit {status}\n"));
        std::fs::rename(script, self.scratch.path().join("site-check")).unwrap();
    }

    /// Waits until these are all notifications so far, in any order.
    #[track_caller]
    fn wait_for_notifications(&self, expected: &[&str]) {
        let mut expected = expected.to_vec();
        expected.sort_unstable();

        poll_until(WAIT_TIMEOUT, &format!("{expected:?}"), || {
            let text = std::fs::read_to_string(self.scratch.path().join("notifications")).unwrap_or_default();
            let mut notifications: Vec<&str> = text.lines().collect();
            notifications.sort_unstable();
            ok_if(notifications == expected, format!("{notifications:?}"))
        });
    }

    /// Waits until Icinga has processed a result of each Graphite check that has started after this call.
    fn wait_for_checks(&self) {
        for service in ["load-us", "silent-us"] {
            let state_file = self
                .scratch
                .path()
                .join(format!("packetboat/consumer-1/{service}.json"));
            let saved_at = || state_file.metadata().and_then(|metadata| metadata.modified()).ok();

            // The first run may have started earlier, and only the third shows that the second has been processed.
            for _ in 0..3 {
                let previous = saved_at();
                poll_until(WAIT_TIMEOUT, service, || ok_if(saved_at() != previous, "no further run"));
            }
        }
    }
}

#[test]
fn only_the_site_and_a_breach_notify_through_the_end_of_a_catch_up() {
    let site = SiteInGraphite::start();
    site.write("us.web.load", 1, 3400, 2400);
    site.set_watermark("c1", "eu", 2400);
    site.set_site_status(CRITICAL);
    let _icinga = site.start_icinga("10m");
    site.wait_for_notifications(&["site-us CRITICAL"]);

    // The link is back, so the site is only behind, and the dependency releases the checks.
    site.set_site_status(WARNING);
    site.wait_for_checks();
    site.write("us.web.load", 1, 2399, 1200);
    site.set_watermark("c1", "eu", 1200);
    site.wait_for_checks();
    site.wait_for_notifications(&["site-us CRITICAL", "site-us WARNING"]);

    // The site has caught up, but Graphite does not have its new watermark yet.
    site.write("us.web.load", 1, 1199, 10);
    site.write("us.web.load", 50, 600, 590);
    site.set_site_status(OK);
    site.wait_for_notifications(&["site-us CRITICAL", "site-us WARNING", "site-us OK"]);
    site.wait_for_checks();

    site.set_watermark("c1", "eu", 10);
    site.wait_for_checks();
    site.wait_for_notifications(&["site-us CRITICAL", "site-us WARNING", "site-us OK", "load-us CRITICAL"]);
}

#[test]
fn a_watermark_that_is_stuck_in_graphite_notifies_although_the_site_is_ok() {
    let site = SiteInGraphite::start();
    site.write("us.web.load", 1, 3400, 10);
    site.set_watermark("retired", "eu", 2400);
    site.set_site_status(OK);

    let _icinga = site.start_icinga("1s");
    site.wait_for_notifications(&["load-us UNKNOWN", "silent-us UNKNOWN"]);
}
