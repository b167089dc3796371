//! Single-valued placement flags. Each subcommand defines its own flags for lists, such as constraints.

use clap::ValueEnum;
use cluster_pb::types::v1 as pb;
use cluster_values::amount::{count, count_or_percent, priority};
use cluster_values::placement::disconnect;

use super::set_if_given;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Placement")]
pub struct Placement {
    /// Maximum number of tasks of the service on one node (default: no limit)
    #[arg(long, value_name = "N", value_parser = count, allow_hyphen_values = true)]
    replicas_max_per_node: Option<u32>,

    /// How to choose between suitable nodes: spread, bin-pack, or '' for the cluster's setting
    /// (default: the cluster's setting)
    #[arg(long, value_name = "STRATEGY", value_parser = strategy)]
    placement_strategy: Option<String>,

    /// 0 to 100: a task that does not fit anywhere may replace tasks whose priority is at least 10
    /// lower (default: 50)
    #[arg(long, value_name = "N", value_parser = priority, allow_hyphen_values = true)]
    priority: Option<u32>,

    /// Slots that drains and preemption may leave without a task at the same time (default: 1)
    #[arg(long, value_name = "N|N%", value_parser = count_or_percent, allow_hyphen_values = true)]
    max_unavailable: Option<String>,

    /// What to do when a node is disconnected: replace its tasks, wait for it, or stop-after=30s:
    /// the node stops its tasks after this time, then they are replaced (default: replace)
    #[arg(long, value_name = "POLICY", value_parser = disconnect)]
    on_disconnect: Option<pb::Disconnect>,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
pub enum PlacementStrategy {
    Spread,
    BinPack,
}

impl PlacementStrategy {
    pub fn as_str(self) -> &'static str {
        match self {
            PlacementStrategy::Spread => "spread",
            PlacementStrategy::BinPack => "bin-pack",
        }
    }
}

fn strategy(text: &str) -> Result<String, String> {
    match text {
        "" | "spread" | "bin-pack" => Ok(text.to_owned()),
        _ => Err("use spread or bin-pack".to_owned()),
    }
}

impl Placement {
    pub fn max_per_node(&self) -> Option<u32> {
        self.replicas_max_per_node
    }

    pub fn apply(&self, spec: &mut pb::ServiceSpec) {
        set_if_given(&mut spec.priority, self.priority.map(Some));
        set_if_given(&mut spec.max_unavailable, self.max_unavailable.clone());
        set_if_given(&mut spec.disconnect, self.on_disconnect.map(Some));
        let task = spec.task.get_or_insert_default();
        set_if_given(&mut task.max_per_node, self.replicas_max_per_node);
        set_if_given(&mut task.strategy, self.placement_strategy.clone());
    }
}
