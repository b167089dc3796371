//! Tests of a worker's networking against a real kernel. The bridge tests need root. They create their own network and
//! mount namespaces, which are destroyed when they finish.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod bridge;
mod firewall;
mod firewall_fixtures;
mod mesh;
mod netns;
mod router;
