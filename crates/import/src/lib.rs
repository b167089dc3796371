//! What runs on Docker in, Compose files out.
//!
//! *Flow.* [`engine`] speaks to Docker. What it reads becomes one [`Application`] for each stack, Compose project and
//! single container.
//!
//! What never lives here: calls to a cluster, and printing.

mod application;
pub mod engine;

pub use application::{Application, Finding, Holder, Image, Kind, Member, Object, Volume, Weight};
