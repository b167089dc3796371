//! The binary behind `cargo xtask`. Its commands are in the library.

fn main() -> std::process::ExitCode {
    xtask::main()
}
