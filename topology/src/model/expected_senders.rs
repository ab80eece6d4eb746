//! The sender warnings that an operator has marked as expected.

use std::net::IpAddr;

/// The clients for which each kind of warning is suppressed. None of these warnings reports a loss or an outage.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SenderWarningExemptions {
    /// The clients that may stop sending.
    pub stopped: ClientSelectorList,
    /// The clients whose timestamps may be in the past.
    pub old_timestamps: ClientSelectorList,
    /// The clients whose timestamps may be in the future.
    pub future_timestamps: ClientSelectorList,
    /// The clients that may create many series at once.
    pub new_series: ClientSelectorList,
}

/// A set of clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClientSelectorList(pub(crate) Vec<ClientSelector>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ClientSelector {
    /// An address and a prefix length.
    Network(IpAddr, u32),
    /// A local user, a poll target or a `collect` entry, as the status names it.
    Name(String),
}

impl ClientSelectorList {
    /// Whether the set selects no client.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the set contains the `client` that the status shows under this name.
    pub fn contains(&self, client: &str) -> bool {
        let address = client.parse::<IpAddr>().ok().map(|address| address.to_canonical());

        self.0.iter().any(|selector| match (selector, address) {
            (ClientSelector::Network(network, prefix_len), Some(address)) => {
                common_prefix_bits(address, *network).is_some_and(|common_len| common_len >= *prefix_len)
            }
            (ClientSelector::Network(..), None) => false,
            (ClientSelector::Name(name), _) => name == client,
        })
    }
}

/// The length of the common prefix. `None` if the addresses are of different families.
fn common_prefix_bits(one: IpAddr, other: IpAddr) -> Option<u32> {
    match (one, other) {
        (IpAddr::V4(one), IpAddr::V4(other)) => Some((one.to_bits() ^ other.to_bits()).leading_zeros()),
        (IpAddr::V6(one), IpAddr::V6(other)) => Some((one.to_bits() ^ other.to_bits()).leading_zeros()),
        _ => None,
    }
}
