//! The base image of all machines: Debian 12, built with Debian's own tools.
//!
//! The image is built once and cached, and each machine's disk is a copy-on-write overlay of it. The kernel and initrd
//! are stored next to it, because QEMU boots them without a boot loader. The initrd contains only the drivers that
//! these machines need, because unpacking is slow under emulation.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use sha2::{Digest, Sha256};

use crate::error::{Result, VmLabError};
use crate::exec::run;
use crate::kernel::GuestKernel;
use crate::state::{create_dir, remove};

const SUITE: &str = "bookworm";
const MIRROR: &str = "http://deb.debian.org/debian";
const PACKAGES: &[&str] = &[
    // A minimal Debian server.
    "systemd-sysv",
    "apparmor",
    "dbus",
    "udev",
    "kmod",
    "procps",
    "iproute2",
    "nftables",
    "ca-certificates",
    "curl",
    "openssh-server",
    "initramfs-tools",
    "zstd",
    // Our packages recommend these.
    "btrfs-progs",
    "restic",
    "rsync",
    // Tests that run inside a machine use these.
    "busybox-static",
    "crun",
    "e2fsprogs",
    "iptables",
    "iputils-ping",
    "openssl",
    "runc",
    "runsc",
    "socat",
    "wireguard-tools",
];
const EARLY_HOOK: &str = include_str!("base_image/early.sh");
const LATE_HOOK: &str = include_str!("base_image/late.sh");
/// Size of the disk image. The file is sparse, so unused blocks take no space.
const DISK_BYTES: u64 = 6 << 30;

/// The paths of a base image's files.
#[derive(Clone, Debug)]
pub struct BaseImage {
    pub disk: PathBuf,
    pub kernel: PathBuf,
    pub initrd: PathBuf,
    /// The private SSH key for logging in to the machines. The public key is stored next to it.
    pub key: PathBuf,
    stamp: PathBuf,
    variant: GuestKernel,
}

impl BaseImage {
    /// Returns the image's paths in `dir`. The files do not have to exist yet.
    pub fn in_dir(dir: &Path, variant: GuestKernel) -> Self {
        let file = |extension: &str| dir.join(variant.name()).with_extension(extension);
        Self {
            disk: file("raw"),
            kernel: file("kernel"),
            initrd: file("initrd"),
            key: file("key"),
            stamp: file("stamp"),
            variant,
        }
    }

    /// Returns whether the image exists and was built from the current recipe.
    pub fn is_up_to_date(&self) -> bool {
        let files = [&self.disk, &self.kernel, &self.initrd, &self.key];
        files.iter().all(|file| file.is_file())
            && fs::read_to_string(&self.stamp).is_ok_and(|stamp| stamp == recipe_hash(self.variant))
    }

    /// Builds the image, which takes a minute or two and downloads from a Debian mirror.
    pub(crate) fn build(&self, mirror: Option<&str>) -> Result<()> {
        let work = self.disk.with_extension("partial");
        remove(&work)?;
        create_dir(&work)?;
        let built = self.build_in(&work, mirror);
        let removed = remove(&work);
        built.and(removed)
    }

