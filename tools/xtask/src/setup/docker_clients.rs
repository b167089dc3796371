//! Installs docker-py with its integration tests, and Ansible with its Docker modules, into one virtual environment.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use super::python;
use crate::cargo;

const PACKAGES: &str = include_str!("python/docker-clients.txt");

/// The source package with docker-py's tests. It is pinned by hash, because the test classes that we run were selected
/// by reading this exact version.
const DOCKER_PY_SOURCE: &str =
    "docker==6.1.3 --hash=sha256:aa6d17830045ba5ef0168d5eaa34d37beeb113948c413affe1d5991fc11f9a20";

/// The Ansible wheel, of which only one collection is needed. Debian's package compiles all collections, which takes a
/// minute.
const ANSIBLE_WHEEL: &str = "ansible==12.3.0 --hash=sha256:cd156f82fa87f7a899212b0efa9f7ca3a24d609212de9f78428a572eb01e5414";

/// Extracts the tests and the collection. The client library in the source package is not extracted, because it would
/// shadow the newer installed version.
const UNPACK_SCRIPT: &str = "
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
    let dir = python.ancestors().nth(2).context("finding the virtual environment")?;
    let (requirements, marker) =
        (format!("{DOCKER_PY_SOURCE}\n{ANSIBLE_WHEEL}\n"), dir.join("unpacked"));
    if fs::read_to_string(&marker).is_ok_and(|content| content == requirements) {
        return Ok(());
    }
    let downloads = dir.join("downloads");
    for old in [&downloads, &dir.join("docker"), &dir.join("ansible")] {
        remove_dir_if_exists(old)?;
    }
    fs::create_dir(&downloads)
        .and_then(|()| fs::write(downloads.join("wanted"), &requirements))
        .with_context(|| format!("writing into {}", downloads.display()))?;
    let download = "-m pip download --quiet --disable-pip-version-check --no-deps --no-binary docker -r wanted";
    cargo::run(Command::new(&python).args(download.split(' ')).current_dir(&downloads))?;
    cargo::run(Command::new(&python).args(["-c", UNPACK_SCRIPT]).current_dir(&downloads))?;
    remove_dir_if_exists(&downloads)?;
    fs::write(&marker, requirements).with_context(|| format!("writing {}", marker.display()))
}

fn remove_dir_if_exists(dir: &Path) -> Result<()> {
    if !dir.exists() {
        return Ok(());
    }
    fs::remove_dir_all(dir).with_context(|| format!("removing {}", dir.display()))
}
