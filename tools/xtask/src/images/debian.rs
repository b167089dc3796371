//! Bootstraps a minimal Debian system, and installs packages into it.
//!
//! The host's apt downloads the packages, with the host's proxies and keys. dpkg runs inside the image.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use tempfile::TempDir;

use super::recipe::DebianSystem;
use super::sandbox::run_quietly;

const MIRROR: &str = "http://deb.debian.org/debian";
/// Paths that dpkg does not install, as in Debian's slim images.
const DPKG_EXCLUDES: &str = "path-exclude=/usr/share/doc/*\npath-exclude=/usr/share/man/*\n\
    path-exclude=/usr/share/info/*\npath-exclude=/usr/share/locale/*\n\
    path-exclude=/usr/share/lintian/*\n";
const NO_SERVICES_POLICY: &str = "#!/bin/sh\nexit 101\n";

/// An apt instance for one suite and architecture.
pub struct AptInstance {
    dir: TempDir,
    suite: &'static str,
    architecture: &'static str,
    has_lists: bool,
}

impl AptInstance {
    /// Creates an instance that stores its package lists and downloads in `dir`.
    pub fn new(debian: &DebianSystem, dir: TempDir) -> Result<Self> {
        for name in ["lists/partial", "archives/partial", "log", "parts"] {
            fs::create_dir_all(dir.path().join(name)).context("creating apt's directories")?;
        }
        let architecture = match debian.architecture {
            "" if cfg!(target_arch = "aarch64") => "arm64",
            "" => "amd64",
            explicit => explicit,
        };
        let apt = Self { dir, suite: debian.suite, architecture, has_lists: false };
        fs::write(apt.sources_path(), format!("deb {MIRROR} {} main\n", apt.suite))
            .context("writing apt's sources")?;
        fs::write(apt.path("status"), "").context("writing apt's status")?;
        Ok(apt)
    }

    /// Creates the minimal system in `root`.
    pub fn bootstrap(&mut self, root: &Path) -> Result<()> {
        let mut command = Command::new("mmdebstrap");
        command.args(["--mode=root", "--variant=essential", "--format=directory"]);
        // A system that is created with a merged /usr does not need Perl for the conversion.
        command.arg("--hook-dir=/usr/share/mmdebstrap/hooks/maybe-merged-usr");
        // Other architectures of the same CPU family need no emulator.
        command.args(["--skip=check/qemu,cleanup/apt/lists", "--dpkgopt=force-unsafe-io"]);
        command.arg(format!("--architectures={}", self.architecture));
        run_quietly(command.arg(self.suite).arg(root).arg(self.sources_path()))?;
        self.reuse_lists(root)?;
        for name in ["doc", "man", "info", "locale", "lintian"] {
            remove_if_exists(&root.join("usr/share").join(name))?;
        }
        for name in ["dev", "var/lib/apt/lists", "var/cache/apt"] {
            remove_if_exists(&root.join(name))?;
            fs::create_dir_all(root.join(name)).with_context(|| format!("creating {name}"))?;
        }
        fs::create_dir_all(root.join("var/cache/apt/archives")).context("creating a directory")?;
        fs::write(root.join("etc/dpkg/dpkg.cfg.d/image"), DPKG_EXCLUDES)
            .context("setting dpkg up")?;
        let policy = root.join("usr/sbin/policy-rc.d");
        fs::write(&policy, NO_SERVICES_POLICY)
            .context("keeping packages from starting services")?;
        fs::set_permissions(&policy, std::os::unix::fs::PermissionsExt::from_mode(0o755))
            .context("keeping packages from starting services")
    }

