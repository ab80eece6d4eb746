//! Allocates loopback ports for all demo components, and builds the topology that uses them.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context, Result};
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use topology::model::Upstream;
use topology::{Mesh, Topology};

/// The agent that forwards over the link.
pub(super) const US: &str = "us-east";
/// The agent without outbound connections. [`EU`] collects from it.
pub(super) const DMZ: &str = "dmz-web";
/// The hub that all metrics pass through.
pub(super) const EU: &str = "eu";
/// The consumer that drains [`EU`] into Graphite.
pub(super) const CONSUMER: &str = "graphite-eu";

/// The sockets of the demo. The link and Graphite have open listeners. The ports of the nodes are reserved.
pub(super) struct DemoSockets {
    pub(super) graphite: TcpListener,
    pub(super) link: TcpListener,
    pub(super) nodes: DemoNodePorts,
}

/// The reserved ports of the nodes. Each node binds its own ports, as configured in the topology.
pub(super) struct DemoNodePorts {
    pub(super) us: DemoAgentPorts,
    pub(super) dmz: DemoAgentPorts,
    pub(super) eu: DemoAgentPorts,
    pub(super) consumer_http: ReservedPort,
}

/// The reserved ports of one agent.
pub(super) struct DemoAgentPorts {
    pub(super) stomp: ReservedPort,
    pub(super) graphite: ReservedPort,
    pub(super) http: ReservedPort,
}

impl DemoSockets {
    pub(super) async fn bind() -> io::Result<Self> {
        let any_port = (Ipv4Addr::LOCALHOST, 0);
        Ok(Self {
            graphite: TcpListener::bind(any_port).await?,
            link: TcpListener::bind(any_port).await?,
            nodes: DemoNodePorts {
                us: DemoAgentPorts::reserve()?,
                dmz: DemoAgentPorts::reserve()?,
                eu: DemoAgentPorts::reserve()?,
                consumer_http: ReservedPort::reserve()?,
            },
        })
    }

    /// Returns the mesh of the demo, with its spools in `dir`. Its topology is parsed and checked like any
    /// other.
    pub(super) fn build_mesh(&self, dir: &Path) -> Result<Mesh> {
        let DemoNodePorts { us, dmz, eu, consumer_http } = &self.nodes;
        let topology = format!(
            r#"
mesh: demo
self_metrics: off                   # the demo counts every line
agents:
  {US}:
    region: us
    {us}
    forward: {{ to: {EU} }}
  {DMZ}:                            # no outbound connections; {EU} collects from it
    region: dmz
    {dmz}
  {EU}:                             # keeps its metrics for subscribers
    region: eu
    {eu}
    collect: [{DMZ}]
consumers:
  {CONSUMER}:
    from: {EU}
    graphite: ["{graphite}"]
    connections: 2
    max_rate: unlimited             # no real Graphite needs protection here
    listen: {{ http: "{consumer_http}" }}
"#,
            us = us.to_topology_yaml(&dir.join(US))?,
            dmz = dmz.to_topology_yaml(&dir.join(DMZ))?,
            eu = eu.to_topology_yaml(&dir.join(EU))?,
            graphite = self.graphite.local_addr()?,
            consumer_http = consumer_http.address,
        );

        let mut mesh = Topology::parse(&topology).context("the demo's topology")?;
        self.route_through_proxy(&mut mesh)?;
        Ok(mesh)
    }

    /// Points us-east at the proxy instead of eu. A topology cannot describe this proxy.
    fn route_through_proxy(&self, mesh: &mut Mesh) -> Result<()> {
        let proxy_address = self.link.local_addr()?;
        for link in mesh.agents.iter_mut().flat_map(|agent| &mut agent.forward) {
            if let Upstream::Stomp(upstream) = &mut link.upstream {
                upstream.endpoints = vec![proxy_address.into()];
            }
        }
        Ok(())
    }
}

impl DemoAgentPorts {
    fn reserve() -> io::Result<Self> {
        Ok(Self {
            stomp: ReservedPort::reserve()?,
            graphite: ReservedPort::reserve()?,
            http: ReservedPort::reserve()?,
        })
    }

