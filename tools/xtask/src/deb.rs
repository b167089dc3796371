//! `cargo xtask deb`: Debian packages of the managers, the workers and the command line.
//!
//! They are packed as `[package.metadata.deb]` of the three crates says. What no manifest can hold is made before:
//! manual pages, completions and settings (by `tools/manual`), and the changelog. Then the packages are judged:
//! which C library they need, and what lintian says.

mod check;
mod glibc;
mod pack;
mod trial;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::cargo::{self, Metadata};
use crate::phases::Phases;
use crate::setup::{self, Tool};
use crate::verify::dependencies;

use self::pack::Packer;

/// Crates, and the packages they become.
const PACKAGES: [(&str, &str); 3] = [
    ("cluster-manager", "cluster-manager"),
    ("cluster-worker", "cluster-worker"),
    ("cluster-ctl", "clusterctl"),
];
const BINARIES: [&str; 5] =
    ["cluster-manager", "cluster-worker", "cluster-shim", "clusterctl", "cluster-chaos"];
/// Small, as people download them.
const SMALL: [&str; 1] = ["-Zxz"];
/// For packages that are looked at and thrown away.
const QUICK: [&str; 2] = ["-Zgzip", "-z1"];
pub const TOOLS: &[Tool] = &[
    Tool { program: "git", package: "git", purpose: "the date of the packages" },
    Tool { program: "strip", package: "binutils", purpose: "making programs smaller" },
    Tool { program: "dpkg-shlibdeps", package: "dpkg-dev", purpose: "finding what packages need" },
    Tool { program: "objdump", package: "binutils", purpose: "finding which C library they need" },
    Tool { program: "lintian", package: "lintian", purpose: "judging packages" },
];
/// The tools that pack, without those that check.
const PACKING: &[Tool] = TOOLS.split_at(3).0;

#[derive(clap::Args)]
pub struct Args {
    /// Also install, upgrade, remove and purge them in a fresh Debian 12 in a folder (about a minute).
    #[arg(long)]
    check: bool,
    /// Counts packages of the same version; a higher one is an upgrade.
    #[arg(long, default_value_t = 1, value_name = "NUMBER")]
    revision: u32,
    /// Pack the programs in this folder instead of building them, keep no package, and have systemd of a fresh
    /// Debian 12 run a service with what they install: the tests do it. Without a value, the debug build is packed.
    #[arg(long, value_name = "FOLDER", conflicts_with = "check")]
    programs: Option<Option<PathBuf>>,
    /// Only pack, without xz and without checks, into this directory: for `vm-lab up --packages`.
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "check")]
    quick: Option<PathBuf>,
    /// Build without checking the dependencies for security advisories. Not for releases.
    #[arg(long)]
    skip_advisories: bool,
}

pub fn run(args: &Args) -> Result<()> {
    let metadata = cargo::metadata()?;
    let debug = || metadata.target_directory.join("debug");
    let programs = args.programs.clone().map(|folder| folder.unwrap_or_else(debug));
    if let Some(directory) = &args.quick {
        return quick(programs.as_deref(), args.revision, directory);
    }
    let mut phases = Phases::new();
    phases.run("set-up", || setup::programs(&[TOOLS]))?;
    let fresh = tempfile::tempdir().context("making a folder")?;
    let revision = |number: u32| Ok(format!("{}-{number}", version(&metadata)?)) as Result<String>;
    if let Some(programs) = &programs {
        let make = || pack(&metadata, programs, &revision(args.revision)?, &QUICK, fresh.path());
        let debs = phases.run("packages", make)?;
        phases.run("lintian", || lint(&debs))?;
        phases.run("trial", || trial::run(&debs))?;
        println!("deb: {}", phases.summary());
        return Ok(());
    }
    if args.skip_advisories {
        eprintln!("    {}", dependencies::ADVISORIES_SKIPPED);
    } else {
        let checked = phases.run("dependencies", || dependencies::check_with_advisories(false));
        checked.context("packages for your own use can be built with --skip-advisories")?;
    }
    phases.run("build", build)?;
    let programs = metadata.target_directory.join("release");
    let make = || pack(&metadata, &programs, &revision(args.revision)?, &SMALL, fresh.path());
    let debs = phases.run("packages", make)?;
    phases.run("C library", || glibc::check(&programs))?;
    phases.run("lintian", || lint(&debs))?;
    if args.check {
        let next = revision(args.revision + 1)?;
        let newer = tempfile::tempdir().context("making a folder")?;
        let upgrade = phases.run("packages of the next revision", || {
            pack(&metadata, &programs, &next, &QUICK, newer.path())
        })?;
        phases.run("install, upgrade, remove, purge", || check::run(&debs, &upgrade, &next))?;
    }
    for deb in publish(&debs, &metadata.target_directory.join("debian"))? {
        let bytes = fs::metadata(&deb).with_context(|| format!("reading {}", deb.display()))?.len();
        println!("{} ({:.1} MB)", deb.display(), bytes as f64 / 1e6);
    }
    println!("deb: {}", phases.summary());
    Ok(())
}

