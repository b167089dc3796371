//! Other people's software: each image is run as its manual says, gets real requests, is killed,
//! restarted, updated and stopped, and must have its data each time.
//!
//! The suites `software`, `data` and `docker` of `cargo xtask test` build the images and run these tests.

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
