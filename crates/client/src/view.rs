//! Objects as `--output json` shows them. Names and types here are promised to scripts: fields may be added, never
//! renamed, removed or retyped. Absent texts are empty, absent numbers null.

mod alerts;
mod data;
mod event;
mod history;
mod node;
mod policy;
mod route;
mod service;
mod task;
mod usage;

pub use self::alerts::{AlertTargetView, AlertsView, MailView, TroubleView};
pub use self::data::DataView;
pub use self::event::ClusterEventView;
pub use self::history::{EventView, ExplainView, RevisionView, RolloutView, RunView, SlotView};
pub use self::node::{ClusterView, GenericView, ManagerView, NodeView};
pub use self::policy::{
    AffinityView, DisconnectView, HealthView, ProbeView, ScheduleView, UpdateView,
};
pub use self::route::{CertificateView, IngressView, RouteStatusView, RouteView, ScalingView};
pub use self::service::{
    MountView, PortView, ResourcesView, RestartView, ServiceView, TaskSpecView,
};
pub use self::task::{TaskView, task_name};
pub use self::usage::{FailuresView, InUseView, NodeUsageView, ServiceUsageView, TaskUsageView};

cluster_wire::state_fields! {
    TaskView { desired_state: Desired, observed_state: Observed }
    RolloutView { kind: RolloutKind, state: RolloutState }
    RunView { outcome: JobOutcome }
    NodeView { role: NodeRole, manager_status: ManagerStatus }
    NodeUsageView { state: NodeState }
}
