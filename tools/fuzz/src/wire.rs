//! Fuzz target for the session messages between a worker and a manager, and for their conversions on both sides.

use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::{dispatch, object};
use cluster_worker::assignments::store;
use cluster_worker::assignments::{AssignmentReceiver, AssignmentTable};
use cluster_worker::endpoints::EndpointsReceiver;
use prost::Message as _;

use crate::scratch;

/// Maximum number of messages that are parsed from one input.
const MESSAGES_MAX: usize = 64;

/// The first byte selects the sender. The rest is a list of messages, each with a two-byte length prefix.
pub fn session(data: &[u8]) {
    let Some((&kind, mut rest)) = data.split_first() else { return };
    let mut messages = Vec::new();
    while let Some((length, tail)) = rest.split_first_chunk::<2>()
        && messages.len() < MESSAGES_MAX
    {
        let length = usize::from(u16::from_le_bytes(*length)).min(tail.len());
        let (message, tail) = tail.split_at(length);
        messages.push(message);
        rest = tail;
    }
    if kind % 2 == 0 { check_worker_messages(&messages) } else { check_manager_messages(&messages) }
}

fn check_worker_messages(messages: &[&[u8]]) {
    use pb::worker_message::Item;
    for bytes in messages {
        let Ok(message) = pb::WorkerMessage::decode(*bytes) else { continue };
        match message.item {
            Some(Item::Hello(hello)) => {
                let Some(description) = hello.description else { continue };
                let Ok(decoded) = object::description_from_pb(description) else { continue };
                let round_trip = object::description_from_pb(object::description_to_pb(&decoded));
                assert_eq!(
                    round_trip.as_ref(),
                    Ok(&decoded),
                    "the description does not round-trip"
                );
            }
            Some(Item::Report(report)) => {
                for task in report.tasks {
                    let Ok(decoded) = dispatch::report_from_pb(task) else { continue };
                    let round_trip = dispatch::report_from_pb(dispatch::report_to_pb(&decoded));
                    assert_eq!(round_trip.as_ref(), Ok(&decoded), "the report does not round-trip");
                }
            }
            Some(
                Item::VolumeReport(_)
                | Item::Heartbeat(_)
                | Item::Acknowledge(_)
                | Item::ImageReply(_)
                | Item::IngressStatus(_)
                | Item::Load(_)
                | Item::LogReport(_)
                | Item::Usage(_)
                | Item::Runtimes(_)
                | Item::Host(_)
                | Item::BusyServices(_)
                | Item::KeptImagesWanted(_),
            )
            | None => {}
        }
    }
}

fn check_manager_messages(messages: &[&[u8]]) {
    use pb::manager_message::Item;
    let (mut intake, mut table, mut endpoint_intake) =
        (AssignmentReceiver::default(), AssignmentTable::default(), EndpointsReceiver::default());
    for bytes in messages {
        let Ok(message) = pb::ManagerMessage::decode(*bytes) else { continue };
        match message.item {
            Some(Item::Assignments(assignments)) => match intake.accept(&table, assignments) {
                Ok(Some(next)) => {
                    assert!(next.stamp >= table.stamp, "the worker accepted older assignments");
                    table = next;
                }
                Ok(None) => {}
                // A protocol violation ends the session, which discards any partially received assignments.
                Err(_) => intake = AssignmentReceiver::default(),
            },
            Some(Item::Endpoints(endpoints)) => drop(endpoint_intake.accept(endpoints)),
            _ => {}
        }
    }
    if !table.tasks.is_empty() {
        let dir = scratch::temp_dir();
        let path = dir.path().join("assignments");
        store::save(&path, &table).expect("the table can be saved");
        let decoded = store::load(&path).expect("a saved table loads");
        assert_eq!(decoded, table, "the table does not round-trip");
    }
}
