//! Encodes a delta as messages of bounded size.

use cluster_pb::dispatcher::v1 as pb;
use prost::Message;

use super::delta::{EndpointDelta, ServiceChange};
use super::snapshot::Entry;

/// Maximum number of services, tasks or nodes in one list of a message, which keeps it below 200 KB.
const ENTRIES_MAX: usize = 2000;
/// Maximum size of the ingress entries in one message. A single oversized service or certificate can exceed it.
const MAX_CHUNK_BYTES: usize = 256 * 1024;

impl EndpointDelta<'_> {
    /// Returns at least one message.
    pub fn to_messages(&self) -> Vec<pb::Endpoints> {
        let (services, gone) = encode_services(&self.published, |header, change| {
            let (backends, gone) = encode_tasks(change);
            pb::ServiceEndpoints { backends, gone, delta: change.is_known, ..header.decode() }
        });
        let messages =
            split_into_messages(self.view.snapshot.version, self.is_full, services, gone);
        let messages = append_parts(messages, self.encode_networks(), |part| &mut part.networks);
        let mut messages = append_parts(messages, self.encode_ingress(), |part| &mut part.ingress);
        for message in &mut messages {
            message.serves_routes = self.view.scope.serves_routes;
            message.is_partial = self.view.is_partial();
        }
        if let Some(first) = messages.first_mut().filter(|_| self.view.scope.supports_partial) {
            first.replaced_buckets.clone_from(&self.replaced_buckets);
            let changes = (0..).zip(self.digest_changes.0);
            first.digest_changes = changes.filter(|(_, change)| *change != 0).collect();
        }
        messages
    }

    fn encode_networks(&self) -> Vec<pb::Networks> {
        let (services, services_gone) = encode_services(&self.attached, |header, change| {
            let (tasks, gone) = encode_tasks(change);
            pb::NetworkService { tasks, gone, delta: change.is_known, ..header.decode() }
        });
        let mut whole = pb::Networks { services, services_gone, ..pb::Networks::default() };
        for (id, node) in &self.nodes {
            match node {
                Some((header, blocks)) => {
                    let blocks = blocks.iter().map(ToString::to_string).collect();
                    whole.nodes.push(pb::NetworkNode { blocks, ..header.decode() });
                }
                None => whole.nodes_gone.push(id.to_string()),
            }
        }
        if self.has_new_pool || !self.networks.is_empty() {
            let snapshot = self.view.snapshot;
            whole.pool.clone_from(&snapshot.pool);
            whole.networks_delta = self.view.scope.supports_partial;
            if whole.networks_delta {
                (whole.networks, whole.networks_gone) = encode_entries(&self.networks);
            } else {
                whole.networks = snapshot.networks.values().map(Entry::decode).collect();
            }
        }
        if whole == pb::Networks::default() { Vec::new() } else { split_networks(whole) }
    }

    fn encode_ingress(&self) -> Vec<pb::Ingress> {
        let mut chunks = IngressChunks::default();
        let (services, services_gone) = encode_entries(&self.routes);
        chunks.add_all(services_gone, |chunk| &mut chunk.services_gone);
        chunks.add_all(services, |chunk| &mut chunk.services);
        let (certificates, certificates_gone) = encode_entries(&self.certificates);
        chunks.add_all(certificates_gone, |chunk| &mut chunk.certificates_gone);
        chunks.add_all(certificates, |chunk| &mut chunk.certificates);
        if let Some(rules) = self.rules.map(Entry::decode::<pb::IngressRules>) {
            let chunk = chunks.chunk_with_capacity(rules.encoded_len());
            chunk.rules = Some(rules);
        }
        chunks.messages
    }
}

/// Returns the new and changed entries, and the keys of the removed ones.
fn encode_entries<T: Message + Default>(
    changes: &[(&impl ToString, Option<&Entry>)],
) -> (Vec<T>, Vec<String>) {
    let gone = changes.iter().filter(|(_, entry)| entry.is_none()).map(|(key, _)| key.to_string());
    (changes.iter().filter_map(|(_, entry)| entry.map(Entry::decode)).collect(), gone.collect())
}

