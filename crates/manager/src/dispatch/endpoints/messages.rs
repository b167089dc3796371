//! Encodes a delta as messages of bounded size.
//!
//! The snapshot's entries are already encoded, and are only copied. Protobuf allows that, because concatenated messages
//! decode like one merged message. Each *record* is a field of `Endpoints`, and a message may end after any record.

use std::borrow::Cow;

use cluster_pb::dispatcher::v1 as pb;
use prost::Message;

use super::delta::{EndpointDelta, ServiceChange};
use super::snapshot::Entry;

/// Size at which a message ends. Its last record exceeds it.
const MAX_MESSAGE_BYTES: usize = 128 * 1024;
/// Maximum number of tasks in one record. The further records of a service are deltas to its first one.
const MAX_TASKS_PER_RECORD: usize = 1000;

// Field numbers of `dispatcher.proto`, with the name of their message.
const ENDPOINTS_SERVICES: u8 = 4;
const ENDPOINTS_GONE: u8 = 5;
const ENDPOINTS_NETWORKS: u8 = 6;
const ENDPOINTS_INGRESS: u8 = 8;
const NETWORKS_NETWORKS: u8 = 2;
const NETWORKS_NODES: u8 = 3;
const NETWORKS_NODES_GONE: u8 = 4;
const NETWORKS_NETWORKS_GONE: u8 = 8;
const NETWORKS_NODE_ADDRESSES: u8 = 9;
const NETWORK_NODE_BLOCKS: u8 = 4;
const INGRESS_RULES: u8 = 5;

/// The fields of a list of entries, and of the keys of its removed entries. `list` and `gone` are paths from `Endpoints`.
struct ListFields {
    list: &'static [u8],
    gone: &'static [u8],
}

const ROUTES: ListFields =
    ListFields { list: &[ENDPOINTS_INGRESS, 1], gone: &[ENDPOINTS_INGRESS, 2] };
const CERTIFICATES: ListFields =
    ListFields { list: &[ENDPOINTS_INGRESS, 3], gone: &[ENDPOINTS_INGRESS, 4] };

/// The fields of a list of services, and those of one service.
struct ServiceFields {
    services: ListFields,
    tasks: u8,
    delta: u8,
    tasks_gone: u8,
}

const PUBLISHED: ServiceFields = ServiceFields {
    services: ListFields { list: &[ENDPOINTS_SERVICES], gone: &[ENDPOINTS_GONE] },
    tasks: 4,
    delta: 5,
    tasks_gone: 6,
};
const ATTACHED: ServiceFields = ServiceFields {
    services: ListFields { list: &[ENDPOINTS_NETWORKS, 5], gone: &[ENDPOINTS_NETWORKS, 6] },
    tasks: 6,
    delta: 7,
    tasks_gone: 8,
};

