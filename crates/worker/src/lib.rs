//! The worker daemon. It keeps one session open to any manager, runs its assigned tasks, reports their status, and
//! forwards this host's published ports to tasks on any node.
//!
//! Data flow: [`managers::session`] exchanges messages with a manager, [`assignments`] validates the assignments,
//! [`task`] executes them, and [`report`] sends task status back. [`endpoints`] configures [`ingress`] and the load
//! balancers, which run in the [`traffic`] process. The container runtime, images, network and load balancers are
//! injected through [`node::NodeDrivers`].
//!
//! Module dependencies point in one direction. [`node`] is the bottom layer, followed by [`assignments`], [`images`],
//! [`volumes`], [`secrets`], `docker_socket`, [`probe`], [`task`], [`stats`] and [`managers`]. [`worker`] and [`cli`]
//! assemble them.
//!
//! Out of scope for this crate: placement, restart policy, and any state that is meant to outlive a container.
//! Containers themselves outlive the worker process.

pub mod assignments;
pub mod cli;
mod companion;
pub mod contact;
mod docker_socket;
pub mod endpoints;
mod exec;
pub mod forwarding;
#[cfg(test)]
mod golden;
pub mod images;
pub mod ingress;
pub mod logs;
pub mod managers;
pub mod networks;
pub mod node;
pub mod probe;
pub mod report;
pub mod scraping;
pub mod secrets;
pub mod stats;
pub mod task;
pub mod traffic;
pub mod volumes;
pub mod worker;
