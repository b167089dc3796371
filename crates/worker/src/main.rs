//! Entry point of the worker binary. All logic is in the library.

fn main() -> std::process::ExitCode {
    cluster_worker::cli::main()
}
