//! Denied warnings, clippy's included, while tests are built.
//!
//! clippy by itself would read the whole workspace and all that it depends on once more. But it is a compiler, too.
//! So cargo starts this program in rustc's place, and it lets clippy compile each source once: with its tests, or
//! alone where there are none. The programs that tests run are made by rustc, as anywhere else.

use std::env;
use std::ffi::OsString;
use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::require;
use crate::cargo::{self, Metadata};

/// Set while cargo starts this program as a compiler: the sources that are built without tests only.
const UNTESTED: &str = "XTASK_UNTESTED";

/// Has `build` fail at any warning.
pub fn deny(build: &mut Command) -> Result<()> {
    require("clippy", "clippy")?;
    let metadata = cargo::metadata()?;
    // A copy, because the build replaces this program.
    let folder = metadata.target_directory.join("tools");
    fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
    let compiler = folder.join("strict-rustc");
    let this = env::current_exe().context("finding this program")?;
    fs::copy(&this, &compiler).with_context(|| format!("writing {}", compiler.display()))?;
    let untested = env::join_paths(untested(&metadata)).context("a path with a colon")?;
    build.env("RUSTC_WORKSPACE_WRAPPER", compiler).env(UNTESTED, untested);
    Ok(())
}

/// Relative to the workspace, as cargo names them to compilers.
fn untested(metadata: &Metadata) -> Vec<PathBuf> {
    let targets = metadata.packages.iter().flat_map(|package| &package.targets);
    let without = targets.filter(|target| !target.test);
    let relative = |path: &Path| path.strip_prefix(&metadata.workspace_root).map(Path::to_owned);
    without.filter_map(|target| relative(&target.src_path).ok()).collect()
}

/// If cargo started this program as a compiler, becomes one; returns only if that fails.
pub fn compile() -> Option<std::io::Error> {
    let untested = env::var_os(UNTESTED)?;
    let mut args = env::args_os().skip(1);
    let rustc = args.next()?;
    let args: Vec<OsString> = args.collect();
    let mut compiler = match is_linted(&args, &untested) {
        true => {
            let mut clippy = Command::new("clippy-driver");
            clippy.arg(&rustc);
            clippy
        }
        false => Command::new(&rustc),
    };
    compiler.args(&args);
    // cargo also asks for the version, and what is printed then.
    if args.iter().any(|arg| arg == "--crate-name") {
        compiler.arg("-Dwarnings");
    }
    Some(compiler.exec())
}

fn is_linted(args: &[OsString], untested: &OsString) -> bool {
    let is_untested =
        |arg: &OsString| env::split_paths(untested).any(|path| path == Path::new(arg));
    args.iter().any(|arg| arg == "--test" || is_untested(arg))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_source_is_linted_once() {
        let untested = OsString::from("a/src/main.rs:a/build.rs");
        let args = |line: &str| line.split(' ').map(OsString::from).collect::<Vec<_>>();
        let linted = |line: &str| is_linted(&args(line), &untested);
        assert!(linted("--crate-name a a/src/lib.rs --test"));
        assert!(!linted("--crate-name a a/src/lib.rs --crate-type lib"));
        assert!(linted("--crate-name a a/src/main.rs --crate-type bin"));
        assert!(linted("--crate-name build_script_build a/build.rs"));
    }

    #[test]
    fn every_source_has_its_turn() {
        let metadata = cargo::metadata().unwrap();
        let untested = untested(&metadata);
        assert!(untested.contains(&PathBuf::from("crates/ctl/src/main.rs")), "{untested:?}");
        assert!(untested.contains(&PathBuf::from("crates/pb/build.rs")), "{untested:?}");
        assert!(!untested.contains(&PathBuf::from("crates/ctl/src/lib.rs")), "{untested:?}");
    }
}
