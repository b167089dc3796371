//! The worker's communication with managers: joining the cluster, renewing its certificate, and the session.

pub mod addresses;
mod archive_download;
pub(crate) mod image_requests;
pub mod instance;
pub mod join;
pub mod member;
pub mod renewal;
pub mod session;
pub mod trust;
mod usage;
pub mod watchdog_timer;

pub use addresses::ManagerAddresses;
