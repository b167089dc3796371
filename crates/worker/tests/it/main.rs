//! The worker against a scripted manager over real mutual TLS, on a simulated machine, and
//! where it matters on a real one.
#![allow(clippy::unwrap_used)] // A test that cannot go on has failed.

mod backups;
mod cli;
mod containers;
mod door;
mod gates;
mod ingress;
mod lease;
mod machine;
mod manager;
mod measure;
mod membership;
mod scenarios;
mod shutdown;
mod site;
mod traffic;
mod wellbeing;
