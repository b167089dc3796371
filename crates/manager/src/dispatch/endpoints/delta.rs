//! Computes the changes from one view of the endpoints to another, and their effect on the digests of the buckets.

use std::collections::{BTreeMap, BTreeSet};

use cluster_model::{NetworkId, NodeId, ServiceId, TaskId};
use cluster_wire::endpoint_buckets::{INGRESS_BUCKET, bucket_of};
use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::scope::{EndpointView, SelectedNode, TaskSelection};
use super::snapshot::{Entry, ServiceEntries, ServiceMap, TaskKey};

const BUCKET_COUNT: usize = INGRESS_BUCKET as usize + 1;

pub(super) struct ServiceChange<'a> {
    pub id: ServiceId,
    /// `None` if the service is gone.
    pub header: Option<&'a Entry>,
    /// Whether the worker already has the service.
    pub is_known: bool,
    pub tasks: Vec<&'a Entry>,
    pub gone: Vec<TaskId>,
}

/// The changes that bring a worker to `view`. A value of `None` removes an entry.
pub struct EndpointDelta<'a> {
    pub(super) view: EndpointView<'a>,
    /// Whether the worker discards all its entries first, or those of some buckets.
    pub(super) is_full: bool,
    pub(super) replaced_buckets: Vec<u32>,
    pub(super) digest_changes: DigestChanges,
    pub(super) published: Vec<ServiceChange<'a>>,
    pub(super) attached: Vec<ServiceChange<'a>>,
    pub(super) has_new_pool: bool,
    pub(super) networks: Vec<(&'a NetworkId, Option<&'a Entry>)>,
    pub(super) nodes: Vec<(NodeId, Option<SelectedNode<'a>>)>,
    pub(super) node_addresses: Vec<(&'a u8, Option<&'a Entry>)>,
    pub(super) routes: Vec<(&'a String, Option<&'a Entry>)>,
    pub(super) certificates: Vec<(&'a String, Option<&'a Entry>)>,
    pub(super) rules: Option<&'a Entry>,
}

impl<'a> EndpointDelta<'a> {
    pub fn between(old: EndpointView<'a>, new: EndpointView<'a>) -> Self {
        let mut digests = DigestChanges([0; BUCKET_COUNT]);
        let reselected = new.reselected_services(&old);
        let views = [old, new];
        let [network_entries, ingress_entries] =
            [views.map(|view| view.network_entries()), views.map(|view| view.ingress_entries())];
        let [old_rules, rules] = ingress_entries.map(|snapshot| &snapshot.rules);
        digests.replace(INGRESS_BUCKET, Some(old_rules), Some(rules));
        Self {
            view: new,
            is_full: false,
            replaced_buckets: Vec::new(),
            published: digests.diff_services(
                views.map(|view| &view.snapshot.published),
                &reselected,
                |id, service| views.map(|view| view.select_backends(id, service)),
            ),
            attached: digests.diff_services(
                network_entries.map(|snapshot| &snapshot.attached),
                &reselected,
                |id, service| views.map(|view| view.select_tasks(id, service)),
            ),
            has_new_pool: network_entries[0].pool != network_entries[1].pool,
            networks: digests
                .diff_entries(network_entries.map(|all| &all.networks), |id| bucket_of(id.0)),
            nodes: digests.diff_nodes(old, new),
            node_addresses: digests
                .diff_entries(views.map(|view| view.node_addresses()), |bucket| *bucket),
            routes: digests
                .diff_entries(ingress_entries.map(|all| &all.routes), |_| INGRESS_BUCKET),
            certificates: digests
                .diff_entries(ingress_entries.map(|all| &all.certificates), |_| INGRESS_BUCKET),
            rules: (old_rules != rules).then_some(rules),
            digest_changes: digests,
        }
    }

