//! Counts the instructions of a manager's lists, writes and loops. The cases are in `tools/bench/growth/src/manager.rs`.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::{InstructionCounts, cachegrind, parse_totals};

pub fn count(bin_dir: &Path, services: u64) -> Result<InstructionCounts> {
    eprintln!("counting a manager with {services} services");
    let output = cachegrind(&bin_dir.join("cluster-manager-counts"))
        .arg(services.to_string())
        .output()
        .context("running valgrind")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    // A loop that panics is restarted, and only stderr shows that.
    ensure!(
        output.status.success() && !stderr.contains("panicked"),
        "the manager failed: {stderr}"
    );
    let mut counts = InstructionCounts::new();
    let (mut totals, mut previous_total) = (parse_totals(&stderr), 0);
    for case in String::from_utf8_lossy(&output.stdout).lines() {
        let total =
            totals.next().with_context(|| format!("valgrind printed no count for {case}"))?;
        counts.insert(case.to_owned(), total - previous_total);
        previous_total = total;
    }
    counts.remove("setup");
    // The fixed cost of timers would hide the growth of the loops.
    let fixed_cost = counts.remove("empty-leader").context("no count for the empty leader")?;
    for (_, count) in counts.iter_mut().filter(|(case, _)| case.ends_with("-loops")) {
        *count = count.saturating_sub(fixed_cost);
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn every_list_rpc_has_a_count() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..");
        let cases = fs::read_to_string(root.join("tools/bench/growth/src/manager.rs")).unwrap();
        let proto = fs::read_to_string(root.join("proto/control/v1/control.proto")).unwrap();
        let rpcs =
            proto.lines().filter_map(|line| line.trim().strip_prefix("rpc ")?.split('(').next());
        let uncounted: Vec<_> = rpcs
            .filter(|rpc| rpc.starts_with("List") && !cases.contains(&format!("{rpc:?}")))
            .collect();
        assert!(
            uncounted.is_empty(),
            "add {uncounted:?} to tools/bench/growth/src/manager.rs, and run `cargo xtask bench check --update`"
        );
    }
}
