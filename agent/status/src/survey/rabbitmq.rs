//! Queries the RabbitMQ management API for the mesh's queues and for alarms.

use std::time::Duration;

use forwarder::connect::passcode;
use forwarder::http::{HttpGetError, StatusCode, StreamingHttpResponse, Uri};
use forwarder::tls::LazyTlsCredentials;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use topology::model::{BrokerToSurvey, HttpUrl, RabbitMqApiSettings};

use super::fetch::{NodeQueryError, NodeQueryErrorKind};
use crate::problems::replace_backticks;

/// Each queue needs its own request. Listing all queues would be expensive on a shared broker with thousands of them.
const MAX_QUEUES: usize = 32;
/// Responses contain a few short fields per cluster node.
const MAX_RESPONSE_BYTES: usize = 1024 * 1024;
/// This endpoint returns 503 during an alarm.
const ALARMS_ENDPOINT: &str = "health/checks/alarms";

/// The state of a RabbitMQ cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct RabbitMqClusterState {
    pub(super) hosts: Vec<RabbitMqNodeState>,
    pub(super) alarms: Vec<RabbitMqResourceAlarm>,
    /// The queues of the mesh that exist.
    pub(super) queues: Vec<BrokerQueueStats>,
}

/// One cluster node.
#[derive(Debug, Clone, Default, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(super) struct RabbitMqNodeState {
    pub(super) name: String,
    pub(super) running: Option<bool>,
}

/// An entry in the node list. Before RabbitMQ 3.8.10, only this list reports alarms.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
struct RabbitMqNodeListEntry {
    #[serde(flatten)]
    host: RabbitMqNodeState,
    disk_free_alarm: Option<bool>,
    mem_alarm: Option<bool>,
}

impl RabbitMqNodeListEntry {
    fn alarms(&self) -> impl Iterator<Item = RabbitMqResourceAlarm> {
        let flags = [("disk", self.disk_free_alarm), ("memory", self.mem_alarm)];
        let raised_flags = flags.into_iter().filter(|(_, flag)| *flag == Some(true));
        raised_flags.map(|(resource, _)| RabbitMqResourceAlarm {
            node: self.host.name.clone(),
            resource: resource.to_owned(),
        })
    }
}

/// A node that is short of a resource.
#[derive(Debug, Clone, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
pub(super) struct RabbitMqResourceAlarm {
    pub(super) node: String,
    /// Such as `disk space` or `memory`.
    pub(super) resource: String,
}

/// The response of the alarm health check. The node list omits alarms if `disable_metrics_collector` is set.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
#[serde(tag = "status", rename_all = "snake_case")]
enum RabbitMqAlarmCheckResult {
    Ok,
    Failed { alarms: Vec<RabbitMqResourceAlarm> },
}

/// A queue. RabbitMQ has no statistics for it in its first few seconds, or while its node is down.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerQueueStats {
    /// Its destination in the topology.
    #[serde(skip_deserializing)]
    pub name: String,
    pub messages: Option<u64>,
    pub consumers: Option<u64>,
}

/// One address of the API.
struct RabbitMqApiClient<'a> {
    url: &'a HttpUrl,
    headers: &'a [(&'static str, String)],
    tls: &'a LazyTlsCredentials,
    timeout: Duration,
}

