//! Other people's software: each image is run as its manual says, gets real requests, is killed,
//! restarted, updated and stopped, and must have its data each time.
//!
//! `cargo xtask images` makes the images. The tests that are ignored take too long for every run:
//! `cargo xtask test --software` runs all.

mod apps;
mod data;
mod docker;
mod durable;
mod machine;
mod moves;
mod plain;
mod routes;
mod stacks;
mod web;
