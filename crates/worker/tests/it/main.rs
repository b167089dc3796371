//! Tests the worker against a mock manager over real mutual TLS. Tests use a simulated host, or a real host where that
//! matters.
#![allow(clippy::unwrap_used)] // A panic is the intended way for a test to fail.

mod backups;
mod cli;
mod containers;
mod gates;
mod health;
mod ingress;
mod ingress_fixture;
mod lease;
mod measure;
mod membership;
mod mock_manager;
mod real_host;
mod scenarios;
mod shutdown;
mod simulated_host;
mod traffic;
