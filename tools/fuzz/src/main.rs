//! Runs the target named by `CLUSTER_FUZZ_TARGET` under libFuzzer, which parses the command line.

#![no_main]

use std::sync::LazyLock;

use cluster_fuzz::{BoundedAllocator, FuzzTarget, TARGETS};

#[global_allocator]
static ALLOCATOR: BoundedAllocator = BoundedAllocator;

static TARGET: LazyLock<&FuzzTarget> = LazyLock::new(|| {
    let name = std::env::var("CLUSTER_FUZZ_TARGET").unwrap_or_default();
    cluster_fuzz::find(&name).unwrap_or_else(|| {
        eprintln!("error: set CLUSTER_FUZZ_TARGET to one of these:");
        for FuzzTarget { name, description: reads, .. } in TARGETS {
            eprintln!("  {name:14} {reads}");
        }
        std::process::exit(2)
    })
});

// Resolve the target before the first input, so that an unknown name does not count as a crash.
libfuzzer_sys::fuzz_target!(init: { LazyLock::force(&TARGET); }, |data: &[u8]| (TARGET.run)(data));
