//! The volumes of one node: their [`storage`], [`replication`], [`transfer`] and [`backup`].
//!
//! Each copy of a part has its own directory, named by its epoch, so an older copy is never opened by mistake. The
//! managers decide which data is sent, received and deleted ([`work`]); this crate never deletes data on its own.
//!
//! The crate receives paths and work orders through [`Volumes`]. It knows nothing of sessions or assignments.

pub mod backup;
pub mod dirs;
pub mod error;
pub mod mount;
pub mod node;
pub mod orders;
pub mod replication;
pub mod storage;
pub mod transfer;
mod unwind;
mod volumes;
pub mod work;

pub use volumes::Volumes;