    /// Copies the package lists that the bootstrap fetched, so that later installations can reuse them.
    fn reuse_lists(&mut self, root: &Path) -> Result<()> {
        let from = root.join("var/lib/apt/lists");
        for entry in fs::read_dir(&from).with_context(|| format!("listing {}", from.display()))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::copy(entry.path(), self.path("lists").join(entry.file_name()))
                    .context("copying apt's lists")?;
                self.has_lists = true;
            }
        }
        Ok(())
    }

    /// Installs packages into `root`.
    pub fn install(&mut self, root: &Path, packages: &[&str]) -> Result<()> {
        let mut args = vec!["install", "--yes"];
        args.extend(packages);
        // apt passes paths inside the chroot to dpkg, so the downloads must be mounted there.
        let archives = root.join("var/cache/apt/archives");
        let none = None::<&str>;
        mount(Some(&self.path("archives")), &archives, none, MsFlags::MS_BIND, none)
            .context("mounting the package cache")?;
        let result = self.run(Some(root), &args);
        umount2(&archives, MntFlags::MNT_DETACH).context("unmounting the package cache")?;
        result?;
        for name in ["var/lib/dpkg/status-old", "var/cache/ldconfig/aux-cache"] {
            remove_if_exists(&root.join(name))?;
        }
        Ok(())
    }

    /// Extracts the files of one package into `dir`, without its dependencies.
    pub fn extract(&mut self, package: &str, dir: &Path) -> Result<()> {
        self.run(None, &["install", "--yes", "--download-only", package])?;
        let archives = self.path("archives");
        let entries = fs::read_dir(&archives).context("listing downloaded packages")?;
        let prefix = format!("{package}_");
        let mut matches = entries.flatten().map(|entry| entry.path()).filter(|path| {
            path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(&prefix))
        });
        let path = matches.next().with_context(|| format!("apt downloaded no {package}"))?;
        run_quietly(Command::new("dpkg-deb").arg("--extract").arg(path).arg(dir))
    }

    fn run(&mut self, root: Option<&Path>, args: &[&str]) -> Result<()> {
        let config_path = self.path("apt.conf");
        fs::write(&config_path, self.apt_config(root)).context("writing apt's settings")?;
        let apt = || {
            let mut command = Command::new("apt-get");
            command.arg("--config-file").arg(&config_path);
            command
        };
        if !self.has_lists {
            run_quietly(apt().arg("update"))?;
            self.has_lists = true;
        }
        run_quietly(apt().args(args))
    }

    /// Returns the apt configuration. apt reads it after the host's configuration, whose hooks must be cleared because
    /// they are meant for the host.
    fn apt_config(&self, root: Option<&Path>) -> String {
        let dir = self.dir.path().display();
        let status = match root {
            Some(root) => root.join("var/lib/dpkg/status"),
            None => self.path("status"),
        };
        let archives = match root {
            Some(root) => root.join("var/cache/apt/archives"),
            None => self.path("archives"),
        };
        let chroot = root.unwrap_or(Path::new("/")).display();
        let architecture = self.architecture;
        format!(
            "#clear DPkg::Pre-Invoke;\n#clear DPkg::Post-Invoke;\n#clear DPkg::Pre-Install-Pkgs;\n\
             #clear APT::Update::Post-Invoke;\n#clear APT::Update::Post-Invoke-Success;\n\
             #clear APT::Architectures;\n\
             APT::Architecture \"{architecture}\";\nAPT::Architectures {{ \"{architecture}\"; }};\n\
             APT::Install-Recommends \"false\";\nAPT::Keep-Downloaded-Packages \"true\";\n\
             APT::Sandbox::User \"root\";\nAcquire::Languages \"none\";\nAcquire::Retries \"3\";\n\
             Dir::Etc::sourcelist \"{dir}/sources.list\";\nDir::Etc::sourceparts \"{dir}/parts\";\n\
             Dir::Etc::preferences \"{dir}/none\";\nDir::Etc::preferencesparts \"{dir}/parts\";\n\
             Dir::State::lists \"{dir}/lists\";\nDir::State::status \"{}\";\n\
             Dir::State::extended_states \"{dir}/extended_states\";\n\
             Dir::Cache::archives \"{}\";\nDir::Cache::pkgcache \"\";\nDir::Cache::srcpkgcache \"\";\n\
             Dir::Log \"{dir}/log\";\nDPkg::Chroot-Directory \"{chroot}\";\nDPkg::Use-Pty \"false\";\n\
             DPkg::Options {{ \"--force-unsafe-io\"; \"--force-confold\"; }};\n",
            status.display(),
            archives.display(),
        )
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn sources_path(&self) -> PathBuf {
        self.path("sources.list")
    }
}

/// Removes a file or directory if it exists.
fn remove_if_exists(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    let not_found = matches!(&removed, Err(error) if error.kind() == std::io::ErrorKind::NotFound);
    ensure!(not_found || removed.is_ok(), "cannot remove {}: {removed:?}", path.display());
    Ok(())
}