    /// Returns the topology's keys for these ports and for the spool in `dir`.
    fn to_topology_yaml(&self, dir: &Path) -> Result<String> {
        let stomp = self.stomp.address;
        let graphite = self.graphite.address;
        let http = self.http.address;
        // Every JSON string is also a YAML string, so this quotes any path correctly.
        let dir = serde_json::to_string(dir)?;

        Ok(format!(
            r#"listen: {{ stomp: "{stomp}", graphite: "{graphite}", http: "{http}" }}
    spool: {{ dir: {dir}, max_size: 1GiB }}"#
        ))
    }
}

/// A port that is not assigned to another program as an ephemeral port while this value lives.
///
/// The socket is bound but not listening, so the kernel skips the port when a program binds port 0. A listener can
/// still bind the port explicitly if it sets `SO_REUSEADDR`, as tokio does.
#[derive(Debug)]
pub(super) struct ReservedPort {
    pub(super) address: SocketAddr,
    _socket: Socket,
}

impl ReservedPort {
    fn reserve() -> io::Result<Self> {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;

        let address = socket
            .local_addr()?
            .as_socket()
            .ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(Self { address, _socket: socket })
    }
}

/// Runs `serve` in a task for each connection of `listener`, until `stop`.
pub(super) async fn serve_connections<F: Future<Output = io::Result<()>> + Send + 'static>(
    listener: TcpListener,
    stop: CancellationToken,
    serve: impl Fn(TcpStream) -> F,
) -> Result<()> {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => return Ok(()),
            connection = listener.accept() => {
                let (stream, _) = connection?;
                connections.spawn(serve(stream));
            }
            // A broken connection needs no report. Its sender got no receipt, so it sends the lines again.
            Some(_result) = connections.join_next() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use topology::model::ListenProtocol;

    use super::*;

    #[tokio::test]
    async fn a_reserved_port_is_free_only_for_an_explicit_bind() {
        let reserved: Vec<ReservedPort> = (0..200).map(|_| ReservedPort::reserve().unwrap()).collect();
        let ports: HashSet<u16> = reserved.iter().map(|reserved| reserved.address.port()).collect();
        assert_eq!(ports.len(), reserved.len());

        let address = reserved[0].address;
        let listener = TcpListener::bind(address).await.unwrap();
        let other_listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        assert!(!ports.contains(&other_listener.local_addr().unwrap().port()));

        let client = TcpStream::connect(address).await.unwrap();
        assert_eq!(listener.accept().await.unwrap().1, client.local_addr().unwrap());
    }

    #[tokio::test]
    async fn the_topology_is_valid_for_any_spool_path() {
        let sockets = DemoSockets::bind().await.unwrap();
        let mesh = sockets
            .build_mesh(Path::new("/tmp/with: \"quotes\" {and} # more"))
            .unwrap();

        let agent = mesh.agent(DMZ).unwrap();
        assert_eq!(agent.listen.plain_address(ListenProtocol::Stomp), Some(sockets.nodes.dmz.stomp.address));
        assert_eq!(agent.spool.dir, Path::new("/tmp/with: \"quotes\" {and} # more/dmz-web"));
        assert_eq!(
            mesh.consumer(CONSUMER)
                .unwrap()
                .listen
                .plain_address(ListenProtocol::Status),
            Some(sockets.nodes.consumer_http.address)
        );
    }

    #[tokio::test]
    async fn only_the_us_agent_sends_over_the_link() {
        let sockets = DemoSockets::bind().await.unwrap();
        let mesh = sockets.build_mesh(Path::new("/tmp/demo")).unwrap();

        let Upstream::Stomp(upstream) = &mesh.agent(US).unwrap().forward[0].upstream else {
            panic!()
        };
        assert_eq!(upstream.endpoints[0].to_string(), sockets.link.local_addr().unwrap().to_string());

        let collect_endpoint = &mesh.agent(EU).unwrap().collect[0].upstream.endpoints[0];
        assert_eq!(collect_endpoint.to_string(), sockets.nodes.dmz.stomp.address.to_string());

        let consumer_endpoint = &mesh.consumer(CONSUMER).unwrap().broker.endpoints[0];
        assert_eq!(consumer_endpoint.to_string(), sockets.nodes.eu.stomp.address.to_string());
    }
}
