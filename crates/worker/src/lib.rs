//! The worker: keeps one session with any manager, runs the tasks that it is assigned, reports what
//! becomes of them, and makes this machine's published ports lead to tasks wherever they run.
//!
//! Hops: [`managers::session`] receives and sends, [`assignments`] accepts, [`task`] steps and executes,
//! [`report`] reports back, [`endpoints`] feeds the balancers, which run in the [`traffic`] process, and
//! [`ingress`]. The machine's runtime, images, network and balancers come in through [`node::Parts`].
//!
//! Modules depend on each other in one direction: [`node`] is at the bottom; then [`assignments`], [`images`],
//! [`volumes`], [`secrets`], `docker_socket`, [`probe`], [`task`], [`measure`] and [`managers`]; [`worker`] and [`cli`] put them together.
//!
//! What never lives here: placement, restart policy, and anything that outlives a container on
//! purpose; containers themselves outlive this process.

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
pub mod measure;
pub mod networks;
pub mod node;
pub mod probe;
pub mod report;
pub mod scraping;
pub mod secrets;
pub mod task;
pub mod traffic;
pub mod volumes;
pub mod worker;
