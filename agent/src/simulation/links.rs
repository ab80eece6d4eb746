//! Opens simulated STOMP connections. Only the dialing is simulated: endpoint selection and
//! failover are the production code.

use forwarder::stomp::{
    BackslashEscaping, StompClientConnection, StompClientSettings, StompConnectError,
    StompEndpointConnectError, StompLogin,
};
use futures_util::future::BoxFuture;
use pipeline::links::StompDialer;
use tokio::io::DuplexStream;
use topology::model::{Endpoint, StompUpstream};

/// Opens connections to a simulated agent or broker.
pub(super) trait SimulatedConnect: Clone + Send + Sync + 'static {
    fn open_stream(
        &self,
        endpoint: &Endpoint,
    ) -> impl Future<Output = Result<DuplexStream, StompEndpointConnectError>> + Send;
}

/// Tries the endpoints of an upstream through a [`SimulatedConnect`].
pub(super) struct SimulatedDialer<C>(pub(super) C);

impl<C: SimulatedConnect> StompDialer for SimulatedDialer<C> {
    fn dial<'a>(
        &'a self,
        upstream: &'a StompUpstream,
        node: &'a str,
    ) -> BoxFuture<'a, Result<StompClientConnection, StompConnectError>> {
        Box::pin(async move {
            let mut failures = Vec::new();
            for endpoint in &upstream.endpoints {
                match open_stomp_session(&self.0, endpoint, node).await {
                    Ok(connection) => return Ok(connection),
                    Err(error) => failures.push((endpoint.clone(), error)),
                }
            }
            Err(StompConnectError::AllEndpointsFailed { failures })
        })
    }
}

async fn open_stomp_session(
    connector: &impl SimulatedConnect,
    endpoint: &Endpoint,
    node: &str,
) -> Result<StompClientConnection, StompEndpointConnectError> {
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
