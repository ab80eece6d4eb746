//! Opens simulated STOMP connections. Only the dialing is simulated: endpoint selection and
//! failover are the production code.

use forwarder::stomp::{
    BackslashEscaping, StompClientConnection, StompClientSettings, StompConnectError,
    StompEndpointConnectError, StompLogin,
};
use tokio::io::DuplexStream;
use topology::model::{Endpoint, StompUpstream};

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
