//! Build script: compiles the example web server as a standalone static binary and packs it into an image archive.

mod pack;

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

fn main() -> Result<()> {
    let out_dir = PathBuf::from(cargo_env("OUT_DIR")?);
    let source_dir = Path::new(&cargo_env("CARGO_MANIFEST_DIR")?).join("../../examples/web/src");
    for watched in [Path::new("build"), &source_dir] {
        println!("cargo::rerun-if-changed={}", watched.display());
    }
    let archive = match compile(&source_dir, &out_dir.join("web")) {
        Ok(binary) => pack::build_archive(&binary)?,
        // The demo image is optional, so do not fail the build.
        Err(error) => {
            println!("cargo::warning=building without the demo image: {error:#}");
            Vec::new()
        }
    };
    fs::write(out_dir.join("web.tar"), archive).context("writing the archive")
}

/// Compiles the server by calling rustc directly, which works because the server uses only the standard library. Cargo
/// is avoided, because it would apply the workspace's compiler flags to the server.
fn compile(source_dir: &Path, binary: &Path) -> Result<Vec<u8>> {
    let mut rustc = Command::new(cargo_env("RUSTC")?);
    rustc
        .args(["--crate-name", "web", "--edition", "2024", "--target", &cargo_env("TARGET")?])
        .args(["-C", "opt-level=3", "-C", "lto=fat", "-C", "codegen-units=1"])
        .args(["-C", "target-feature=+crt-static", "-C", "strip=symbols"])
        // Panic messages contain source paths, which must not reveal directories of the build host.
        .arg(format!("--remap-path-prefix={}=examples/web/src", source_dir.display()));
    if let Ok(linker) = env::var("RUSTC_LINKER") {
        rustc.arg(format!("-Clinker={linker}"));
    }
    let output = rustc
        .arg(source_dir.join("main.rs"))
        .arg("-o")
        .arg(binary)
        .output()
        .context("running rustc")?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        let first_error =
            stderr.lines().find(|line| line.starts_with("error")).unwrap_or("no error message");
        bail!(
            "failed to link the example web server statically ({first_error}); is libc.a installed?"
        );
    }
    fs::read(binary).context("reading the binary")
}

fn cargo_env(name: &str) -> Result<String> {
    env::var(name).with_context(|| format!("{name} is not set; cargo sets it"))
}
