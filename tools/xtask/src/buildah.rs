//! Runs Buildah with a private image store, as the image builder of `clusterctl stack deploy`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::setup;

pub struct Buildah {
    /// A script that runs Buildah with the private store. Its path is a value for `CLUSTERCTL_BUILDER`.
    pub program: PathBuf,
}

impl Buildah {
    /// Creates the script and the store in `dir`.
    pub fn create_in(dir: &Path) -> Result<Self> {
        setup::ensure_root_and_tools(&[setup::BUILDERS])?;
        let (program, binary) = (dir.join("buildah"), cluster_test_programs::require("buildah"));
        let dir = dir.display();
        // These settings need neither systemd, a network plugin nor nested overlay mounts.
        let network = format!(
            "[network]\nnetwork_backend = \"cni\"\nnetwork_config_dir = \"{dir}/network\"\n"
        );
        fs::write(format!("{dir}/containers.conf"), network).context("configuring Buildah")?;
        write_script(
            &program,
            &format!(
                "BUILDAH_ISOLATION=chroot CONTAINERS_CONF='{dir}/containers.conf' exec '{binary}' --storage-driver vfs \
                 --root '{dir}/images' --runroot '{dir}/state' \"$@\""
            ),
        )?;
        Ok(Self { program })
    }

    /// Runs Buildah, and returns the last line of its output.
    pub fn run(&self, args: &[&str]) -> Result<String> {
        let output = Command::new(&self.program).args(args).output().context("running Buildah")?;
        ensure!(
            output.status.success(),
            "buildah {}: {}",
            args.join(" "),
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(String::from_utf8_lossy(&output.stdout).lines().last().unwrap_or_default().to_owned())
    }
}

/// Writes an executable shell script.
pub fn write_script(path: &Path, script: &str) -> Result<()> {
    fs::write(path, format!("#!/bin/sh\n{script}\n"))
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o755)))
        .with_context(|| format!("writing {}", path.display()))
}
