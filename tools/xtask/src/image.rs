//! `cargo xtask image`: writes the demo images to `images/web.tar` in the target directory.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use anyhow::{Context, Result};

use crate::cargo;

pub fn run() -> Result<()> {
    println!("{}", build()?.display());
    Ok(())
}

/// Writes the archive and returns its path.
pub fn build() -> Result<PathBuf> {
    let missing =
        "this program was built without the demo image: install libc6-dev and build it again";
    let bytes = cluster_demo_image::archive().context(missing)?;
    let dir = cargo::metadata()?.target_directory.join("images");
    fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
    let archive = dir.join("web.tar");
    // Write a temporary file and rename it, so that readers never see a partial archive.
    let mut partial = tempfile::NamedTempFile::new_in(&dir).context("creating the archive")?;
    partial.write_all(bytes).context("writing the archive")?;
    partial.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
    partial
        .persist(&archive)
        .with_context(|| format!("moving the archive to {}", archive.display()))?;
    Ok(archive)
}
