//! Compiles the preload library that skews a node's clock (`clock/lib.rs`).

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=clock");
    let out = PathBuf::from(cargo_env("OUT_DIR")?).join("clock.so");
    if let Err(error) = compile(&out) {
        // The library is optional: without it, labs only lack clock skew.
        println!("cargo::warning=labs will not support clock offsets: {error}");
        fs::write(out, [])?;
    }
    Ok(())
}

fn compile(out: &Path) -> io::Result<()> {
    let mut rustc = Command::new(cargo_env("RUSTC")?);
    rustc
        .args(["--crate-name", "clock", "--crate-type", "cdylib", "--edition", "2024"])
        .args(["--target", &cargo_env("TARGET")?, "-C", "panic=abort", "-C", "opt-level=2"])
        .args(["-C", "strip=symbols", "clock/lib.rs", "-o"])
        .arg(out);
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    let output = rustc.output()?;
    if output.status.success() {
        return Ok(());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    let first_error =
        stderr.lines().find(|line| line.starts_with("error")).unwrap_or("no error message");
    Err(io::Error::other(format!("rustc: {first_error}")))
}

fn cargo_env(name: &str) -> io::Result<String> {
    env::var(name).map_err(|_| io::Error::other(format!("{name} is not set; cargo sets it")))
}