    /// Returns the first delta of a session, for a worker whose buckets have the digests `cached`.
    pub fn resume(cached: &BTreeMap<u32, u64>, view: EndpointView<'a>) -> Self {
        let mut delta = Self::between(EndpointView::empty(view.scope), view);
        if cached.is_empty() {
            return Self { is_full: true, ..delta };
        }
        let mut is_stale = [false; BUCKET_COUNT];
        for (bucket, digest) in (0..).zip(&mut delta.digest_changes.0) {
            if cached.get(&bucket).copied().unwrap_or(0) == *digest {
                *digest = 0;
            } else {
                is_stale[bucket as usize] = true;
                delta.replaced_buckets.push(bucket);
            }
        }
        let is_sent = |id: u64| is_stale[usize::from(bucket_of(id))];
        delta.published.retain(|change| is_sent(change.id.0));
        delta.attached.retain(|change| is_sent(change.id.0));
        delta.networks.retain(|(id, _)| is_sent(id.0));
        delta.nodes.retain(|(id, _)| is_sent(id.0));
        delta.node_addresses.retain(|(bucket, _)| is_stale[usize::from(**bucket)]);
        if !is_stale[usize::from(INGRESS_BUCKET)] {
            (delta.routes, delta.certificates, delta.rules) = Default::default();
        }
        delta
    }

    pub fn replaces_buckets(&self) -> bool {
        self.is_full || !self.replaced_buckets.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        !self.has_new_pool
            && self.published.is_empty()
            && self.attached.is_empty()
            && self.networks.is_empty()
            && self.nodes.is_empty()
            && self.node_addresses.is_empty()
            && self.routes.is_empty()
            && self.certificates.is_empty()
            && self.rules.is_none()
    }
}

/// The change of each bucket's digest. A digest is the sum of the digests of the bucket's entries.
pub(super) struct DigestChanges(pub [u64; BUCKET_COUNT]);

impl DigestChanges {
    fn add(&mut self, bucket: u8, old: u64, new: u64) {
        let digest = &mut self.0[usize::from(bucket)];
        *digest = digest.wrapping_add(new).wrapping_sub(old);
    }

    fn replace(&mut self, bucket: u8, old: Option<&Entry>, new: Option<&Entry>) {
        let [old, new] = [old, new].map(|entry| entry.map_or(0, |entry| entry.digest));
        self.add(bucket, old, new);
    }

    fn diff_entries<'a, K: Ord>(
        &mut self,
        [old, new]: [&'a OrdMap<K, Entry>; 2],
        bucket: impl Fn(&K) -> u8,
    ) -> Vec<(&'a K, Option<&'a Entry>)> {
        let record = |(key, before, after)| {
            self.replace(bucket(key), before, after);
            (key, after)
        };
        differences(old, new).map(record).collect()
    }

    /// `select` returns the selections of the old and the new view for a service.
    fn diff_services<'a>(
        &mut self,
        [old, new]: [&'a ServiceMap; 2],
        reselected: &BTreeSet<ServiceId>,
        select: impl Fn(ServiceId, &ServiceEntries) -> [TaskSelection; 2],
    ) -> Vec<ServiceChange<'a>> {
        let mut candidates: Vec<_> = differences(old, new).collect();
        for (id, service) in reselected.iter().filter_map(|id| new.get_key_value(id)) {
            let [before, after] = select(*id, service);
            if before != after && old.get(id) == Some(service) {
                candidates.push((id, Some(service), Some(service)));
            }
        }
        let mut changes = Vec::new();
        for (&id, before, after) in candidates {
            let bucket = bucket_of(id.0);
            let headers = [before, after].map(|service| Some(&service?.header));
            self.replace(bucket, headers[0], headers[1]);
            let (header, is_known) = (headers[1], before.is_some());
            let mut change =
                ServiceChange { id, header, is_known, tasks: Vec::new(), gone: Vec::new() };
            let before = before.map(|service| (&service.tasks, select(id, service)[0]));
            let after = after.map(|service| (&service.tasks, select(id, service)[1]));
            for (key, old_entry, new_entry) in task_differences(before, after) {
                self.replace(bucket, old_entry, new_entry);
                match new_entry {
                    Some(entry) => change.tasks.push(entry),
                    None => change.gone.push(key.0),
                }
            }
            if headers[0] != header || !change.tasks.is_empty() || !change.gone.is_empty() {
                changes.push(change);
            }
        }
        changes
    }

    fn diff_nodes<'a>(
        &mut self,
        old: EndpointView<'a>,
        new: EndpointView<'a>,
    ) -> Vec<(NodeId, Option<SelectedNode<'a>>)> {
        let mut changes = Vec::new();
        for id in node_candidates(old, new) {
            let node = new.node(id);
            let [before, after] =
                [&old.node(id), &node].map(|node| node.as_ref().map_or(0, |node| node.digest));
            if before != after {
                self.add(bucket_of(id.0), before, after);
                changes.push((id, node));
            }
        }
        changes
    }
}

