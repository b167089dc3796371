//! The fuzz targets: functions that give any bytes to a parser of outside input and judge what it
//! does. None may panic, hang, or take memory out of proportion; many hold stronger properties,
//! such as that what reads is written to what reads the same.
//!
//! `main.rs` runs one of them under libFuzzer; `cargo xtask fuzz` builds it with flags of its
//! own. The test of this crate, part of the default test command, gives every kept input to them,
//! so that what was fixed stays fixed where no fuzzer runs.
//!
//! Never here: product code. A parser that is private has a door in its crate's `fuzzing` module.

mod chain;
mod files;
mod images;
mod memory;
mod raft;
mod requests;
mod routes;
mod scratch;
mod spec;
mod texts;
mod wire;

pub use memory::{Bounded, LARGEST};

/// A parser under test.
pub struct Target {
    /// Also the name of its corpus folder.
    pub name: &'static str,
    /// What outside input it reads, for people.
    pub reads: &'static str,
    /// Gives it one input; panics when a property does not hold.
    pub run: fn(&[u8]),
}

const fn target(name: &'static str, reads: &'static str, run: fn(&[u8])) -> Target {
    Target { name, reads, run }
}

/// All of them, in the order in which they run.
pub const TARGETS: &[Target] = &[
    target("spec", "a service spec, from the wire to a plan", spec::spec),
    target("session", "messages between workers and managers", wire::session),
    target("raft_messages", "messages between managers", raft::messages),
    target("commands", "commands of the log, applied", raft::commands),
    target("log_records", "records and segments of the log", raft::records),
    target("snapshot", "snapshot files and the state in them", raft::snapshot),
    target("state_file", "saved snapshots of a whole cluster", files::state_file),
    target("documents", "image manifests, indexes and configurations", images::documents),
    target("challenge", "how registries want to be logged in to", images::challenge),
    target("layer", "layers of images, unpacked", images::layer),
    target("archive", "image archives, imported", images::archive),
    target("copied_files", "archives of files that users copy", images::copied_files),
    target("reference", "image references and digests", texts::reference),
    target("constraint", "placement constraints, compared with a node", texts::constraint),
    target("compose", "Compose files, printed and read again", texts::compose),
    target("cron", "schedules and time zones", texts::cron),
    target("flags", "values of clusterctl's flags", texts::flags),
    target("route", "values of --route, printed and read again", routes::flag),
    target("traefik", "Traefik's rules and labels", routes::traefik),
    target("docker", "requests of Docker's API", cluster_docker::fuzzing::request),
    target("command_line", "clusterctl's whole command line", texts::command_line),
    target("token", "join tokens, ids and roles", texts::token),
    target("backup_target", "targets of backups and their credentials", texts::backup_target),
    target("log_target", "addresses of log targets and their headers", texts::log_target),
    target("mail_server", "the mail server of alerts and its login", texts::mail_server),
    target("certificate", "certificates and certificate requests", texts::certificate),
    target("uploaded_chain", "certificates and keys that users upload", chain::uploaded),
    target("identity", "identity files and context files", files::identity),
    target("worker_files", "what a worker keeps on its disk", files::worker),
    target("container", "the shim's protocol, logs, and users of an image", texts::container),
    target("mesh", "first bytes between workers, subnets", texts::mesh),
    target("request", "hosts, paths and PROXY headers at ingress", requests::request),
    target("names", "questions about names, answers, resolv.conf", texts::names),
    target("router", "the kernel's connections, probes; services, as elements", texts::router),
];

/// The target of this name.
pub fn find(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}
