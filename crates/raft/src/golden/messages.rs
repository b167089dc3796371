//! Golden bytes of the messages between managers: openraft's own messages and the responses of `apply`.
//!
//! Messages are encoded without field names, so a manager of the previous release cannot decode a message with an added
//! or reordered field. During a rolling upgrade that manager's votes would no longer count, and no error would name the
//! cause. If a new version of openraft fails this test, the message needs our own wire format that both releases
//! support: a message in `raft.proto`, or a struct that this file pins.

use std::collections::BTreeMap;
use std::fmt::Debug;

use cluster_model::validate::ValidationError;
use cluster_model::{ApplyError, ApplyReply, NodeId, ServiceId};
use openraft::entry::RaftEntry as _;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendError, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{hex, load_golden};
use crate::codec;
use crate::log::{LogPosition, StoredVote};
use crate::tests::fixture::snapshot_meta_at;
use crate::types::{self, ApplyResponse, EncodedCommand, Entry, Membership, Node, Payload};
use crate::types::{StreamAppendResult, Types};
use crate::vote_request::WireVoteRequest;

/// Decodes a message, and returns its re-encoded bytes and its `Debug` output.
type RoundTrip = fn(&[u8]) -> Result<(Vec<u8>, String), String>;

/// A named sample message, with its encoding and its round-trip function.
struct GoldenMessage {
    name: String,
    bytes: Vec<u8>,
    debug: String,
    round_trip: RoundTrip,
}

fn message<T: Serialize + DeserializeOwned + Debug>(name: &str, value: &T) -> GoldenMessage {
    let round_trip = |bytes: &[u8]| {
        let decoded: T = codec::decode(bytes).map_err(|error| format!("{error:?}"))?;
        Ok((codec::encode(&decoded).unwrap().to_vec(), format!("{decoded:?}")))
    };
    let bytes = codec::encode(value).unwrap().to_vec();
    GoldenMessage { name: name.to_owned(), bytes, debug: format!("{value:?}"), round_trip }
}

fn raft_messages() -> Vec<GoldenMessage> {
    let log_id = |term, index| types::log_id(LogPosition { term, index });
    let vote = types::to_openraft_vote(StoredVote { term: 5, node: 2, committed: false });
    let leader_vote = types::to_openraft_vote(StoredVote { term: 5, node: 2, committed: true });
    let request = WireVoteRequest::from(VoteRequest::new(vote, Some(log_id(4, 41))));
    let transfer_request = WireVoteRequest { handed_over: true, ..request.clone() };
    let nodes = (1..=4).map(|id| (id, Node::new(format!("a:{id}")))).collect::<BTreeMap<_, _>>();
    // A joint configuration, with one learner.
    let joint = Membership::new(vec![[1, 2].into(), [1, 2, 3].into()], nodes).unwrap();
    let command = EncodedCommand(super::register_node_of_0_1_0(7));
    let entries = [Payload::Blank, Payload::Normal(command), Payload::Membership(joint)];
    let append = AppendEntriesRequest::<Types> {
        vote: leader_vote,
        prev_log_id: Some(log_id(4, 41)),
        entries: (42..)
            .zip(entries)
            .map(|(index, payload)| Entry::new(log_id(5, index), payload))
            .collect(),
        leader_commit: Some(log_id(4, 40)),
    };
    let heartbeat = AppendEntriesRequest::<Types> { entries: Vec::new(), ..append.clone() };
    let transfer_errors: [TransferLeaderResponse<Types>; 2] = [
        Err(TransferLeaderError::VoteChanged { expected: leader_vote, actual: vote }),
        Err(TransferLeaderError::LogNotFlushed {
            expected: Some(log_id(5, 44)),
            actual: Some(log_id(5, 43)),
        }),
    ];
    vec![
        message("vote-request", &request),
        message("vote-request-of-an-heir", &transfer_request),
        message("vote-response", &VoteResponse::<Types>::new(vote, Some(log_id(4, 41)), true)),
        message("append", &append),
        message("append-nothing", &heartbeat),
        message::<StreamAppendResult>("appended", &Ok(Some(log_id(5, 44)))),
        message::<StreamAppendResult>(
            "append-conflict",
            &Err(StreamAppendError::Conflict(log_id(4, 41))),
        ),
        message::<StreamAppendResult>(
            "append-higher-vote",
            &Err(StreamAppendError::HigherVote(vote)),
        ),
        message(
            "transfer-leader",
            &TransferLeaderRequest::<Types>::new(leader_vote, 3, Some(log_id(5, 44))),
        ),
        message::<TransferLeaderResponse<Types>>("transfer-taken", &Ok(())),
        message("transfer-refused-vote", &transfer_errors[0]),
        message("transfer-refused-log", &transfer_errors[1]),
        message("snapshot-header", &(leader_vote, snapshot_meta_at(5, 44))),
        message("snapshot-response", &SnapshotResponse::<Types>::new(leader_vote)),
    ]
}

