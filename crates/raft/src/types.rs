//! Aliases for openraft's generic types, and conversions between its positions and votes and the log's own types.
//!
//! The rest of the manager sees only plain numbers and `RaftNode`.

use std::fmt;

use bytes::Bytes;
use cluster_model::{ApplyError, ApplyReply};
use serde::{Deserialize, Serialize};

use super::log::{LogPosition, StoredVote};

openraft::declare_raft_types!(
    /// The openraft type configuration: one leader for each term, and commands as encoded bytes.
    pub Types:
        D = EncodedCommand,
        R = ApplyResponse,
        NodeId = u64,
        Node = openraft::impls::BasicNode,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<Self::Term, Self::NodeId>,
        Vote = openraft::impls::Vote<Self::LeaderId>,
        Payload = openraft::EntryPayload<Self::D, Self::Membership>,
        Entry = openraft::impls::Entry<
            <Self::LeaderId as openraft::vote::RaftLeaderId>::Committed,
            Self::Payload,
        >,
);

pub(crate) type Raft = openraft::Raft<Types, super::state_machine::StateMachine>;
pub(crate) type Node = openraft::impls::BasicNode;
pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;
pub(crate) type CommittedLeaderId = openraft::type_config::alias::CommittedLeaderIdOf<Types>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type Payload = openraft::type_config::alias::PayloadOf<Types>;
pub(crate) type Membership = openraft::Membership<u64, Node>;
pub(crate) type StoredMembership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot =
    openraft::type_config::alias::SnapshotOf<Types, super::snapshot::SnapshotFile>;
pub(crate) type Metrics = openraft::RaftMetrics<Types>;
pub(crate) type AppendResult = openraft::raft::AppendResult<Types>;
/// The wire format of an [`AppendResult`], which has no hint about a conflict.
pub(crate) type StreamAppendResult = openraft::raft::StreamAppendResult<Types>;

/// An encoded command, as it is sent and stored. The proposer encodes it once, and each manager decodes it once to
/// apply it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EncodedCommand(#[serde(with = "raw")] pub(crate) Bytes);

/// Serializes `Bytes` as one byte string instead of a sequence of numbers.
mod raw {
    use std::fmt;

    use bytes::Bytes;
    use serde::de::{Deserializer, Error, Visitor};
    use serde::ser::Serializer;

    pub(super) fn serialize<S: Serializer>(
        bytes: &Bytes,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Bytes, D::Error> {
        struct BytesVisitor;
        impl Visitor<'_> for BytesVisitor {
            type Value = Bytes;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<Bytes, E> {
                Ok(Bytes::copy_from_slice(bytes))
            }

            fn visit_byte_buf<E: Error>(self, bytes: Vec<u8>) -> Result<Bytes, E> {
                Ok(bytes.into())
            }
        }
        deserializer.deserialize_byte_buf(BytesVisitor)
    }
}

// Print only the size: commands contain secrets, and openraft logs its entries.
impl fmt::Debug for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

impl fmt::Display for EncodedCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of `apply`, or `None` for an entry without a command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApplyResponse(pub(crate) Option<Result<ApplyReply, ApplyError>>);

pub(crate) fn to_log_position(id: LogId) -> LogPosition {
    LogPosition { term: id.leader_id.term, index: id.index }
}

pub(crate) fn log_id(position: LogPosition) -> LogId {
    LogId { leader_id: CommittedLeaderId::new(position.term), index: position.index }
}

pub(crate) fn to_stored_vote(vote: &Vote) -> StoredVote {
    StoredVote {
        term: vote.leader_id.term,
        node: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn to_openraft_vote(stored_vote: StoredVote) -> Vote {
    let leader_id = LeaderId { term: stored_vote.term, voted_for: stored_vote.node };
    Vote { leader_id, committed: stored_vote.committed }
}
