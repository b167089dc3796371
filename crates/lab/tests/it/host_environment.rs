//! Checks that a lab works wherever its programs are, and whichever settings the user's shell has.

use std::path::Path;

use nix::sched::{CloneFlags, unshare};
use nix::sys::stat::{Mode, umask};

use crate::LabFixture;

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