    fn build_in(&self, work: &Path, mirror: Option<&str>) -> Result<()> {
        let root = work.join("root");
        for old in [&self.stamp, &self.key, &self.key.with_extension("key.pub")] {
            remove(old)?;
        }
        run(Command::new("ssh-keygen")
            .args(["-q", "-t", "ed25519", "-N", "", "-C", "vm-lab", "-f"])
            .arg(&self.key))?;
        let hook = |name: &str, text: &str| {
            let path = work.join(name);
            fs::write(&path, text).map_err(|source| VmLabError::file("writing", &path, source))?;
            Ok(format!(
                "sh {} \"$1\" {}",
                shell_quote(&path),
                shell_quote(&self.key.with_extension("key.pub"))
            ))
        };
        let mut command = Command::new("mmdebstrap");
        command
            .args(["--variant=minbase", "--mode=root", "--format=directory", "--quiet"])
            .arg(format!("--include={},{}", PACKAGES.join(","), self.variant.package()))
            .arg(format!("--essential-hook={}", hook("early.sh", EARLY_HOOK)?))
            .arg(format!("--customize-hook={}", hook("late.sh", LATE_HOOK)?));
        if self.variant == GuestKernel::Backports {
            let source = format!("deb {} {SUITE}-backports main", mirror.unwrap_or(MIRROR));
            let script = format!("echo '{source}' >\"$1/etc/apt/sources.list.d/backports.list\"");
            command.arg(format!("--setup-hook={}", hook("backports.sh", &script)?));
        }
        run(command.arg(SUITE).arg(&root).args(mirror))?;

        copy_by_prefix(&root.join("boot"), "vmlinuz-", &self.kernel)?;
        copy_by_prefix(&root.join("boot"), "initrd.img-", &self.initrd)?;
        let disk = work.join("disk");
        let file = fs::File::create(&disk)
            .map_err(|source| VmLabError::file("creating", &disk, source))?;
        file.set_len(DISK_BYTES).map_err(|source| VmLabError::file("sizing", &disk, source))?;
        run(Command::new("mke2fs")
            .args(["-q", "-t", "ext4", "-E", "lazy_itable_init=1,lazy_journal_init=1", "-d"])
            .arg(&root)
            .arg(&disk))?;
        fs::rename(&disk, &self.disk)
            .map_err(|source| VmLabError::file("moving the image to", &self.disk, source))?;
        fs::write(&self.stamp, recipe_hash(self.variant))
            .map_err(|source| VmLabError::file("writing", &self.stamp, source))
    }

    pub(crate) fn remove(&self) -> Result<()> {
        let public = self.key.with_extension("key.pub");
        for file in [&self.stamp, &self.disk, &self.kernel, &self.initrd, &self.key, &public] {
            remove(file)?;
        }
        Ok(())
    }
}

/// Returns a hash of the build inputs, which changes when the image must be rebuilt.
fn recipe_hash(kernel: GuestKernel) -> String {
    let mut hash = Sha256::new();
    for part in [
        SUITE,
        &PACKAGES.join(","),
        kernel.package(),
        EARLY_HOOK,
        LATE_HOOK,
        &DISK_BYTES.to_string(),
    ] {
        hash.update(part);
        hash.update([0]);
    }
    hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Copies the file whose name starts with `prefix`. Only one such file is expected.
fn copy_by_prefix(dir: &Path, prefix: &str, target: &Path) -> Result<()> {
    let entries = fs::read_dir(dir).map_err(|source| VmLabError::file("listing", dir, source))?;
    let mut found = entries.flatten().map(|entry| entry.path()).filter(|path| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with(prefix))
    });
    let path = found.next().ok_or_else(|| {
        VmLabError::file("finding the kernel in", dir, std::io::ErrorKind::NotFound.into())
    })?;
    fs::copy(&path, target).map_err(|source| VmLabError::file("copying", path, source)).map(drop)
}

/// Quotes a path for the shell that runs a hook.
fn shell_quote(path: &Path) -> String {
    format!("'{}'", path.to_string_lossy().replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_from_another_recipe_is_outdated() {
        let dir = tempfile::tempdir().unwrap();
        let image = BaseImage::in_dir(dir.path(), GuestKernel::Debian);
        for file in [&image.disk, &image.kernel, &image.initrd, &image.key] {
            fs::write(file, "").unwrap();
        }
        assert!(!image.is_up_to_date(), "no stamp");
        fs::write(&image.stamp, "another").unwrap();
        assert!(!image.is_up_to_date(), "another stamp");
        fs::write(&image.stamp, recipe_hash(GuestKernel::Backports)).unwrap();
        assert!(!image.is_up_to_date(), "another kernel");
        fs::write(&image.stamp, recipe_hash(GuestKernel::Debian)).unwrap();
        assert!(image.is_up_to_date());
        fs::remove_file(&image.initrd).unwrap();
        assert!(!image.is_up_to_date(), "a file is missing");
    }

    #[test]
    fn hook_paths_are_shell_quoted() {
        assert_eq!(shell_quote(Path::new("/a b/it's")), r"'/a b/it'\''s'");
    }

    #[test]
    fn kernel_is_found_by_prefix() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("vmlinuz-6.1.0"), "kernel").unwrap();
        let target = dir.path().join("out");
        copy_by_prefix(dir.path(), "vmlinuz-", &target).unwrap();
        assert_eq!(fs::read_to_string(&target).unwrap(), "kernel");
        assert!(copy_by_prefix(dir.path(), "initrd.img-", &target).is_err());
    }
}
