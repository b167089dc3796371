//! The state that all connections of a process share.

use crate::containers::counters::UsageCounterStore;
use crate::exec::instances::ExecStore;
use crate::images::configs::ImageConfigCache;
use crate::list_cache::ListCache;
use crate::mirror::ClusterMirror;

pub struct EngineState {
    pub mirror: ClusterMirror,
    pub list_cache: ListCache,
    pub image_configs: ImageConfigCache,
    pub execs: ExecStore,
    pub usage_counters: UsageCounterStore,
}
