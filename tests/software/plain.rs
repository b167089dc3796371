//! A program without a system, and a system from long ago.

use crate::machine::{Machine, has};

#[test]
fn a_static_program_from_scratch() {
    let machine = Machine::with("scratch", &["scratch"]);
    machine.create("alone", &["--publish", "80:80", "scratch:1"]);
    let page = || has(&machine.curl(80, &[], "/")?, "from scratch");
    machine.wait("it serves", page);
    machine.kill("alone");
    machine.wait("it serves after kill -9", page);
}

/// 32-bit programs of a distribution that is no longer cared for.
#[test]
#[cfg(target_arch = "x86_64")]
fn an_old_system_for_32_bits() {
    let machine = Machine::with("old", &["old"]);
    machine.create("past", &["--publish", "80:8000", "old:2.7"]);
    machine.operate("past", "KeyboardInterrupt", || {
        has(&machine.curl(80, &[], "/")?, "from long ago")
    });
}
