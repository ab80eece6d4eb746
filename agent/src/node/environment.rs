//! The external dependencies of a node. The simulations replace these, and share the rest of the node.

use std::io;
use std::sync::Arc;

use delivery::{HttpRenderApi, RenderApi};
use forwarder::sink::graphite::{GraphiteSocketConnector, GraphiteTcpConnector};
use forwarder::{Clock, Epoch};
use pipeline::links::{StompDialer, TcpStompDialer};

use super::task_group::{TaskGroup, TaskWrapper};

/// The clock, network, randomness and scheduler of one node.
#[derive(Clone)]
pub(crate) struct NodeEnvironment {
    pub(crate) clock: Clock,
    pub(crate) stomp: Arc<dyn StompDialer>,
    pub(crate) graphite: Arc<dyn GraphiteSocketConnector>,
    pub(crate) graphite_web: Arc<dyn RenderApi>,
    pub(crate) generate_epoch: fn() -> io::Result<Epoch>,
    pub(crate) task_wrapper: Option<TaskWrapper>,
}

impl NodeEnvironment {
    pub(super) fn of_this_host(clock: Clock) -> Self {
        Self {
            clock,
            stomp: Arc::new(TcpStompDialer),
            graphite: Arc::new(GraphiteTcpConnector),
            graphite_web: Arc::new(HttpRenderApi),
            generate_epoch: spool::generate_epoch,
            task_wrapper: None,
        }
    }
}

impl NodeEnvironment {
    pub(super) fn new_task_group(&self) -> TaskGroup {
        TaskGroup::with_wrapper(self.task_wrapper.clone())
    }
}
