//! Set-aside batches hold the watermark back, but are not a stall.

use super::*;

#[test]
fn a_set_aside_batch_is_no_stall_and_hides_no_outage() {
    for holder in ["us", "h1", "eu"] {
        let [mut us, mut h1, mut h2, mut eu] = ["us", "h1", "h2", "eu"].map(|name| {
            let mut node = WatermarkTestNode::new(HUB_TOPOLOGY, name);
            if name == holder {
                node.backlog
                    .by_site
                    .insert("us".to_owned(), TimeRange::from_ms(5000, 5000));
                node.is_backlog_set_aside = true;
            }
            node
        });
        let mut run = |seconds: std::ops::Range<i64>, is_site_up: bool| {
            let mut view = WatermarkView::default();
            for now in seconds.step_by(10).map(at_second) {
                if is_site_up {
                    us.send_watermarks(&h1, now);
                    us.send_watermarks(&h2, now);
                }
                h1.send_watermarks(&eu, now);
                h2.send_watermarks(&eu, now);
                view = eu.update_and_view(now);
            }
            view
        };

        let view = run(10..600, true);
        assert_eq!((view.state, view.is_set_aside), (SiteWatermarkStatus::Behind, true), "{holder}");
        assert_eq!((view.until_ms, view.blocked_at.as_deref()), (Some(at_second(5)), Some(holder)));

        let view = run(600..800, false);
        assert_eq!((view.state, view.is_set_aside), (SiteWatermarkStatus::Stalled, false), "{holder}");

        assert!(run(800..820, true).is_set_aside, "{holder}");
    }
}
