//! Finds the deliveries of names that are too long for whisper. A competing consumer may have made them, so it is asked too.

use delivery::LongNameReport;
use forwarder::TimeRange;
use line::RejectionReason;
use status::NodeStatus;

use super::context::NodeContext;

pub(super) async fn find_long_names(context: NodeContext) -> Vec<LongNameReport> {
    let mut errors = context.intake.client_errors().current_errors();

    let plan = context.delivery.watermarks.plan();
    let client = context.peer_query_config.borrow().create_client(&plan);
    let add_errors = |_: &_, response: Result<NodeStatus, _>| {
        if let Ok(status) = response {
            errors.extend(status.client_errors);
        }
    };
    client
        .query_all(plan.competitors.iter().collect(), "status.json", add_errors)
        .await;

    let mut reports = Vec::new();
    for error in errors {
        if error.reason == RejectionReason::NameTooLong.as_str() {
            let period = TimeRange { first: error.first_ms, last: error.last_ms };
            reports.push(LongNameReport { link: error.client, lines: error.count, period });
        }
    }
    reports
}
