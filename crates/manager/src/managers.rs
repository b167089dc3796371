//! Management of the managers' Raft group: member status, promotion and demotion, replacement of dead voters by spares
//! (non-voting members), scheduled snapshots, address changes, and detection of this manager's own removal.
//!
//! `cluster_planner::managers` decides which membership changes are safe, and `cluster_raft` executes them.

pub mod address;
pub mod admission;
pub mod change;
pub mod disk;
pub mod handover;
pub mod member_status;
pub mod membership_check;
pub mod replace;
pub mod scheduled_snapshots;
