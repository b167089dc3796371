//! Packs the previous release from its recorded programs, and from the units and maintainer scripts of its commit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use cluster_tests::released;
use xtask::{cargo, git};

use super::PackageSet;

/// Writes the packages into `dir`, with those in `template_dir` for all other files. Returns `None` if the programs are missing.
pub fn pack(template_dir: &Path, dir: &Path) -> Result<Option<PathBuf>> {
    let [.., (version, commit)] = released::ALL;
    let metadata = cargo::metadata()?;
    let Some(programs) = released::release_bin_dir_in(version, &metadata.target_directory) else {
        return Ok(None);
    };
    let checkout = &metadata.workspace_root;
    fs::create_dir_all(dir).with_context(|| format!("creating {}", dir.display()))?;
    for template in PackageSet::find(template_dir)?.files {
        let staging = tempfile::tempdir().context("creating a directory")?;
        let root = staging.path().join("root");
        cargo::run(Command::new("dpkg-deb").arg("--raw-extract").arg(&template).arg(&root))?;
        let control = fs::read_to_string(root.join("DEBIAN/control"))?;
        let field = |name| control.lines().find_map(|line| line.strip_prefix(name)).context(name);
        let (old, new) =
            (format!("Version: {}", field("Version: ")?), format!("Version: {version}-1"));
        fs::write(root.join("DEBIAN/control"), control.replace(&old, &new))?;
        for name in released::DAEMONS.iter().chain(&["clusterctl"]) {
            let path = root.join("usr/bin").join(name);
            if path.exists() {
                fs::copy(programs.join(name), path)?;
            }
        }
        let scripts = format!("deploy/debian/{}", field("Package: ")?);
        for (source, target) in [("deploy/systemd", "usr/lib/systemd/system"), (&scripts, "DEBIAN")]
        {
            let files = git::output(checkout, &["ls-tree", "-r", "--name-only", commit, source])?;
            for file in files.lines() {
                let path = root.join(target).join(file.rsplit('/').next().unwrap_or(file));
                if path.exists() {
                    fs::write(
                        path,
                        git::output(checkout, &["show", &format!("{commit}:{file}")])? + "\n",
                    )?;
                }
            }
        }
        cargo::run(
            Command::new("dpkg-deb").args(["-Zgzip", "-z1", "--build"]).arg(&root).arg(dir),
        )?;
    }
    Ok(Some(dir.to_owned()))
}
