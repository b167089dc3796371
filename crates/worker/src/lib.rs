//! The worker: keeps one session with any manager, runs the tasks that it is assigned, reports what
//! becomes of them, and makes this machine's published ports lead to tasks wherever they run.
//!
//! Hops: [`managers::session`] hears and tells, [`assignments`] accepts, [`task`] steps and executes,
//! [`report`] tells back, [`endpoints`] feeds the balancers, which [`traffic`] has in a process of its own. What the machine gives (runtime,
//! images, network, balancers) comes in through [`node::Parts`].
//!
//! What never lives here: placement, restart policy, and anything that outlives a container on
//! purpose; containers themselves outlive this process.

pub mod assignments;
pub mod cli;
pub mod contact;
pub mod endpoints;
mod exec;
#[cfg(test)]
mod golden;
pub mod images;
pub mod logs;
pub mod managers;
pub mod networks;
pub mod node;
pub mod probe;
pub mod report;
pub mod secrets;
pub mod task;
pub mod traffic;
pub mod volumes;
pub mod worker;