/// Tries the addresses of `management` in order. `timeout` is the timeout per request.
pub(super) async fn query_broker(
    broker: &BrokerToSurvey,
    management: &RabbitMqApiSettings,
    timeout: Duration,
) -> Result<RabbitMqClusterState, NodeQueryError> {
    // Only hosts that run surveys need the passcode file.
    let authorization =
        passcode::load_authorization_header(Some(&management.login), Some(&management.passcode_file))
            .await
            .map_err(|error| NodeQueryError::new(NodeQueryErrorKind::NotExposed, error.to_string()))?;
    let mut headers = Vec::new();
    if let Some(authorization) = authorization {
        headers.push(("authorization", authorization));
    }
    let tls = LazyTlsCredentials::new(management.tls.clone());

    let mut failure = NodeQueryError::new(NodeQueryErrorKind::NotExposed, String::new());
    for url in &management.urls {
        let api = RabbitMqApiClient { url, headers: &headers, tls: &tls, timeout };
        match api.fetch_cluster_state(broker).await {
            Ok(state) => return Ok(state),
            // Keep the first unexpected response, which says more than an unreachable address.
            Err(_) if failure.kind == NodeQueryErrorKind::UnexpectedResponse => {}
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

impl RabbitMqApiClient<'_> {
    async fn fetch_cluster_state(
        &self,
        broker: &BrokerToSurvey,
    ) -> Result<RabbitMqClusterState, NodeQueryError> {
        let login_remedy = "Write the user's passcode to `passcode_file`, and tag the user: \
                            `rabbitmqctl set_user_tags LOGIN monitoring`";
        let hosts: Option<Vec<RabbitMqNodeListEntry>> = self
            .get_json("nodes?columns=name,running,disk_free_alarm,mem_alarm", login_remedy)
            .await?;
        let hosts = hosts.ok_or_else(|| {
            self.unexpected_response_error("has no /api/nodes; check `urls` under `management`")
        })?;

        let alarms = match self.get_json(ALARMS_ENDPOINT, login_remedy).await? {
            Some(RabbitMqAlarmCheckResult::Ok) => Vec::new(),
            Some(RabbitMqAlarmCheckResult::Failed { alarms }) => alarms,
            None => hosts.iter().flat_map(RabbitMqNodeListEntry::alarms).collect(),
        };

        let hosts = hosts.into_iter().map(|entry| entry.host).collect();
        let queues = self.fetch_queues(broker).await?;
        Ok(RabbitMqClusterState { hosts, alarms, queues })
    }

    /// Queries the queues of the mesh, and omits those that do not exist.
    async fn fetch_queues(&self, broker: &BrokerToSurvey) -> Result<Vec<BrokerQueueStats>, NodeQueryError> {
        let encode = |text| utf8_percent_encode(text, NON_ALPHANUMERIC);
        let vhost = &broker.vhost;
        let login_remedy = format!(
            "Grant access to the queues: `rabbitmqctl set_permissions -p '{vhost}' LOGIN '^$' '^$' '^$'`"
        );

        let mut queues = Vec::new();
        for destination in broker.queues.iter().take(MAX_QUEUES) {
            // RabbitMQ names the queues behind exchanges and topics itself.
            let Some(name) = destination
                .strip_prefix("/queue/")
                .or(destination.strip_prefix("/amq/queue/"))
            else {
                continue;
            };

            // A destination encodes a slash as `%2F`.
            let name = encode(name).to_string().replace("%252F", "%2F");
            let path = format!("queues/{}/{name}?columns=name,messages,consumers", encode(vhost));

            if let Some(queue) = self.get_json::<BrokerQueueStats>(&path, &login_remedy).await? {
                queues.push(BrokerQueueStats { name: destination.clone(), ..queue });
            }
        }
        Ok(queues)
    }

    /// Returns `None` for a 404. `login_remedy` is the remedy for a rejected login.
    async fn get_json<T: DeserializeOwned>(
        &self,
        path: &str,
        login_remedy: &str,
    ) -> Result<Option<T>, NodeQueryError> {
        let url: Uri = format!("{}/api/{path}", self.url.expose_secrets())
            .parse()
            .map_err(|_| self.unexpected_response_error("is not a valid address"))?;
        let is_expected_status: fn(StatusCode) -> bool = match path {
            ALARMS_ENDPOINT => |status| status.is_success() || status == StatusCode::SERVICE_UNAVAILABLE,
            _ => |status| status.is_success(),
        };

        let request = async {
            let response = Box::pin(StreamingHttpResponse::get_with_status_check(
                is_expected_status,
                &url,
                self.headers,
                self.timeout,
                self.tls,
            ))
            .await?;
            response.read_to_string(MAX_RESPONSE_BYTES, Duration::ZERO).await
        };

        match request.await {
            Ok(body) => serde_json::from_str(&body)
                .map(Some)
                .map_err(|_| self.unexpected_response_error("did not return a RabbitMQ response")),
            Err(HttpGetError::Status(StatusCode::NOT_FOUND, _)) => Ok(None),
            Err(HttpGetError::Status(StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN, _)) => {
                Err(self
                    .unexpected_response_error(&format!("rejected the `management` login. {login_remedy}")))
            }
            Err(error @ (HttpGetError::Http(_) | HttpGetError::Timeout(_))) => Err(NodeQueryError {
                kind: NodeQueryErrorKind::Unreachable,
                text: format!("cannot read {}: {}", self.url, replace_backticks(&error.to_string())),
            }),
            Err(error) => {
                Err(self
                    .unexpected_response_error(&format!("failed: {}", replace_backticks(&error.to_string()))))
            }
        }
    }

    fn unexpected_response_error(&self, description: &str) -> NodeQueryError {
        NodeQueryError::new(NodeQueryErrorKind::UnexpectedResponse, format!("{} {description}", self.url))
    }
}

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use tokio::net::TcpListener;
    use topology::Topology;

    use super::*;

    #[tokio::test]
    async fn a_rabbitmq_without_the_check_for_alarms_shows_its_queues_and_alarms() {
        let nodes = r#"[{"name":"a","running":true,"disk_free_alarm":true,"mem_alarm":false},{"name":"b"}]"#;
        let routes = Router::new()
            .route("/api/nodes", get(async move || nodes))
            .route("/api/queues/{vhost}/graphite", get(async || r#"{"messages":7,"consumers":1}"#));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();

        let text = format!(
            "mesh: m
brokers: {{ mq: {{ urls: [stomp://mq], management: {{ urls: 'http://{address}', login: l, passcode_file: /p }} }} }}
agents: {{ us: {{ forward: {{ to: mq }} }} }}"
        );
        let roster = Topology::parse(&text)
            .unwrap_or_else(|errors| panic!("{errors}"))
            .roster();
        let broker = &roster.brokers[0];
        let url = &broker.management.as_ref().unwrap().urls[0];
        let api = RabbitMqApiClient {
            url,
            headers: &[],
            tls: &LazyTlsCredentials::default(),
            timeout: Duration::from_secs(120),
        };

        let state = tokio::select! {
            state = api.fetch_cluster_state(broker) => state.unwrap(),
            _ = axum::serve(listener, routes).into_future() => unreachable!(),
        };

        let name = "/queue/graphite".to_owned();
        assert_eq!(state.queues, [BrokerQueueStats { name, messages: Some(7), consumers: Some(1) }]);
        let alarms: Vec<_> = state
            .alarms
            .iter()
            .map(|alarm| (&*alarm.node, &*alarm.resource))
            .collect();
        assert_eq!(alarms, [("a", "disk")]);
    }

    #[test]
    fn api_responses_keep_their_format() {
        test_support::formats::assert_round_trip::<RabbitMqNodeListEntry>("rabbitmq_host");
        test_support::formats::assert_round_trip::<Vec<RabbitMqAlarmCheckResult>>("rabbitmq_health");
        test_support::formats::assert_round_trip::<BrokerQueueStats>("rabbitmq_queue");
    }
}
