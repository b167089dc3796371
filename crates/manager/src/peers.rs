//! Connections to the other managers, for everything except consensus.

use cluster_daemon::chain;
use cluster_identity::{ChannelOptions, TlsClient, TlsIdentity};
use cluster_model::{Manager, State};
use cluster_pb::peer::v1::peer_client::PeerClient;
use cluster_raft::RaftNode;
use cluster_wire::{Code, Failure};
use tonic::transport::Channel;

/// Largest response of another manager: 5000 workers with a hundred images each. No user may ask for more
/// at once.
const RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    raft: RaftNode,
    identity: TlsIdentity,
}

impl Peers {
    pub fn new(raft: &RaftNode, identity: &TlsIdentity) -> Self {
        Self { raft: raft.clone(), identity: identity.clone() }
    }

    /// All managers except this one.
    pub fn others<'a>(&self, state: &'a State) -> impl Iterator<Item = &'a Manager> + use<'a> {
        let own = self.raft.id();
        let managers = state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
        managers.filter(move |(id, _)| **id != own).map(|(_, manager)| manager)
    }

    /// A client on the connection that all calls to this manager share.
    pub fn shared(&self, address: &str) -> Result<PeerClient<Channel>, Failure> {
        let channel = self.raft.channel_beside(address);
        let channel = channel.map_err(|error| Failure::new(Code::Internal, chain(&*error)))?;
        Ok(PeerClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX))
    }

    /// A client with a connection of its own, made at the first call: for streams that may stay unread for long.
    pub fn dedicated(&self, address: &str) -> Result<PeerClient<Channel>, Failure> {
        let client = TlsClient::manager(&self.identity);
        let channel = cluster_identity::connect_lazy(address, &client, &ChannelOptions::default());
        Ok(PeerClient::new(channel.map_err(|error| Failure::new(Code::Internal, chain(&error)))?))
    }
}
