//! A substitute for the `cluster-shim` binary, built for this crate's tests that run real containers.

fn main() -> std::process::ExitCode {
    cluster_runtime::shim::main()
}
