//! Fuzz targets: functions that pass arbitrary bytes to a parser of untrusted input and check its behaviour. No parser
//! may panic, hang or allocate excessive memory. Many targets check stronger properties, such as round trips.
//!
//! `main.rs` runs one target under libFuzzer, and `cargo xtask fuzz` builds it with the necessary flags. This crate's
//! test, which is part of the default test command, replays the whole corpus, so regressions are caught without a
//! fuzzer.
//!
//! This crate contains no product code. Private parsers are exposed through the `fuzzing` module of their crate.

mod allocator;
mod cert_chain;
mod files;
mod images;
mod parsers;
mod raft;
mod requests;
mod routes;
mod scratch;
mod spec;
mod wire;

pub use allocator::{BoundedAllocator, MAX_ALLOCATION_BYTES};

/// A parser under test.
pub struct FuzzTarget {
    /// Name of the target and of its corpus directory.
    pub name: &'static str,
    /// Description of the input that the target parses.
    pub description: &'static str,
    /// Runs the parser on one input, and panics if a property is violated.
    pub run: fn(&[u8]),
}

const fn target(name: &'static str, description: &'static str, run: fn(&[u8])) -> FuzzTarget {
    FuzzTarget { name, description, run }
}

/// All targets, in the order in which they run.
pub const TARGETS: &[FuzzTarget] = &[
    target("spec", "a service spec, from the wire to a plan", spec::spec),
    target("session", "messages between workers and managers", wire::session),
    target("raft_messages", "messages between managers", raft::messages),
    target("commands", "commands of the log, applied", raft::commands),
    target("log_records", "records and segments of the log", raft::records),
    target("snapshot", "snapshot files and the state in them", raft::snapshot),
    target("state_file", "saved snapshots of a whole cluster", files::state_file),
    target("documents", "image manifests, indexes and configurations", images::documents),
    target("challenge", "authentication challenges of registries", images::challenge),
    target("layer", "layers of images, unpacked", images::layer),
    target("archive", "image archives, imported", images::archive),
    target("copied_files", "archives of files that users copy", images::copied_files),
    target("reference", "image references and digests", parsers::reference),
    target("constraint", "placement constraints, compared with a node", parsers::constraint),
    target("compose", "Compose files, round-tripped", parsers::compose),
    target("cron", "schedules and time zones", parsers::cron),
    target("flags", "values of clusterctl's flags", parsers::flags),
    target("route", "values of --route, round-tripped", routes::route_flag),
    target("traefik", "Traefik's rules and labels", routes::traefik),
    target("docker", "requests of Docker's API", cluster_docker::fuzzing::request),
    target("command_line", "clusterctl's whole command line", parsers::command_line),
    target("token", "join tokens, ids and roles", parsers::token),
    target("backup_target", "targets of backups and their credentials", parsers::backup_target),
    target("log_target", "addresses of log targets and their headers", parsers::log_target),
    target("mail_server", "the mail server of alerts and its login", parsers::mail_server),
    target("certificate", "certificates and certificate requests", parsers::certificate),
    target("uploaded_chain", "certificates and keys that users upload", cert_chain::uploaded_chain),
    target("identity", "identity files and context files", files::identity),
    target("worker_files", "a worker's state files", files::worker_files),
    target("container", "the shim's protocol, logs, and users of an image", parsers::container),
    target("mesh", "mesh preambles and frames, subnets", parsers::mesh),
    target("request", "hosts, paths and PROXY headers at ingress", requests::request),
    target("names", "DNS queries and responses, resolv.conf", parsers::dns),
    target("router", "conntrack dumps, probes, firewall set elements", parsers::router),
];

/// Returns the target with this name.
pub fn find(name: &str) -> Option<&'static FuzzTarget> {
    TARGETS.iter().find(|target| target.name == name)
}
