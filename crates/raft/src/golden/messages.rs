//! What managers say to each other, as bytes: openraft's own messages and the answers of `apply`.
//!
//! They travel without names of fields, so a field more, or one in another place, cannot be read by a manager
//! of the release before. In a rolling upgrade its votes would count no more, and no error would name the
//! cause. When a new version of openraft fails here, the message needs a shape of ours (in `raft.proto`, or a
//! struct that this file freezes) with which both releases work.

use std::collections::BTreeMap;
use std::fmt::Debug;

use cluster_model::validate::Invalid;
use cluster_model::{NodeId, Refusal, Reply, ServiceId};
use openraft::entry::RaftEntry as _;
use openraft::raft::{
    AppendEntriesRequest, SnapshotResponse, StreamAppendError, TransferLeaderError,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{frozen, hex};
use crate::candidacy::Candidacy;
use crate::codec;
use crate::log::{Ballot, Position};
use crate::tests::fixture::{meta_at, write};
use crate::types::{self, Entry, Membership, Node, Payload, Proposal, Response};
use crate::types::{StreamAppendResult, Types};

/// Reads a message; its bytes as written again, and what it says.
type Again = fn(&[u8]) -> Result<(Vec<u8>, String), String>;

/// A message by name: its bytes, and how they are read and written again.
struct Message {
    name: String,
    bytes: Vec<u8>,
    debug: String,
    again: Again,
}

fn message<T: Serialize + DeserializeOwned + Debug>(name: &str, value: &T) -> Message {
    let again = |bytes: &[u8]| {
        let read: T = codec::decode(bytes).map_err(|error| format!("{error:?}"))?;
        Ok((codec::encode(&read).unwrap().to_vec(), format!("{read:?}")))
    };
    let bytes = codec::encode(value).unwrap().to_vec();
    Message { name: name.to_owned(), bytes, debug: format!("{value:?}"), again }
}

fn consensus() -> Vec<Message> {
    let log_id = |term, index| types::log_id(Position { term, index });
    let vote = types::vote(Ballot { term: 5, node: 2, committed: false });
    let leads = types::vote(Ballot { term: 5, node: 2, committed: true });
    let asked = Candidacy::from(VoteRequest::new(vote, Some(log_id(4, 41))));
    let handed = Candidacy { handed_over: true, ..asked.clone() };
    let nodes = (1..=4).map(|id| (id, Node::new(format!("a:{id}")))).collect::<BTreeMap<_, _>>();
    // In the middle of a change of voters, with a manager that only listens.
    let changing = Membership::new(vec![[1, 2].into(), [1, 2, 3].into()], nodes).unwrap();
    let command = Proposal(super::in_first_set(write(7)));
    let entries = [Payload::Blank, Payload::Normal(command), Payload::Membership(changing)];
    let append = AppendEntriesRequest::<Types> {
        vote: leads,
        prev_log_id: Some(log_id(4, 41)),
        entries: (42..)
            .zip(entries)
            .map(|(index, payload)| Entry::new(log_id(5, index), payload))
            .collect(),
        leader_commit: Some(log_id(4, 40)),
    };
    let heartbeat = AppendEntriesRequest::<Types> { entries: Vec::new(), ..append.clone() };
    let refused: [TransferLeaderResponse<Types>; 2] = [
        Err(TransferLeaderError::VoteChanged { expected: leads, actual: vote }),
        Err(TransferLeaderError::LogNotFlushed {
            expected: Some(log_id(5, 44)),
            actual: Some(log_id(5, 43)),
        }),
    ];
    vec![
        message("vote-request", &asked),
        message("vote-request-of-an-heir", &handed),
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
            &TransferLeaderRequest::<Types>::new(leads, 3, Some(log_id(5, 44))),
        ),
        message::<TransferLeaderResponse<Types>>("transfer-taken", &Ok(())),
        message("transfer-refused-vote", &refused[0]),
        message("transfer-refused-log", &refused[1]),
        message("snapshot-header", &(leads, meta_at(5, 44))),
        message("snapshot-response", &SnapshotResponse::<Types>::new(leads)),
    ]
}

/// A new variant belongs at the end of its enum, and here.
fn reply_name(reply: &Reply) -> &'static str {
    match reply {
        Reply::Done => "done",
        Reply::Service { .. } => "service",
        Reply::Node { .. } => "node",
        Reply::Counted { .. } => "counted",
    }
}

