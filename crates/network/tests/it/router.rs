//! The router of a node against a real kernel: machines joined by a switch, each a network namespace.

mod astray;
mod datagrams;
mod direct;
mod encryption;
mod filters;
mod ipv6;
mod names;
mod random;
mod rulesets;
mod shortcuts;
mod size;
mod traffic;
mod world;
