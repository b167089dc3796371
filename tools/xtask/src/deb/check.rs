//! Installs, upgrades, removes and purges the packages in a fresh Debian 12 chroot. systemd does not run there, so this
//! checks only files, modes, users and settings. `trial` starts the units.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};

use crate::cargo;
use crate::setup::{self, RequiredTool};

const TOOLS: &[RequiredTool] = &[RequiredTool {
    program: "mmdebstrap",
    package: "mmdebstrap",
    purpose: "a fresh Debian chroot",
}];
/// The dependencies of our packages, and the tools that inspect them.
const BASE_PACKAGES: &str = "systemd,nftables,ca-certificates,iproute2,man-db,bash-completion";
/// The directory in the chroot that receives the `.deb` files. Its contents survive a boot.
const DEB_DIR: &str = "/var/tmp";
const CUSTOM_SETTINGS: &str = "CLUSTER_WORKER_LABEL=room=one\n";

/// A Debian root file system in a directory.
pub struct DebianChroot(PathBuf);

impl DebianChroot {
    /// Bootstraps this mmdebstrap variant, with these additional packages.
    pub fn bootstrap(dir: &Path, variant: &str, packages: &str) -> Result<Self> {
        setup::ensure_tools(&[TOOLS])?;
        let root = dir.join("root");
        let mut command = Command::new("mmdebstrap");
        command.args(["--quiet", "--mode=root", "--variant", variant, "--include", packages]);
        // The chroot is temporary, so its writes need not be durable.
        command.arg("--dpkgopt=force-unsafe-io");
        // The checks read the manual pages, which a minimal Debian excludes.
        command.args(["--dpkgopt=path-include=/usr/share/man/*", "bookworm"]).arg(&root);
        cargo::run(&mut command)?;
        Ok(Self(root))
    }

    /// Runs a shell script in the chroot, without network access, and returns its output.
    fn run(&self, script: &str) -> Result<String> {
        let mut command = Command::new("unshare");
        let mut proc = OsString::from("--mount-proc=");
        proc.push(self.0.join("proc"));
        command.args(["--net", "--mount", "--pid", "--fork"]).arg(proc).arg("chroot").arg(&self.0);
        command.args(["sh", "-ec", script]).env_clear().env("LANG", "C.UTF-8");
        command
            .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
            .env("DEBIAN_FRONTEND", "noninteractive");
        let output = command.output().with_context(|| format!("running `{script}`"))?;
        let text = [output.stdout, output.stderr].concat();
        let text = String::from_utf8_lossy(&text).into_owned();
        ensure!(output.status.success(), "`{script}` failed ({}):\n{text}", output.status);
        Ok(text)
    }

    pub fn dpkg(&self, action: &str, debs: &[PathBuf]) -> Result<()> {
        let mut script = format!("dpkg {action}");
        for deb in debs {
            let name = deb.file_name().context("the package path has no file name")?;
            fs::copy(deb, self.path(DEB_DIR).join(name))
                .with_context(|| format!("copying {}", deb.display()))?;
            script.push_str(&format!(" {DEB_DIR}/{}", name.to_string_lossy()));
        }
        self.run(&script).map(drop)
    }

    pub fn path(&self, path: &str) -> PathBuf {
        self.0.join(path.trim_start_matches('/'))
    }

    fn write(&self, path: &str, text: &str) -> Result<()> {
        let path = self.path(path);
        fs::write(&path, text).with_context(|| format!("writing {}", path.display()))
    }

    /// Returns the mode and owner of a path, as in `0755 root`.
    fn mode_and_owner(&self, path: &str) -> Result<String> {
        let metadata =
            fs::metadata(self.path(path)).with_context(|| format!("{path} is missing"))?;
        let owner = self.run(&format!("stat -c %U {path}"))?;
        let owner = match metadata.uid() {
            0 => "root",
            _ => owner.trim(),
        };
        Ok(format!("{:04o} {owner}", metadata.permissions().mode() & 0o7777))
    }

    fn ensure_absent(&self, path: &str) -> Result<()> {
        ensure!(fs::symlink_metadata(self.path(path)).is_err(), "{path} still exists");
        Ok(())
    }
}

/// Runs all checks with the packages `debs`. The packages `upgrade` have the version `next_version`.
pub fn run(debs: &[PathBuf], upgrade: &[PathBuf], next_version: &str) -> Result<()> {
    setup::ensure_root_and_tools(&[TOOLS])?;
    let dir = tempfile::tempdir().context("creating a directory")?;
    let chroot = DebianChroot::bootstrap(dir.path(), "apt", BASE_PACKAGES)?;
    let before = chroot.run("find /etc /usr /var/lib -not -path '/var/lib/dpkg/*' | sort")?;
    check_install(&chroot, debs)?;
    check_upgrade(&chroot, upgrade, next_version)?;
    check_remove(&chroot)?;
    check_purge(&chroot, &before)?;
    println!("    installed, upgraded, removed and purged on a fresh Debian 12");
    Ok(())
}

