//! Applies messages in the way that the protocol requires of a worker.

use std::collections::BTreeMap;
use std::mem::take;

use cluster_model::ServiceId;
use cluster_model::network::AddressRange;
use cluster_pb::dispatcher::v1 as pb;
use cluster_wire::endpoint_buckets::{BucketDigests, INGRESS_BUCKET, bucket_of};

/// Services by id, each with its tasks by id.
type Services<Service, Task> = BTreeMap<String, (Service, BTreeMap<String, Task>)>;

#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReceivedEndpoints {
    pub digests: BucketDigests,
    pub published: Services<pb::ServiceEndpoints, pb::Backend>,
    pub attached: Services<pb::NetworkService, pb::NetworkTask>,
    pub networks: BTreeMap<String, pb::Network>,
    pub nodes: BTreeMap<String, pb::NetworkNode>,
    pub node_addresses: BTreeMap<u32, Vec<Vec<u8>>>,
    pub routes: BTreeMap<String, pb::RoutedService>,
    pub rules: pb::IngressRules,
}

impl ReceivedEndpoints {
    pub fn receive(&mut self, messages: Vec<pb::Endpoints>) {
        if messages[0].full {
            *self = Self::default();
        }
        for message in messages {
            self.discard_buckets(&message.replaced_buckets);
            self.digests.apply(&message);
            for mut service in message.services {
                let id = service.service_id.clone();
                let previous = self.published.remove(&id);
                let is_delta = take(&mut service.delta);
                let mut tasks = previous.filter(|_| is_delta).unwrap_or_default().1;
                let (added, gone) = (take(&mut service.backends), take(&mut service.gone));
                tasks.extend(added.into_iter().map(|task| (task.task_id.clone(), task)));
                tasks.retain(|task, _| !gone.contains(task));
                self.published.insert(id, (service, tasks));
            }
            self.published.retain(|id, _| !message.gone.contains(id));
            self.receive_networks(message.networks.unwrap_or_default());
            let ingress = message.ingress.unwrap_or_default();
            let routes = ingress.services.into_iter();
            self.routes.extend(routes.map(|service| (service.service_id.clone(), service)));
            self.routes.retain(|id, _| !ingress.services_gone.contains(id));
            self.rules = ingress.rules.unwrap_or(take(&mut self.rules));
        }
    }

    fn discard_buckets(&mut self, buckets: &[u32]) {
        let is_kept = |id: &String| {
            !buckets.contains(&bucket_of(id.parse::<ServiceId>().expect("an id").0).into())
        };
        self.published.retain(|id, _| is_kept(id));
        self.attached.retain(|id, _| is_kept(id));
        self.networks.retain(|id, _| is_kept(id));
        self.nodes.retain(|id, _| is_kept(id));
        self.node_addresses.retain(|bucket, _| !buckets.contains(bucket));
        if buckets.contains(&INGRESS_BUCKET.into()) {
            (self.routes, self.rules) = Default::default();
        }
    }

    fn receive_networks(&mut self, update: pb::Networks) {
        if !update.pool.is_empty() {
            self.networks
                .retain(|id, _| update.networks_delta && !update.networks_gone.contains(id));
            let networks = update.networks.into_iter();
            self.networks.extend(networks.map(|network| (network.network_id.clone(), network)));
        }
        self.nodes.extend(update.nodes.into_iter().map(|node| (node.node_id.clone(), node)));
        self.nodes.retain(|id, _| !update.nodes_gone.contains(id));
        let buckets = update.node_addresses.into_iter();
        self.node_addresses.extend(buckets.map(|entry| (entry.bucket, entry.addresses)));
        self.node_addresses.retain(|_, addresses| !addresses.is_empty());
        for mut service in update.services {
            let id = service.service_id.clone();
            let previous = self.attached.remove(&id);
            let is_delta = take(&mut service.delta);
            let mut tasks = previous.filter(|_| is_delta).unwrap_or_default().1;
            let (added, gone) = (take(&mut service.tasks), take(&mut service.gone));
            tasks.extend(added.into_iter().map(|task| (task.task_id.clone(), task)));
            tasks.retain(|task, _| !gone.contains(task));
            self.attached.insert(id, (service, tasks));
        }
        self.attached.retain(|id, _| !update.services_gone.contains(id));
    }

    /// Whether no address blocks overlap. Routers reject a configuration in which two nodes share an address.
    pub fn has_disjoint_blocks(&self) -> bool {
        let blocks = self.nodes.values().flat_map(|node| &node.blocks);
        let blocks: Vec<AddressRange> =
            blocks.map(|block| block.parse().expect("a range")).collect();
        let is_disjoint = |(index, block): (usize, &AddressRange)| {
            blocks[index + 1..].iter().all(|other| !block.overlaps(*other))
        };
        blocks.iter().enumerate().all(is_disjoint)
    }
}
