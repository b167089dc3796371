//! Runs the contract suite (the tests that every `Runtime` must pass) on every runtime of this crate. Also tests
//! node-wide privilege settings, and recovery after the process that owns the runtime is killed.
//!
//! The embedded runtimes need root, cgroups, overlayfs and the Debian package busybox-static.

#[path = "contract/killed.rs"]
mod killed;
#[path = "contract/privileged.rs"]
mod privileged;

use std::sync::Arc;

use cluster_runtime::contract::{BenchIsolation, EmbeddedFixture, RuntimeFixture, SimulatedBench};
use cluster_runtime::contract_tests;

const SHIM: &str = env!("CARGO_BIN_EXE_cluster-shim");

fn builtin(maps_users: bool) -> Arc<dyn RuntimeFixture> {
    EmbeddedFixture::open(SHIM, BenchIsolation { runtime: None, maps_users })
}

fn native(name: &str, maps_users: bool) -> Arc<dyn RuntimeFixture> {
    EmbeddedFixture::open(
        SHIM,
        BenchIsolation { maps_users, ..BenchIsolation::external(name, &[]) },
    )
}

fn runsc_on_host_stack() -> Arc<dyn RuntimeFixture> {
    EmbeddedFixture::open(SHIM, BenchIsolation::external("runsc", &["--network=host"]))
}

contract_tests!(simulated, SimulatedBench::open, [any]);
contract_tests!(
    embedded_libcontainer,
    || builtin(false),
    [any, real_processes, host_kernel, host_root, attended]
);
contract_tests!(
    embedded_userns,
    || builtin(true),
    [any, real_processes, host_kernel, attended, user_namespace]
);
contract_tests!(
    embedded_runc,
    || native("runc", false),
    [any, real_processes, host_kernel, host_root]
);
contract_tests!(
    embedded_runc_userns,
    || native("runc", true),
    [any, real_processes, host_kernel, user_namespace]
);
contract_tests!(embedded_runsc, runsc_on_host_stack, [any, real_processes, sandbox]);

/// Runtimes that work only on some hosts, such as the virtual machines of `cargo xtask vm-lab cargo-test`. crun refuses
/// hybrid cgroups, and Debian's runsc refuses to start its own network stack on recent kernels.
mod embedded_if_supported {
    use cluster_runtime::contract::{BenchIsolation, run_if_supported};

    /// Defines tests that each run a share of the cases, so that they run in parallel and stay within their time limit.
    macro_rules! sharded_tests {
        ($program:literal, $count:literal: $($name:ident = $shard:literal),+) => {$(
            #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $name() {
                run_if_supported(super::SHIM, BenchIsolation::external($program, &[]), $shard, $count).await;
            }
        )+};
    }

    sharded_tests!("crun", 2: first_half_with_crun = 0, second_half_with_crun = 1);
    sharded_tests!("runsc", 4: first_quarter_with_netstack = 0, second_quarter_with_netstack = 1,
        third_quarter_with_netstack = 2, last_quarter_with_netstack = 3);
}