fn check_install(chroot: &DebianChroot, debs: &[PathBuf]) -> Result<()> {
    chroot.dpkg("--install", debs)?;
    for (path, expected) in [
        ("/usr/bin/cluster-manager", "0755 root"),
        ("/usr/bin/cluster-worker", "0755 root"),
        ("/usr/bin/cluster-shim", "0755 root"),
        ("/usr/bin/clusterctl", "0755 root"),
        ("/etc/default/cluster-manager", "0640 root"),
        ("/etc/default/cluster-worker", "0640 root"),
        ("/etc/cluster", "0755 root"),
        ("/var/lib/cluster-manager", "0700 cluster-manager"),
        ("/var/lib/cluster-worker", "0700 root"),
        ("/usr/share/man/man8/cluster-manager-recover.8.gz", "0644 root"),
        ("/usr/share/bash-completion/completions/clusterctl", "0644 root"),
    ] {
        let actual = chroot.mode_and_owner(path)?;
        ensure!(actual == expected, "{path} is {actual}, not {expected}");
    }
    for program in ["cluster-manager", "cluster-worker", "clusterctl"] {
        let output = chroot.run(&format!("{program} --version"))?;
        ensure!(output.starts_with(program), "{program} --version prints {output}");
        chroot
            .run(&format!("man --warnings=w -l /usr/share/man/man?/{program}.?.gz > /dev/null"))?;
    }
    // The completion script must work with the installed binary.
    let completions = chroot.run(
        "bash -c '. /usr/share/bash-completion/completions/clusterctl; \
         COMP_WORDS=(clusterctl ser); COMP_CWORD=1; \
         _clap_complete_clusterctl clusterctl ser clusterctl; \
         echo \"${COMPREPLY[*]}\"'",
    )?;
    ensure!(completions.trim() == "service", "bash completes `ser` to {completions:?}");
    let enabled = chroot.run("systemctl is-enabled cluster-manager cluster-worker || true")?;
    ensure!(enabled.lines().all(|line| line == "disabled"), "installing enabled a unit: {enabled}");
    Ok(())
}

fn check_upgrade(chroot: &DebianChroot, upgrade: &[PathBuf], next_version: &str) -> Result<()> {
    chroot.write("/etc/default/cluster-worker", CUSTOM_SETTINGS)?;
    chroot.write("/etc/cluster/manager.env", "CLUSTER_MANAGER_BOOTSTRAP=true\n")?;
    chroot.write("/etc/cluster/worker.env", "CLUSTER_WORKER_JOIN=10.0.0.1:7100\n")?;
    chroot.write("/var/lib/cluster-manager/log", "kept")?;
    chroot.write("/var/lib/cluster-worker/image", "kept")?;
    chroot.run("systemctl enable cluster-manager cluster-worker")?;
    chroot.dpkg("--install", upgrade)?;
    let version = chroot.run("dpkg-query -W -f '${Version}' cluster-worker")?;
    ensure!(version == next_version, "the upgrade left version {version}, not {next_version}");
    ensure_data_preserved(chroot, "an upgrade")?;
    ensure!(chroot.mode_and_owner("/var/lib/cluster-manager")? == "0700 cluster-manager");
    Ok(())
}

fn ensure_data_preserved(chroot: &DebianChroot, step: &str) -> Result<()> {
    let settings = fs::read_to_string(chroot.path("/etc/default/cluster-worker"))?;
    ensure!(settings == CUSTOM_SETTINGS, "{step} changed the settings: {settings}");
    for path in [
        "/etc/cluster/manager.env",
        "/etc/cluster/worker.env",
        "/var/lib/cluster-manager/log",
        "/var/lib/cluster-worker/image",
    ] {
        ensure!(chroot.path(path).exists(), "{step} removed {path}");
    }
    Ok(())
}

fn check_remove(chroot: &DebianChroot) -> Result<()> {
    chroot.dpkg("--remove cluster-manager cluster-worker clusterctl", &[])?;
    ensure_data_preserved(chroot, "removing")?;
    chroot.ensure_absent("/usr/bin/cluster-shim")?;
    chroot.ensure_absent("/usr/lib/systemd/system/cluster-worker.service")?;
    chroot.run("getent passwd cluster-manager").context("removal deleted the user")?;
    Ok(())
}

fn check_purge(chroot: &DebianChroot, before: &str) -> Result<()> {
    // Purge the packages separately: purging the manager must keep the worker's settings.
    chroot.dpkg("--purge cluster-manager", &[])?;
    ensure!(
        chroot.path("/etc/cluster/worker.env").exists(),
        "purging the manager deleted the worker's settings"
    );
    chroot.ensure_absent("/etc/cluster/manager.env")?;
    chroot.dpkg("--purge cluster-worker clusterctl", &[])?;
    for path in ["/etc/cluster", "/var/lib/cluster-manager", "/var/lib/cluster-worker"] {
        chroot.ensure_absent(path)?;
    }
    ensure!(chroot.run("getent passwd cluster-manager").is_err(), "the user still exists");
    ensure!(chroot.run("getent group cluster-manager").is_err(), "the group still exists");
    let after = chroot.run("find /etc /usr /var/lib -not -path '/var/lib/dpkg/*' | sort")?;
    let leftovers: Vec<&str> =
        after.lines().filter(|line| !is_expected_path(line, before)).collect();
    if !leftovers.is_empty() {
        bail!("a purge leaves\n  {}", leftovers.join("\n  "));
    }
    Ok(())
}

/// Returns whether the path existed before the installation, or is one of the system's own bookkeeping files.
fn is_expected_path(path: &str, before: &str) -> bool {
    const SYSTEM_FILES: [&str; 6] = [
        "/etc/passwd-",
        "/etc/group-",
        "/etc/shadow-",
        "/etc/gshadow-",
        "/etc/.pwd.lock",
        "/etc/systemd/system/multi-user.target.wants",
    ];
    SYSTEM_FILES.contains(&path) || before.lines().any(|line| line == path)
}
