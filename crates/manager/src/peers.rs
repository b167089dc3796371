//! Connections to the other managers, for everything except consensus.

use cluster_daemon::error_chain;
use cluster_identity::{ChannelOptions, TlsClient, TlsIdentity};
use cluster_model::{ManagerMember, State};
use cluster_pb::peer::v1::peer_client::PeerClient;
use cluster_raft::RaftNode;
use cluster_wire::{ApiError, Code};
use tonic::transport::Channel;

/// Maximum size of a response from another manager. The largest response that a user's request can cause lists 5000
/// workers with a hundred images each.
const MAX_RESPONSE_BYTES: usize = 64 << 20;

/// Creates gRPC clients for the other managers. Cloning is cheap.
#[derive(Clone)]
pub struct PeerClients {
    raft: RaftNode,
    identity: TlsIdentity,
}

impl PeerClients {
    pub fn new(raft: &RaftNode, identity: &TlsIdentity) -> Self {
        Self { raft: raft.clone(), identity: identity.clone() }
    }

    /// Returns all managers except this one.
    pub fn other_managers<'a>(
        &self,
        state: &'a State,
    ) -> impl Iterator<Item = &'a ManagerMember> + use<'a> {
        let own_id = self.raft.id();
        let managers = state.cluster().into_iter().flat_map(|cluster| &cluster.managers);
        managers.filter(move |(id, _)| **id != own_id).map(|(_, manager)| manager)
    }

    /// Returns a client on the connection that all requests to the manager at `address` share.
    pub fn shared_client(&self, address: &str) -> Result<PeerClient<Channel>, ApiError> {
        let channel = self.raft.auxiliary_channel(address);
        let channel =
            channel.map_err(|error| ApiError::new(Code::Internal, error_chain(&*error)))?;
        Ok(PeerClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES))
    }

    /// Returns a client with its own, lazily opened connection. Use it for streams that may stay unread for a long
    /// time.
    pub fn dedicated_client(
        &self,
        address: &str,
        options: &ChannelOptions,
    ) -> Result<PeerClient<Channel>, ApiError> {
        let client = TlsClient::for_any_manager(&self.identity);
        let channel = cluster_identity::connect_lazy(address, &client, options);
        Ok(PeerClient::new(
            channel.map_err(|error| ApiError::new(Code::Internal, error_chain(&error)))?,
        ))
    }
}
