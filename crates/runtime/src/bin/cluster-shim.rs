//! The shim binary, which supervises one container. See `cluster_runtime::shim`.

use std::process::ExitCode;

fn main() -> ExitCode {
    cluster_runtime::shim::main()
}
