//! Unit tests of `apply`: refusals, and the side effects of writes.

mod alerts;
mod certificates;
mod encryption;
mod events;
pub(crate) mod fixture;
mod maintenance;
mod managers;
mod networks;
mod nodes;
mod plans;
mod proposals;
mod reports;
mod rollouts;
mod routes;
mod scraping;
mod secrets;
mod services;
mod sessions;
mod stacks;
