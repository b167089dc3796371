//! The processor architectures of packages, and the tools that cross-compile for the one that this host does not have.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::setup::{self, RequiredTool, conda};

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum DebArchitecture {
    Amd64,
    Arm64,
}

impl DebArchitecture {
    pub const HOST: Self = if cfg!(target_arch = "aarch64") { Self::Arm64 } else { Self::Amd64 };

    /// Returns the name that Debian uses.
    pub fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    pub(super) fn processor(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    fn rust_target(self) -> String {
        format!("{}-unknown-linux-gnu", self.processor())
    }

    /// Returns the name of the GNU tool, such as `strip`, that handles programs of this architecture.
    pub(super) fn gnu_tool(self, name: &str) -> String {
        if self == Self::HOST {
            name.to_owned()
        } else {
            format!("{}-linux-gnu-{name}", self.processor())
        }
    }

    /// Returns the directory into which [`Self::configure_build`] makes cargo write the programs.
    pub(super) fn release_dir(self, target_dir: &Path) -> PathBuf {
        if self == Self::HOST {
            return target_dir.join("release");
        }
        target_dir.join("cross").join(self.rust_target()).join("release")
    }

    /// Makes a `cargo build` compile for this architecture, and installs the tools for that.
    pub(crate) fn configure_build(self, cargo: &mut Command, target_dir: &Path) -> Result<()> {
        if self == Self::HOST {
            return Ok(());
        }
        let packages = match self {
            Self::Amd64 => ["gcc-x86-64-linux-gnu", "libc6-dev-amd64-cross"],
            Self::Arm64 => ["gcc-aarch64-linux-gnu", "libc6-dev-arm64-cross"],
        };
        setup::ensure_tools(&[&packages.map(|package| RequiredTool {
            program: "",
            package,
            purpose: "cross-compiling",
        })])?;
        let target = self.rust_target();
        if !has_standard_library(&target)? {
            let rustc = conda::rustc(&target).with_context(|| {
                format!("no compiler for {target} is available; run `rustup target add {target}`")
            })?;
            cargo.env("RUSTC", rustc);
        }
        let linker_variable =
            format!("CARGO_TARGET_{}_LINKER", target.to_uppercase().replace('-', "_"));
        // Another compiler would otherwise replace the build scripts of native builds.
        cargo.args(["--target", &target, "--target-dir"]).arg(target_dir.join("cross"));
        cargo.env(linker_variable, self.gnu_tool("gcc"));
        Ok(())
    }
}

/// Returns whether the installed compiler can compile for `target`, as it can after `rustup target add`.
fn has_standard_library(target: &str) -> Result<bool> {
    let mut rustc =
        Command::new(std::env::var_os("RUSTC").unwrap_or_else(|| OsString::from("rustc")));
    let output = rustc
        .args(["--print", "target-libdir", "--target", target])
        .output()
        .context("running rustc")?;
    Ok(Path::new(String::from_utf8_lossy(&output.stdout).trim()).is_dir())
}