impl EndpointDelta<'_> {
    /// Returns at least one encoded [`pb::Endpoints`]. `common` has the fields that do not depend on the view.
    pub fn encode(&self, common: pb::Endpoints) -> Vec<Vec<u8>> {
        let mut writer = RecordWriter::default();
        if self.view.scope.supports_partial {
            let changes = (0..).zip(self.digest_changes.0).filter(|(_, change)| *change != 0);
            let (replaced_buckets, digest_changes) =
                (self.replaced_buckets.clone(), changes.collect());
            writer.current =
                pb::Endpoints { replaced_buckets, digest_changes, ..Default::default() }
                    .encode_to_vec();
        }
        writer.add_services(&PUBLISHED, &self.published);
        self.add_networks(&mut writer);
        self.add_nodes(&mut writer);
        writer.add_services(&ATTACHED, &self.attached);
        writer.add_entries(&ROUTES, &self.routes);
        writer.add_entries(&CERTIFICATES, &self.certificates);
        if let Some(rules) = self.rules {
            writer.add(&[ENDPOINTS_INGRESS, INGRESS_RULES], &rules.bytes);
        }
        let mut common = pb::Endpoints {
            version: self.view.snapshot.version,
            full: self.is_full,
            serves_routes: self.view.scope.serves_routes,
            is_partial: self.view.is_partial(),
            ..common
        };
        let mut messages = writer.finished;
        messages.push(writer.current);
        for (remaining, message) in messages.iter_mut().rev().enumerate() {
            common.more = remaining > 0;
            message.extend(common.encode_to_vec());
        }
        messages
    }

    /// The pool and the networks are one record, because a worker reads the networks only along with the pool.
    fn add_networks(&self, writer: &mut RecordWriter) {
        if !self.has_new_pool && self.networks.is_empty() {
            return;
        }
        let (snapshot, networks_delta) = (self.view.snapshot, self.view.scope.supports_partial);
        let pool = snapshot.pool.clone();
        let mut record =
            pb::Networks { pool, networks_delta, ..Default::default() }.encode_to_vec();
        if networks_delta {
            for (id, network) in &self.networks {
                match network {
                    Some(entry) => put_field(&mut record, &[NETWORKS_NETWORKS], &entry.bytes),
                    None => {
                        put_field(&mut record, &[NETWORKS_NETWORKS_GONE], id.to_string().as_bytes())
                    }
                }
            }
        } else {
            for entry in snapshot.networks.values() {
                put_field(&mut record, &[NETWORKS_NETWORKS], &entry.bytes);
            }
        }
        writer.add(&[ENDPOINTS_NETWORKS], &record);
    }

    fn add_nodes(&self, writer: &mut RecordWriter) {
        let mut record = Vec::new();
        for (id, node) in &self.nodes {
            let Some(node) = node else {
                writer.add(&[ENDPOINTS_NETWORKS, NETWORKS_NODES_GONE], id.to_string().as_bytes());
                continue;
            };
            record.clear();
            record.extend_from_slice(&node.header.bytes);
            for block in self.view.select_blocks(node.all_blocks) {
                put_field(&mut record, &[NETWORK_NODE_BLOCKS], block.text.as_bytes());
            }
            writer.add(&[ENDPOINTS_NETWORKS, NETWORKS_NODES], &record);
        }
        for &(&bucket, entry) in &self.node_addresses {
            let empty =
                || Entry::new(&pb::NodeAddresses { bucket: bucket.into(), addresses: Vec::new() });
            let entry = entry.map_or_else(|| Cow::Owned(empty()), Cow::Borrowed);
            writer.add(&[ENDPOINTS_NETWORKS, NETWORKS_NODE_ADDRESSES], &entry.bytes);
        }
    }
}

#[derive(Default)]
struct RecordWriter {
    finished: Vec<Vec<u8>>,
    current: Vec<u8>,
}

impl RecordWriter {
    fn add(&mut self, path: &[u8], value: &[u8]) {
        if self.current.len() >= MAX_MESSAGE_BYTES {
            self.finished.push(std::mem::take(&mut self.current));
        }
        put_field(&mut self.current, path, value);
    }

    fn add_entries(&mut self, fields: &ListFields, changes: &[(&String, Option<&Entry>)]) {
        for (key, entry) in changes {
            match entry {
                Some(entry) => self.add(fields.list, &entry.bytes),
                None => self.add(fields.gone, key.as_bytes()),
            }
        }
    }

    fn add_services(&mut self, fields: &ServiceFields, changes: &[ServiceChange<'_>]) {
        let mut record = Vec::new();
        for change in changes {
            let Some(header) = change.header else {
                self.add(fields.services.gone, change.id.to_string().as_bytes());
                continue;
            };
            let mut tasks = change.tasks.chunks(MAX_TASKS_PER_RECORD);
            let mut gone = change.gone.chunks(MAX_TASKS_PER_RECORD);
            for part in 0..tasks.len().max(gone.len()).max(1) {
                record.clear();
                record.extend_from_slice(&header.bytes);
                if change.is_known || part > 0 {
                    // A `bool` has the wire type 0.
                    record.extend([fields.delta << 3, 1]);
                }
                for task in tasks.next().unwrap_or_default() {
                    put_field(&mut record, &[fields.tasks], &task.bytes);
                }
                for task in gone.next().unwrap_or_default() {
                    put_field(&mut record, &[fields.tasks_gone], task.to_string().as_bytes());
                }
                self.add(fields.services.list, &record);
            }
        }
    }
}

/// Appends a string or an encoded message, inside the nested messages of `path`. All field numbers must be below 16, so that
/// their tags are single bytes.
fn put_field(buffer: &mut Vec<u8>, path: &[u8], value: &[u8]) {
    const LENGTH_DELIMITED: u8 = 2;
    for (depth, field) in path.iter().enumerate() {
        let wrap = |length, _| 1 + prost::length_delimiter_len(length) + length;
        buffer.push(field << 3 | LENGTH_DELIMITED);
        // A vector never lacks capacity.
        let _ = prost::encode_length_delimiter(
            path[depth + 1..].iter().fold(value.len(), wrap),
            buffer,
        );
    }
    buffer.extend_from_slice(value);
}
