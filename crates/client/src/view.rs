//! The objects that `--output json` prints. Scripts rely on these names and types: fields may be added, but never
//! renamed, removed or given another type. An absent string is empty, and an absent number is null.

mod alerts;
mod data;
mod event;
mod history;
mod loss;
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
pub use self::loss::LossView;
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
    TaskView { desired_state: DesiredState, observed_state: ObservedState }
    RolloutView { kind: RolloutKind, state: RolloutState }
    RunView { outcome: JobOutcome }
    NodeView { role: NodeRole, manager_status: ManagerStatus }
    NodeUsageView { state: NodeState }
}