/// Returns the sample name of a reply. A new variant must go at the end of `ApplyReply`, because variants are encoded
/// by index.
fn reply_name(reply: &ApplyReply) -> &'static str {
    match reply {
        ApplyReply::Done => "done",
        ApplyReply::Service { .. } => "service",
        ApplyReply::Node { .. } => "node",
        ApplyReply::Counted { .. } => "counted",
    }
}

fn apply_error_name(error: &ApplyError) -> &'static str {
    match error {
        ApplyError::NotFound { .. } => "not-found",
        ApplyError::NameTaken { .. } => "name-taken",
        ApplyError::IdTaken(_) => "id-taken",
        ApplyError::PortTaken { .. } => "port-taken",
        ApplyError::NoFreePort => "no-free-port",
        ApplyError::VersionMoved { .. } => "version-moved",
        ApplyError::Immutable { .. } => "immutable",
        ApplyError::Invalid(_) => "invalid",
        ApplyError::NodeReady { .. } => "node-ready",
        ApplyError::NotNow(_) => "not-now",
        ApplyError::AlreadyBootstrapped => "already-bootstrapped",
        ApplyError::NotBootstrapped => "not-bootstrapped",
        ApplyError::CaNotNow(_) => "ca-not-now",
        ApplyError::NetworkInUse { .. } => "network-in-use",
        ApplyError::FileInUse { .. } => "file-in-use",
        ApplyError::VolumeInUse { .. } => "volume-in-use",
        ApplyError::HasData { .. } => "has-data",
        ApplyError::RouteTaken { .. } => "route-taken",
        ApplyError::RoutesNeedPort { .. } => "routes-need-port",
        ApplyError::PortServesRoutes { .. } => "port-serves-routes",
    }
}

/// Returns samples of the leader's response to a forwarded proposal.
fn apply_responses() -> Vec<GoldenMessage> {
    let replies = [
        ApplyReply::Done,
        ApplyReply::Service { id: ServiceId(100), version: 41 },
        ApplyReply::Node { id: NodeId(11), version: 41 },
        ApplyReply::Counted { taken: 3, refused: 2 },
    ];
    let text = |text: &str| text.to_owned();
    let apply_errors = [
        ApplyError::NotFound { kind: text("service"), id: text("web") },
        ApplyError::NameTaken { kind: text("service"), name: text("web") },
        ApplyError::IdTaken(text("7")),
        ApplyError::PortTaken { port: 80, service: text("web") },
        ApplyError::NoFreePort,
        ApplyError::VersionMoved { kind: text("service"), read: 40, current: 41 },
        ApplyError::Immutable { field: text("mode") },
        ApplyError::Invalid(ValidationError { field: text("name"), problem: text("is empty") }),
        ApplyError::NodeReady { name: text("worker-1") },
        ApplyError::NotNow(text("no rollout")),
        ApplyError::AlreadyBootstrapped,
        ApplyError::NotBootstrapped,
        ApplyError::CaNotNow(text("no change of the CA")),
        ApplyError::NetworkInUse { name: text("back"), by: text("web") },
        ApplyError::FileInUse { kind: text("secret"), name: text("password"), by: text("web") },
        ApplyError::VolumeInUse { name: text("data"), by: text("web") },
        ApplyError::HasData { name: text("worker-1"), parts: text("data/1") },
        ApplyError::RouteTaken { route: text("example.com/api"), service: text("web") },
        ApplyError::RoutesNeedPort { port: 80, service: text("web") },
        ApplyError::PortServesRoutes {
            port: 443,
            route: text("example.com"),
            service: text("web"),
        },
    ];
    let successes = replies
        .map(|reply| (format!("reply-{}", reply_name(&reply)), ApplyResponse(Some(Ok(reply)))));
    let failures = apply_errors.map(|error| {
        (format!("refusal-{}", apply_error_name(&error)), ApplyResponse(Some(Err(error))))
    });
    let no_reply = [("no-reply".to_owned(), ApplyResponse(None))];
    let all = no_reply.into_iter().chain(successes).chain(failures);
    all.map(|(name, response)| message(&name, &response)).collect()
}

#[test]
fn manager_messages_match_golden_bytes() {
    let messages: Vec<GoldenMessage> =
        raft_messages().into_iter().chain(apply_responses()).collect();
    let current: Vec<_> = messages.iter().map(|m| (m.name.clone(), m.bytes.clone())).collect();
    let golden = load_golden("messages.hex", &current);
    for GoldenMessage { name, bytes, debug, round_trip } in &messages {
        let golden_bytes = &golden[name];
        let rule = "managers of two releases work side by side in an upgrade";
        let (reencoded, decoded) = round_trip(golden_bytes).unwrap_or_else(|error| {
            panic!("{rule}: `{name}` of the release before cannot be read: {error}")
        });
        assert_eq!(
            &decoded, debug,
            "{rule}: `{name}` of the release before reads as something else"
        );
        assert_eq!(
            (hex(&reencoded), hex(bytes)),
            (hex(golden_bytes), hex(golden_bytes)),
            "{rule}: the release before cannot read `{name}` as it is written now"
        );
    }
}
