//! The `clusterctl` binary. All logic is in the library.

fn main() -> std::process::ExitCode {
    cluster_ctl::main()
}
