//! A manager's credentials: its certificate, the data keys that encrypt its log and snapshots, and the administrator's
//! context file. All of them are reconciled with the cluster state.

pub mod admin_context;
pub mod certificates;
pub mod keys;

/// Name of the context file for clusterctl in the data directory.
pub const ADMIN_CONTEXT_FILE: &str = "admin.json";
