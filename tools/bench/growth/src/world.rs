//! A synthetic cluster state for planner benchmarks, with identical nodes and identical services.

use std::sync::Arc;

use cluster_model::ClusterVersion;
use cluster_model::node::NodeDescription;
use cluster_model::spec::{Resources, ServiceMode, ServiceSpec};
use cluster_model::{Command, NodeId, ServiceId, State, apply};

/// The placement rules of the services.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Shape {
    /// No constraints and no spreading.
    Plain,
    /// One constraint and two spread levels (zone and rack).
    Spread,
}

/// The cluster state, with the log index of the last applied command.
pub struct World {
    pub state: State,
    pub index: u64,
}

impl World {
    pub fn new(nodes: u64, services: u64, replicas: u32, shape: Shape) -> Self {
        let mut world = Self { state: State::default(), index: 0 };
        for number in 1..=nodes {
            let (id, name) = (NodeId(number), format!("node-{number}"));
            world.write(Command::RegisterNode { id, name, at_ms: 1 });
            let labels = [
                ("class", format!("c{}", number % 10)),
                ("zone", format!("z{}", number % 40 % 4)),
                ("rack", format!("r{}", number % 40)),
            ];
            let mut description = Box::new(NodeDescription {
                capacity: Resources { cpu_nanos: 16_000_000_000, memory_bytes: 64 << 30 },
                labels: labels.map(|(key, value)| (key.to_owned(), value)).into(),
                healthy: true,
                ..NodeDescription::default()
            });
            description.worker.version = ClusterVersion::CURRENT;
            world.write(Command::NodeReady { id, description, at_ms: 1 });
        }
        for number in 1..=services {
            world.create_service(number, replicas, shape);
        }
        world
    }

    pub fn create_service(&mut self, number: u64, replicas: u32, shape: Shape) {
        let spec = Arc::new(spec(number, replicas, shape));
        self.write(Command::create_service(ServiceId(number), spec, 1));
    }

    /// Applies a command at the next log index. Panics if the command is rejected.
    pub fn write(&mut self, command: Command) {
        self.index += 1;
        let reply = apply(&mut self.state, self.index, &command).reply;
        assert!(reply.is_ok(), "{reply:?}");
    }
}

fn spec(number: u64, replicas: u32, shape: Shape) -> ServiceSpec {
    let mut spec = ServiceSpec {
        name: format!("service-{number}"),
        mode: ServiceMode::Replicated { replicas },
        ..ServiceSpec::default()
    };
    spec.task.container.image = "web:1".into();
    spec.task.reservations = Resources { cpu_nanos: 100_000_000, memory_bytes: 64 << 20 };
    if shape == Shape::Spread {
        let placement = &mut spec.task.placement;
        placement.constraints.extend(format!("engine.labels.class==c{}", number % 10).parse());
        placement.spread_over = ["engine.labels.zone", "engine.labels.rack"]
            .iter()
            .filter_map(|key| key.parse().ok())
            .collect();
    }
    spec
}