/// Packs these programs, or a release build, with gzip: emulated machines are slow at unpacking xz.
pub fn quick(programs: Option<&Path>, revision: u32, directory: &Path) -> Result<()> {
    setup::programs(&[PACKING])?;
    let metadata = cargo::metadata()?;
    let programs = match programs {
        Some(programs) => programs.to_owned(),
        None => build().map(|()| metadata.target_directory.join("release"))?,
    };
    let fresh = tempfile::tempdir().context("making a directory")?;
    let version = format!("{}-{revision}", version(&metadata)?);
    publish(&pack(&metadata, &programs, &version, &QUICK, fresh.path())?, directory).map(drop)
}

/// Puts them there in place of those of other versions.
fn publish(debs: &[PathBuf], folder: &Path) -> Result<Vec<PathBuf>> {
    fs::create_dir_all(folder).with_context(|| format!("creating {}", folder.display()))?;
    for (_, package) in PACKAGES {
        for old in found(folder, package)? {
            fs::remove_file(&old).with_context(|| format!("removing {}", old.display()))?;
        }
    }
    let copies = debs.iter().map(|deb| {
        let copy = folder.join(deb.file_name().context("a package without a name")?);
        fs::copy(deb, &copy).with_context(|| format!("writing {}", copy.display()))?;
        Ok(copy)
    });
    copies.collect()
}

fn build() -> Result<()> {
    let mut command = cargo::cargo(["build", "--release"]);
    // Not the whole workspace: its tests switch on features that users' programs do without.
    for package in [
        "cluster-manager",
        "cluster-worker",
        "cluster-runtime",
        "cluster-ctl",
        "cluster-chaos",
        "cluster-manual",
    ] {
        command.args(["--package", package]);
    }
    for binary in BINARIES.iter().chain(&["cluster-manual"]) {
        command.args(["--bin", binary]);
    }
    cargo::run(&mut command)
}

fn version(metadata: &Metadata) -> Result<&str> {
    let manager = metadata.packages.iter().find(|package| package.name == "cluster-manager");
    Ok(&manager.context("the workspace has no cluster-manager")?.version)
}

/// Makes all packages of this version; answers their paths in `folder`.
fn pack(
    metadata: &Metadata,
    programs: &Path,
    version: &str,
    compression: &[&str],
    folder: &Path,
) -> Result<Vec<PathBuf>> {
    let root = &metadata.workspace_root;
    write_texts(root, &programs.join("cluster-manual"), version)?;
    let date = commit_date(root, "%at")?.parse().context("reading the date of the last commit")?;
    let packer = Packer { programs, version, date, compression };
    let debs = PACKAGES.iter().map(|(name, _)| {
        let package = metadata.packages.iter().find(|package| package.name == *name);
        let package = package.with_context(|| format!("the workspace has no {name}"))?;
        packer.pack(package, folder).with_context(|| format!("packing {name}"))
    });
    debs.collect()
}

/// What the manifests of the crates refer to as `target/package`, wherever the target folder is.
fn write_texts(root: &Path, writer: &Path, version: &str) -> Result<()> {
    let folder = root.join("target/package");
    cargo::run(Command::new(writer).arg(&folder))?;
    // In the form of mail.
    let date = commit_date(root, "%aD")?;
    for (_, package) in PACKAGES {
        let path = folder.join(package).join("changelog");
        fs::write(&path, changelog(package, version, &date))
            .with_context(|| format!("writing {}", path.display()))?;
    }
    Ok(())
}

fn commit_date(root: &Path, form: &str) -> Result<String> {
    let mut git = Command::new("git");
    git.arg("-C").arg(root).args(["log", "-1"]).arg(format!("--format={form}"));
    let output = git.output().context("running git, for the date of the last commit")?;
    if !output.status.success() {
        bail!(
            "git told no date of the last commit ({}): packages are built from a clone",
            output.status
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

fn changelog(package: &str, version: &str, date: &str) -> String {
    format!(
        "{package} ({version}) unstable; urgency=medium\n\n  \
         * Built from its sources; what changed is in their CHANGELOG.md.\n\n \
         -- Cluster Maintainers <maintainers@cluster.example.net>  {date}\n"
    )
}

/// Files of this package; the version and the architecture are part of their names.
fn found(folder: &Path, package: &str) -> Result<Vec<PathBuf>> {
    let entries = fs::read_dir(folder).with_context(|| format!("listing {}", folder.display()))?;
    let paths = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    let is_ours = |path: &PathBuf| {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        name.starts_with(&format!("{package}_")) && name.ends_with(".deb")
    };
    Ok(paths.into_iter().filter(is_ours).collect())
}

fn lint(debs: &[PathBuf]) -> Result<()> {
    let mut lintian = Command::new("lintian");
    lintian.args(["--fail-on", "error,warning", "--tag-display-limit", "0", "--info"]).args(debs);
    // It refuses to be root without being told that this is meant.
    cargo::run(lintian.arg("--allow-root"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_changelog_is_in_debians_form() {
        let text = changelog("clusterctl", "0.1.0-2", "Sun, 29 Nov 2026 22:00:00 +0000");
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], "clusterctl (0.1.0-2) unstable; urgency=medium");
        assert!(lines[2].starts_with("  * "), "{text}");
        assert!(
            lines[4].starts_with(" -- ")
                && lines[4].ends_with(">  Sun, 29 Nov 2026 22:00:00 +0000")
        );
    }
}
