//! Runs the target that `CLUSTER_FUZZ_TARGET` names under libFuzzer, which owns the command line.

#![no_main]

use std::sync::LazyLock;

use cluster_fuzz::{Bounded, TARGETS, Target};

#[global_allocator]
static ALLOCATOR: Bounded = Bounded;

static TARGET: LazyLock<&Target> = LazyLock::new(|| {
    let name = std::env::var("CLUSTER_FUZZ_TARGET").unwrap_or_default();
    cluster_fuzz::find(&name).unwrap_or_else(|| {
        eprintln!("error: set CLUSTER_FUZZ_TARGET to one of these:");
        for Target { name, reads, .. } in TARGETS {
            eprintln!("  {name:14} {reads}");
        }
        std::process::exit(2)
    })
});

// Looked up before the first input, so that a wrong name does not count as a crash.
libfuzzer_sys::fuzz_target!(init: { LazyLock::force(&TARGET); }, |data: &[u8]| (TARGET.run)(data));
