//! Validation of CPU, memory and generic resources.

use std::collections::BTreeMap;

use super::{ValidationError, excerpt, invalid};
use crate::spec::{Resources, TaskSpec};

const MEMORY_MIN: u64 = 4 * 1024 * 1024;
const MEMORY_MAX: u64 = 1 << 50;
const CPU_NANOS_MIN: u64 = 1_000_000;
const CPU_NANOS_MAX: u64 = 100_000 * 1_000_000_000;
const GENERIC_KINDS_MAX: usize = 64;
const KIND_LENGTH_MAX: usize = 63;

pub(super) fn resources(spec: &TaskSpec) -> Result<(), ValidationError> {
    check_amounts("limits", spec.limits)?;
    check_amounts("reservations", spec.reservations)?;
    for (resource, limit, reserve) in [
        ("memory", spec.limits.memory_bytes, spec.reservations.memory_bytes),
        ("cpu", spec.limits.cpu_nanos, spec.reservations.cpu_nanos),
    ] {
        if limit != 0 && reserve > limit {
            return invalid(
                format!("reservations.{resource}"),
                format!("{reserve} is more than the limit of {limit}; reserve at most the limit"),
            );
        }
    }
    check_generic_resources(&spec.generic)
}

fn check_amounts(field: &str, requested: Resources) -> Result<(), ValidationError> {
    let Resources { cpu_nanos, memory_bytes } = requested;
    if memory_bytes != 0 && !(MEMORY_MIN..=MEMORY_MAX).contains(&memory_bytes) {
        let problem =
            format!("{memory_bytes} bytes is outside 4 MiB to 1 PiB; write for example 64M");
        return invalid(format!("{field}.memory"), problem);
    }
    if cpu_nanos != 0 && !(CPU_NANOS_MIN..=CPU_NANOS_MAX).contains(&cpu_nanos) {
        return invalid(
            format!("{field}.cpu"),
            "is outside 0.001 to 100000 cores; write for example 0.5",
        );
    }
    Ok(())
}

fn check_generic_resources(requested: &BTreeMap<String, u64>) -> Result<(), ValidationError> {
    if requested.len() > GENERIC_KINDS_MAX {
        return invalid(
            "generic",
            format!("{} kinds are more than {GENERIC_KINDS_MAX}", requested.len()),
        );
    }
    for (kind, count) in requested {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
        if kind.is_empty() || kind.len() > KIND_LENGTH_MAX || !kind.chars().all(is_allowed) {
            let problem = format!(
                "`{}` is not a kind; use 1-{KIND_LENGTH_MAX} letters, digits, `-` and `_`, such \
                 as gpu=1",
                excerpt(kind)
            );
            return invalid("generic", problem);
        }
        if *count == 0 {
            return invalid(format!("generic.{kind}"), "is 0; ask for at least 1, or for none");
        }
    }
    Ok(())
}
