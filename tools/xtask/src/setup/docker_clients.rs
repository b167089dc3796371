//! docker-py with its integration tests, and Ansible with its modules for Docker, in one environment.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::python;
use crate::cargo;

const PACKAGES: &str = include_str!("python/docker-clients.txt");

/// The tests are selected by class, after reading them, so the file must stay the same.
const TESTS: &str =
    "docker==6.1.3 --hash=sha256:aa6d17830045ba5ef0168d5eaa34d37beeb113948c413affe1d5991fc11f9a20";

/// Of its many collections one is needed. Debian's package compiles all, which takes a minute.
const COLLECTIONS: &str = "ansible==12.3.0 --hash=sha256:cd156f82fa87f7a899212b0efa9f7ca3a24d609212de9f78428a572eb01e5414";

/// The client of the source package stays in the archive, or it would hide the newer one.
const UNPACK: &str = "
import glob, tarfile, zipfile
with tarfile.open(*glob.glob('docker-*.tar.gz')) as source:
    for member in source:
        member.name = member.name.partition('/')[2]
        if member.isfile() and member.name.startswith('tests/'):
            source.extract(member, '../docker')
with zipfile.ZipFile(*glob.glob('ansible-*.whl')) as wheel:
    wanted = 'ansible_collections/community/docker/'
    wheel.extractall('../ansible', [name for name in wheel.namelist() if name.startswith(wanted)])
";

pub fn ensure() -> Result<()> {
    let python = python::ensure("docker-clients", PACKAGES)?;
    let folder = python.ancestors().nth(2).context("the folder of the environment")?;
    let (wanted, note) = (format!("{TESTS}\n{COLLECTIONS}\n"), folder.join("unpacked"));
    if fs::read_to_string(&note).is_ok_and(|had| had == wanted) {
        return Ok(());
    }
    let downloads = folder.join("downloads");
    for old in [&downloads, &folder.join("docker"), &folder.join("ansible")] {
        remove(old)?;
    }
    fs::create_dir(&downloads)
        .and_then(|()| fs::write(downloads.join("wanted"), &wanted))
        .with_context(|| format!("writing into {}", downloads.display()))?;
    let download = "-m pip download --quiet --disable-pip-version-check --no-deps --no-binary docker -r wanted";
    cargo::run(Command::new(&python).args(download.split(' ')).current_dir(&downloads))?;
    cargo::run(Command::new(&python).args(["-c", UNPACK]).current_dir(&downloads))?;
    remove(&downloads)?;
    fs::write(&note, wanted).with_context(|| format!("writing {}", note.display()))
}

fn remove(folder: &Path) -> Result<()> {
    if !folder.exists() {
        return Ok(());
    }
    fs::remove_dir_all(folder).with_context(|| format!("removing {}", folder.display()))
}
