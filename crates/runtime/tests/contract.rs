//! Runs the contract suite (the tests that every `Runtime` must pass) on every runtime of this crate. Also tests
//! node-wide privilege settings, and recovery after the process that owns the runtime is killed.
//!
//! The embedded runtimes need root, cgroups, overlayfs, `runc` and the Debian package busybox-static.

#[path = "contract/killed.rs"]
mod killed;
#[path = "contract/privileged.rs"]
mod privileged;

use std::sync::Arc;

use cluster_runtime::OciBackend;
use cluster_runtime::contract::{EmbeddedFixture, RuntimeFixture, SimulatedBench};

const SHIM: &str = env!("CARGO_BIN_EXE_cluster-shim");

fn libcontainer() -> Arc<dyn RuntimeFixture> {
    EmbeddedFixture::open(SHIM, OciBackend::Libcontainer)
}

fn runc() -> Arc<dyn RuntimeFixture> {
    EmbeddedFixture::open(SHIM, OciBackend::Runc)
}

cluster_runtime::contract_tests!(
    embedded_libcontainer,
    libcontainer,
    [any, real_processes, attended]
);
cluster_runtime::contract_tests!(embedded_runc, runc, [any, real_processes]);
cluster_runtime::contract_tests!(simulated, SimulatedBench::open, [any]);
