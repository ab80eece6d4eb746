//! Runs links and consumers over simulated STOMP connections. Only the dialing is simulated: endpoint selection and
//! failover are the production code.

use std::sync::Arc;

use forwarder::stomp::{
    BackslashEscaping, StompClientConnection, StompClientSettings, StompConnectError,
    StompEndpointConnectError, StompLogin,
};
use forwarder::{Epoch, LinkWatch};
use tokio::io::DuplexStream;
use tokio_util::sync::CancellationToken;
use topology::model::{Endpoint, StompUpstream, Upstream};

use super::network::SimulatedNetwork;
use crate::links::backlog_sender::BacklogSendTask;
use crate::links::consume::ConsumerTask;
use crate::links::failover::StompDialer;

/// Opens connections to a simulated agent or broker.
pub(super) trait SimulatedConnect: Clone + Send + Sync + 'static {
    fn open_stream(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = Result<DuplexStream, StompEndpointConnectError>> + Send;
}

impl<C: SimulatedConnect> StompDialer for C {
    type Stream = DuplexStream;

    async fn dial(
        &self,
        upstream: &StompUpstream,
        node: &str,
    ) -> Result<StompClientConnection<DuplexStream>, StompConnectError> {
        let mut failures = Vec::new();
        for endpoint in &upstream.endpoints {
            match open_stomp_session(self, endpoint, node).await {
                Ok(connection) => return Ok(connection),
                Err(error) => failures.push((endpoint.clone(), error)),
            }
        }
        Err(StompConnectError::AllEndpointsFailed { failures })
    }
}

async fn open_stomp_session(
    connector: &impl SimulatedConnect,
    endpoint: &Endpoint,
    node: &str,
) -> Result<StompClientConnection<DuplexStream>, StompEndpointConnectError> {
    let stream = connector.open_stream(endpoint).await?;

    let login = StompLogin {
        host: "/".to_owned(),
        login: None,
        passcode: None,
        node: Some(node.to_owned()),
    };
    let peer = endpoint.to_string();
    let settings = StompClientSettings::default();
    Ok(StompClientConnection::open(stream, &peer, &login, BackslashEscaping::Unescaped, &settings).await?)
}

/// Runs a link until `stop`.
pub(super) async fn run_link(
    sender: BacklogSendTask,
    connector: impl SimulatedConnect,
    stop: CancellationToken,
) {
    let Upstream::Stomp(upstream) = &sender.link.upstream else {
        unreachable!("databases need no STOMP connector")
    };
    let run = Epoch(fastrand::u128(..).to_be_bytes());
    sender.send_over_stomp(connector, upstream, run, &stop).await.unwrap();
}

/// Runs a consumer until `stop`. It writes to the Graphite of `world`.
pub(super) async fn run_consumer(
    task: ConsumerTask,
    connector: impl SimulatedConnect,
    world: SimulatedNetwork,
    watch: LinkWatch,
    stop: CancellationToken,
) {
    task.consume_queue(connector, Arc::new(world), &watch, &stop).await;
}
