//! Random nodes and placement rules for property tests.

use std::collections::BTreeMap;

use cluster_model::NodeId;
use cluster_model::node::GenericCapacity;
use cluster_model::spec::{
    Affinity, AffinityTarget, CountOrPercent, PlacementStrategy as Packing, PortSpec, ServiceSpec,
};
use proptest::prelude::*;

use crate::node_resources::edit_node;
use crate::world::{MIB, TestWorld};

pub const SERVICE_COUNT: u64 = 4;

#[derive(Clone, Debug)]
pub struct NodeParams {
    cores: u64,
    memory_mib: u64,
    rack: u8,
    gpus: u8,
    licences: u64,
}

#[derive(Clone, Debug)]
pub struct PlacementParams {
    pub replicas: u32,
    priority: u8,
    memory_mib: u64,
    cores: u64,
    port: Option<u16>,
    gpus: u64,
    licences: u64,
    max_per_node: u32,
    spread: bool,
    excluded_rack: Option<u8>,
    strategy: Option<Packing>,
    affinity: Option<(u64, i8)>,
    max_unavailable: u32,
}

impl PlacementParams {
    pub fn apply_to(&self, spec: &mut ServiceSpec) {
        spec.priority = self.priority;
        spec.max_unavailable = CountOrPercent::Count(self.max_unavailable);
        let task = &mut spec.task;
        task.reservations.memory_bytes = self.memory_mib * MIB;
        task.reservations.cpu_nanos = self.cores * 1_000_000_000;
        task.host_ports = self.port.iter().map(|port| PortSpec::new(*port, 80)).collect();
        task.generic = BTreeMap::new();
        for (kind, count) in [("gpu", self.gpus), ("licence", self.licences)] {
            if count > 0 {
                task.generic.insert(kind.into(), count);
            }
        }
        let placement = &mut task.placement;
        placement.max_per_node = self.max_per_node;
        placement.strategy = self.strategy;
        placement.spread_over = Vec::new();
        if self.spread {
            placement.spread_over.push("node.labels.rack".parse().expect("parses"));
        }
        placement.constraints = self
            .excluded_rack
            .iter()
            .map(|rack| format!("node.labels.rack!={rack}"))
            .map(parse)
            .collect();
        placement.affinities = Vec::new();
        if let Some((other, weight)) = self.affinity {
            let target = AffinityTarget::Service(format!("s{other}"));
            placement.affinities.push(Affinity { target, weight });
        }
    }
}

fn parse<T: std::str::FromStr<Err: std::fmt::Debug>>(text: String) -> T {
    text.parse().expect("parses")
}

pub fn any_node_params() -> impl Strategy<Value = NodeParams> {
    (1u64..5, 100u64..1000, 0u8..4, 0u8..4, 0u64..4).prop_map(
        |(cores, memory_mib, rack, gpus, licences)| NodeParams {
            cores,
            memory_mib,
            rack,
            gpus,
            licences,
        },
    )
}

pub fn any_placement_params() -> impl Strategy<Value = PlacementParams> {
    let usually_zero = |range: std::ops::Range<u64>| prop_oneof![3 => Just(0u64), 1 => range];
    let resources = (
        0u32..7,
        prop::sample::select(vec![0u8, 45, 50, 50, 55, 60, 100]),
        prop_oneof![1 => Just(0u64), 3 => 20u64..400],
        usually_zero(1..3),
        prop_oneof![3 => Just(None), 1 => (80u16..82).prop_map(Some)],
        usually_zero(1..3),
        usually_zero(1..3),
    );
    let placement = (
        prop_oneof![3 => Just(0u32), 1 => 1u32..3],
        any::<bool>(),
        prop_oneof![3 => Just(None), 1 => (0u8..4).prop_map(Some)],
        prop::sample::select(vec![None, Some(Packing::BinPack), Some(Packing::Spread)]),
        prop_oneof![
            2 => Just(None),
            1 => (1..=SERVICE_COUNT, prop::sample::select(vec![-50i8, 50])).prop_map(Some)
        ],
        0u32..3,
    );
    (resources, placement).prop_map(|(resources, placement)| {
        let (replicas, priority, memory_mib, cores, port, gpus, licences) = resources;
        let (max_per_node, spread, excluded_rack, strategy, affinity, max_unavailable) = placement;
        PlacementParams {
            replicas,
            priority,
            memory_mib,
            cores,
            port,
            gpus,
            licences,
            max_per_node,
            spread,
            excluded_rack,
            strategy,
            affinity,
            max_unavailable,
        }
    })
}

pub fn build_world(nodes: &[NodeParams]) -> TestWorld {
    let mut world = TestWorld::new();
    for (number, params) in (1..).zip(nodes) {
        let id = NodeId(number);
        world.join(id, params.memory_mib * MIB);
        if params.rack > 0 {
            world.set_label(id, "rack", &params.rack.to_string());
        }
        edit_node(&mut world, id, |node| {
            node.capacity.cpu_nanos = params.cores * 1_000_000_000;
            let names = (0..params.gpus).map(|gpu| format!("gpu{gpu}")).collect();
            node.generic.insert("gpu".into(), GenericCapacity::Named(names));
            node.generic.insert("licence".into(), GenericCapacity::Count(params.licences));
        });
    }
    world
}
