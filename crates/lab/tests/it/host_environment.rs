//! Checks that a lab works wherever its programs are, and whichever settings the user's shell has.

use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};

use crate::{BIN_DIR, LabFixture, set_mode};

#[test]
fn manager_starts_from_hidden_and_private_directories() {
    // The sandbox always hides the first three. Below the last one, it hides only the private directory.
    for parent in ["/root", "/tmp", "/var/tmp", "/var/lib"] {
        let (options, dir) = LabFixture::options_in("lt-place", Path::new(parent));
        LabFixture::up_with(&options, dir).assert_manager_is_confined();
    }
}

#[test]
fn nodes_do_not_inherit_the_umask() {
    // This gives the thread its own umask, so other tests are not affected.
    unshare(CloneFlags::CLONE_FS).unwrap();
    umask(Mode::from_bits_truncate(0o077));
    let fixture = LabFixture::up("lt-umask");
    fixture.assert_manager_is_confined();
    let init_status = fixture.lab().exec_output("worker-1", &["cat", "/proc/1/status"]).unwrap();
    assert!(
        String::from_utf8_lossy(&init_status.stdout).contains("Umask:\t0022"),
        "{init_status:?}"
    );
}

#[test]
fn manager_starts_if_only_the_owner_may_run_its_program() {
    let (options, dir) = LabFixture::options("lt-mode");
    set_mode(&options.bin_dir.join("cluster-manager"), 0o700);
    let fixture = LabFixture::up_with(&options, dir);
    fixture.assert_manager_is_confined();
    fixture.lab().kill_agent("manager-1").unwrap();
    fixture.lab().start_agent("manager-1").unwrap();
    fixture.assert_manager_is_confined();
}

#[test]
fn manager_starts_through_a_link_into_a_hidden_directory() {
    let (mut options, dir) = LabFixture::options("lt-link");
    let public_dir = tempfile::tempdir_in("/var/lib").unwrap();
    set_mode(public_dir.path(), 0o755);
    let link = public_dir.path().join("bin");
    symlink(&options.bin_dir, &link).unwrap();
    options.bin_dir = link;
    LabFixture::up_with(&options, dir).assert_manager_is_confined();
}

#[test]
fn labs_directory_may_be_reached_through_a_link() {
    let (mut options, dir) = LabFixture::options("lt-labs-link");
    symlink(".", dir.path().join("link")).unwrap();
    options.labs_dir = dir.path().join("link/labs");
    // The disks are mounts, which the lab must find again to remove them.
    options.disk_bytes = Some(64 << 20);
    let fixture = LabFixture::up_with(&options, dir);
    fixture.assert_manager_is_confined();
    // The stored command lines of existing labs have the path with the link, so the sandbox must provide that one.
    assert!(fixture.lab().dir().starts_with(&options.labs_dir));
    let file = fixture.lab().data_path("worker-1").join("kept");
    std::fs::write(&file, "").unwrap();
    fixture.lab().kill("worker-1").unwrap();
    fixture.lab().start("worker-1").unwrap();
    assert!(file.exists(), "the disk was covered with an empty one");
}

#[test]
fn tools_are_found_without_sbin_in_the_search_path() {
    const USER_PATH: &str = "/usr/bin:/bin";
    if std::env::var("PATH").as_deref() != Ok(USER_PATH) {
        // The variable belongs to the whole process, so this test runs again in its own.
        let mut test = Command::new(std::env::current_exe().unwrap());
        let output = test.arg("without_sbin").env("PATH", USER_PATH).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
        return;
    }
    let fixture = LabFixture::up("lt-sbin");
    fixture.lab().partition("worker-1").unwrap();
    let output = fixture.lab().exec_output("worker-1", &["nft", "--version"]).unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn moved_programs_are_reported_until_they_are_back() {
    let fixture = LabFixture::up("lt-moved");
    let [bin_dir, moved] = [BIN_DIR, "moved"].map(|name| fixture.dir.path().join(name));
    fixture.lab().kill("manager-1").unwrap();
    std::fs::rename(&bin_dir, &moved).unwrap();
    let error = fixture.lab().start("manager-1").unwrap_err().to_string();
    assert!(error.contains(BIN_DIR) && error.contains("put it back"), "{error}");
    std::fs::rename(&moved, &bin_dir).unwrap();
    fixture.lab().start("manager-1").unwrap();
    fixture.assert_manager_is_confined();
}
