//! Compiles the preload libraries in `preload`, which skew a node's clock and slow down its disk.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=preload");
    for (name, feature) in [("clock", "clock offsets"), ("slow_sync", "slow disks")] {
        let out = PathBuf::from(cargo_env("OUT_DIR")?).join(format!("{name}.so"));
        if let Err(error) = compile(name, &out) {
            // The libraries are optional.
            println!("cargo::warning=labs will not support {feature}: {error}");
            fs::write(out, [])?;
        }
    }
    Ok(())
}

fn compile(name: &str, out: &Path) -> io::Result<()> {
    let mut rustc = Command::new(cargo_env("RUSTC")?);
    rustc
        .args(["--crate-name", name, "--crate-type", "cdylib", "--edition", "2024"])
        .args(["--target", &cargo_env("TARGET")?, "-C", "panic=abort", "-C", "opt-level=2"])
        .args(["-C", "strip=symbols", &format!("preload/{name}.rs"), "-o"])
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