/// Returns the new and changed services, and the ids of the removed ones.
fn encode_services<T>(
    changes: &[ServiceChange<'_>],
    encode: impl Fn(&Entry, &ServiceChange<'_>) -> T,
) -> (Vec<T>, Vec<String>) {
    let gone = changes.iter().filter(|change| change.header.is_none());
    let kept = changes.iter().filter_map(|change| Some(encode(change.header?, change)));
    (kept.collect(), gone.map(|change| change.id.to_string()).collect())
}

fn encode_tasks<T: Message + Default>(change: &ServiceChange<'_>) -> (Vec<T>, Vec<String>) {
    let gone = change.gone.iter().map(ToString::to_string);
    (change.tasks.iter().map(|task| task.decode()).collect(), gone.collect())
}

/// Adds `parts`, the chunks of one encoded payload, to the messages: one chunk per message, in the given field. The
/// last message remains last.
fn append_parts<Part>(
    mut messages: Vec<pb::Endpoints>,
    mut parts: Vec<Part>,
    field: fn(&mut pb::Endpoints) -> &mut Option<Part>,
) -> Vec<pb::Endpoints> {
    let Some(mut last) = messages.pop() else { return messages };
    *field(&mut last) = parts.pop();
    let (version, full) = (last.version, last.full);
    for part in parts {
        let mut message = pb::Endpoints { version, full, more: true, ..pb::Endpoints::default() };
        *field(&mut message) = Some(part);
        messages.push(message);
    }
    messages.push(last);
    messages
}

/// Splits a set into messages of bounded size. The last message has `more` unset. If a service does not fit into one
/// message, its later parts are marked as deltas to the first part.
fn split_into_messages(
    version: u64,
    full: bool,
    services: Vec<pb::ServiceEndpoints>,
    gone: Vec<String>,
) -> Vec<pb::Endpoints> {
    let new_message = || pb::Endpoints { version, full, more: true, ..pb::Endpoints::default() };
    let mut messages = Vec::new();
    let mut message = new_message();
    let mut entries = 0;
    for id in gone {
        if entries >= ENTRIES_MAX {
            messages.push(std::mem::replace(&mut message, new_message()));
            entries = 0;
        }
        message.gone.push(id);
        entries += 1;
    }
    for mut service in services {
        let mut backends = std::mem::take(&mut service.backends).into_iter().peekable();
        let mut gone = std::mem::take(&mut service.gone).into_iter().peekable();
        loop {
            if entries >= ENTRIES_MAX {
                messages.push(std::mem::replace(&mut message, new_message()));
                entries = 0;
            }
            // The service itself is an entry.
            entries += 1;
            let mut part = service.clone();
            part.backends.extend(backends.by_ref().take(ENTRIES_MAX - entries));
            entries += part.backends.len();
            part.gone.extend(gone.by_ref().take(ENTRIES_MAX - entries));
            entries += part.gone.len();
            message.services.push(part);
            if backends.peek().is_none() && gone.peek().is_none() {
                break;
            }
            service.delta = true;
        }
    }
    message.more = false;
    messages.push(message);
    messages
}

/// Splits a message into messages of bounded size. If a service does not fit into one message, its remaining tasks are
/// sent as deltas.
fn split_networks(whole: pb::Networks) -> Vec<pb::Networks> {
    let pb::Networks { nodes, services, .. } = whole;
    let first = pb::Networks { nodes: Vec::new(), services: Vec::new(), ..whole };
    let mut chunks = vec![first];
    let mut entries = 0;
    let reserve_entry = |chunks: &mut Vec<pb::Networks>, entries: &mut usize| {
        if *entries >= ENTRIES_MAX {
            chunks.push(pb::Networks::default());
            *entries = 0;
        }
        *entries += 1;
    };
    for node in nodes {
        reserve_entry(&mut chunks, &mut entries);
        if let Some(chunk) = chunks.last_mut() {
            chunk.nodes.push(node);
        }
    }
    for mut service in services {
        let mut tasks = std::mem::take(&mut service.tasks).into_iter().peekable();
        loop {
            reserve_entry(&mut chunks, &mut entries);
            let mut piece = service.clone();
            piece.tasks.extend(tasks.by_ref().take(ENTRIES_MAX.saturating_sub(entries)));
            entries += piece.tasks.len();
            if let Some(chunk) = chunks.last_mut() {
                chunk.services.push(piece);
            }
            if tasks.peek().is_none() {
                break;
            }
            service.delta = true;
            service.gone.clear();
        }
    }
    chunks
}

/// Collects ingress entries into messages of bounded size.
#[derive(Default)]
struct IngressChunks {
    messages: Vec<pb::Ingress>,
    /// Encoded size of the last message.
    last_message_bytes: usize,
}

impl IngressChunks {
    fn add_all<T: Message>(&mut self, entries: Vec<T>, field: fn(&mut pb::Ingress) -> &mut Vec<T>) {
        for entry in entries {
            field(self.chunk_with_capacity(entry.encoded_len())).push(entry);
        }
    }

    fn chunk_with_capacity(&mut self, bytes: usize) -> &mut pb::Ingress {
        if self.messages.is_empty() || self.last_message_bytes + bytes > MAX_CHUNK_BYTES {
            self.messages.push(pb::Ingress::default());
            self.last_message_bytes = 0;
        }
        self.last_message_bytes += bytes;
        let last = self.messages.len() - 1;
        &mut self.messages[last]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_service_is_split_across_bounded_messages() {
        let service = |name: &str, backends: usize, gone: usize| pb::ServiceEndpoints {
            service_id: name.to_owned(),
            backends: vec![pb::Backend::default(); backends],
            gone: vec![String::new(); gone],
            delta: gone > 0,
            ..Default::default()
        };
        let large = ENTRIES_MAX * 2 + 5;
        let services = vec![
            service("a", 1, 0),
            service("b", large, 0),
            service("c", 0, large),
            service("d", 0, 0),
        ];
        let gone = vec!["e".to_owned(); ENTRIES_MAX + 1];
        let messages = split_into_messages(7, true, services, gone.clone());
        let (last, earlier) = messages.split_last().unwrap();
        assert!(!last.more && earlier.iter().all(|message| message.more));
        assert!(messages.iter().all(|message| message.full && message.version == 7));
        assert_eq!(
            messages.iter().flat_map(|message| message.gone.clone()).collect::<Vec<_>>(),
            gone
        );
        let entries = |message: &pb::Endpoints| -> usize {
            let services = message.services.iter();
            let count: usize = services.map(|part| 1 + part.backends.len() + part.gone.len()).sum();
            count + message.gone.len()
        };
        assert!(messages.iter().all(|message| entries(message) <= ENTRIES_MAX));
        assert!(earlier.iter().all(|message| entries(message) == ENTRIES_MAX));
        let parts_of = |name: &str| -> Vec<pb::ServiceEndpoints> {
            let all = messages.iter().flat_map(|message| message.services.clone());
            all.filter(|part| part.service_id == name).collect()
        };
        let b_parts = parts_of("b");
        assert_eq!(b_parts.iter().map(|part| part.backends.len()).sum::<usize>(), large);
        // Only the first part replaces the service's existing backends.
        assert!(!b_parts[0].delta && b_parts[1..].iter().all(|part| part.delta));
        assert_eq!(parts_of("c").iter().map(|part| part.gone.len()).sum::<usize>(), large);
        assert!(parts_of("c").iter().all(|part| part.delta));
        assert_eq!((parts_of("a").len(), parts_of("d").len()), (1, 1));
    }
}