/// Returns the nodes whose entries may differ between two views.
fn node_candidates(old: EndpointView<'_>, new: EndpointView<'_>) -> BTreeSet<NodeId> {
    let (before, after) = (old.network_entries(), new.network_entries());
    if (old.has_all_nodes, old.has_all_blocks) != (new.has_all_nodes, new.has_all_blocks)
        && !before.nodes.is_empty()
    {
        return before.nodes.keys().chain(after.nodes.keys()).copied().collect();
    }
    let mut nodes: Vec<NodeId> = Vec::new();
    if new.has_all_nodes || !before.nodes.is_empty() {
        nodes.extend(differences(&before.nodes, &after.nodes).map(|(id, ..)| id));
    }
    if new.has_all_blocks {
        nodes.extend(differences(&before.blocks_by_node, &after.blocks_by_node).map(|(id, ..)| id));
        return nodes.into_iter().collect();
    }
    let no_owners = OrdMap::new();
    for network in old.scope.networks.union(&new.scope.networks) {
        let [before, after] = [old, new].map(|view| {
            let owners = view.network_entries().blocks_by_network.get(network);
            owners.filter(|_| view.scope.networks.contains(network)).unwrap_or(&no_owners)
        });
        nodes.extend(differences(before, after).map(|(id, ..)| id));
    }
    nodes.into_iter().collect()
}

/// A key with its old and its new value.
type Difference<'a, K, V> = (&'a K, Option<&'a V>, Option<&'a V>);

fn differences<'a, K: Ord, V: PartialEq>(
    old: &'a OrdMap<K, V>,
    new: &'a OrdMap<K, V>,
) -> impl Iterator<Item = Difference<'a, K, V>> {
    (!old.ptr_eq(new)).then(|| old.diff(new)).into_iter().flatten().map(|item| match item {
        DiffItem::Add(key, value) => (key, None, Some(value)),
        DiffItem::Update { old: (key, before), new: (_, after) } => {
            (key, Some(before), Some(after))
        }
        DiffItem::Remove(key, value) => (key, Some(value), None),
    })
}

type SelectedTasks<'a> = Option<(&'a OrdMap<TaskKey, Entry>, TaskSelection)>;

fn task_differences<'a>(
    old: SelectedTasks<'a>,
    new: SelectedTasks<'a>,
) -> Vec<Difference<'a, TaskKey, Entry>> {
    if let (Some((old, TaskSelection::All)), Some((new, TaskSelection::All))) = (old, new) {
        return differences(old, new).collect();
    }
    let [old, new] = [old, new]
        .map(|side| side.map(|(tasks, selection)| selection.apply(tasks)).unwrap_or_default());
    let find = |tasks: &[(&TaskKey, &'a Entry)], key: &TaskKey| {
        Some(tasks[tasks.binary_search_by(|(other, _)| (*other).cmp(key)).ok()?].1)
    };
    let gone = old.iter().filter(|(key, _)| find(&new, key).is_none());
    let gone = gone.map(|(key, entry)| (*key, Some(*entry), None));
    let kept = new.iter().map(|(key, entry)| (*key, find(&old, key), Some(*entry)));
    gone.chain(kept.filter(|(_, before, after)| before != after)).collect()
}