fn refusal_name(refusal: &Refusal) -> &'static str {
    match refusal {
        Refusal::NotFound { .. } => "not-found",
        Refusal::NameTaken { .. } => "name-taken",
        Refusal::IdTaken(_) => "id-taken",
        Refusal::PortTaken { .. } => "port-taken",
        Refusal::NoFreePort => "no-free-port",
        Refusal::VersionMoved { .. } => "version-moved",
        Refusal::Immutable { .. } => "immutable",
        Refusal::Invalid(_) => "invalid",
        Refusal::NodeReady { .. } => "node-ready",
        Refusal::NotNow(_) => "not-now",
        Refusal::AlreadyBootstrapped => "already-bootstrapped",
        Refusal::NotBootstrapped => "not-bootstrapped",
        Refusal::CaNotNow(_) => "ca-not-now",
        Refusal::NetworkInUse { .. } => "network-in-use",
        Refusal::FileInUse { .. } => "file-in-use",
        Refusal::VolumeInUse { .. } => "volume-in-use",
        Refusal::HasData { .. } => "has-data",
        Refusal::RouteTaken { .. } => "route-taken",
        Refusal::RoutesNeedPort { .. } => "routes-need-port",
        Refusal::PortServesRoutes { .. } => "port-serves-routes",
    }
}

/// What a manager that proposed for another one answers.
fn answers() -> Vec<Message> {
    let replies = [
        Reply::Done,
        Reply::Service { id: ServiceId(100), version: 41 },
        Reply::Node { id: NodeId(11), version: 41 },
        Reply::Counted { taken: 3, refused: 2 },
    ];
    let text = |text: &str| text.to_owned();
    let refusals = [
        Refusal::NotFound { kind: text("service"), id: text("web") },
        Refusal::NameTaken { kind: text("service"), name: text("web") },
        Refusal::IdTaken(text("7")),
        Refusal::PortTaken { port: 80, service: text("web") },
        Refusal::NoFreePort,
        Refusal::VersionMoved { kind: text("service"), read: 40, current: 41 },
        Refusal::Immutable { field: text("mode") },
        Refusal::Invalid(Invalid { field: text("name"), problem: text("is empty") }),
        Refusal::NodeReady { name: text("worker-1") },
        Refusal::NotNow(text("no rollout")),
        Refusal::AlreadyBootstrapped,
        Refusal::NotBootstrapped,
        Refusal::CaNotNow(text("no change of the CA")),
        Refusal::NetworkInUse { name: text("back"), by: text("web") },
        Refusal::FileInUse { kind: text("secret"), name: text("password"), by: text("web") },
        Refusal::VolumeInUse { name: text("data"), by: text("web") },
        Refusal::HasData { name: text("worker-1"), parts: text("data/1") },
        Refusal::RouteTaken { route: text("example.com/api"), service: text("web") },
        Refusal::RoutesNeedPort { port: 80, service: text("web") },
        Refusal::PortServesRoutes { port: 443, route: text("example.com"), service: text("web") },
    ];
    let replied =
        replies.map(|reply| (format!("reply-{}", reply_name(&reply)), Response(Some(Ok(reply)))));
    let refused = refusals.map(|refusal| {
        (format!("refusal-{}", refusal_name(&refusal)), Response(Some(Err(refusal))))
    });
    let nothing = [("no-reply".to_owned(), Response(None))];
    let all = nothing.into_iter().chain(replied).chain(refused);
    all.map(|(name, response)| message(&name, &response)).collect()
}

#[test]
fn managers_say_the_same_as_ever() {
    let messages: Vec<Message> = consensus().into_iter().chain(answers()).collect();
    let now: Vec<_> = messages.iter().map(|m| (m.name.clone(), m.bytes.clone())).collect();
    let frozen = frozen("messages.hex", &now);
    for Message { name, bytes, debug, again } in &messages {
        let old = &frozen[name];
        let rule = "managers of two releases work side by side in an upgrade";
        let (written, read) = again(old).unwrap_or_else(|error| {
            panic!("{rule}: `{name}` of the release before cannot be read: {error}")
        });
        assert_eq!(&read, debug, "{rule}: `{name}` of the release before reads as something else");
        assert_eq!(
            (hex(&written), hex(bytes)),
            (hex(old), hex(old)),
            "{rule}: the release before cannot read `{name}` as it is written now"
        );
    }
}
