//! Tests of unusual base images: an empty image with a static binary, and an old 32-bit distribution.

use crate::machine::{TestMachine, ensure_contains};

#[test]
fn static_binary_runs_from_scratch_image() {
    let machine = TestMachine::with_images("scratch", &["scratch"]);
    machine.create_service("alone", &["--publish", "80:80", "scratch:1"]);
    let check_page = || ensure_contains(&machine.curl(80, &[], "/")?, "from scratch");
    machine.wait_until("the service responds", check_page);
    machine.kill_task("alone");
    machine.wait_until("the service responds after kill -9", check_page);
}

/// The image has the 32-bit binaries of a distribution that is no longer maintained.
#[test]
#[cfg(target_arch = "x86_64")]
fn old_32_bit_distribution_runs() {
    let machine = TestMachine::with_images("old", &["old"]);
    machine.create_service("past", &["--publish", "80:8000", "old:2.7"]);
    machine.exercise_lifecycle("past", "KeyboardInterrupt", || {
        ensure_contains(&machine.curl(80, &[], "/")?, "from long ago")
    });
}
