//! Parses `--generic-resource`, `--system-reserve` and `--memory-headroom`, which determine the resources that this node offers to tasks.

use std::collections::BTreeMap;
use std::path::Path;

use cluster_model::node::GenericCapacity;
use cluster_model::spec::Resources;
use cluster_runtime::ParentCgroup;

use crate::node::description;

const MAX_NAME_LEN: usize = 63;
const MAX_NAMES_PER_KIND: usize = 1024;
/// Maximum number of resource kinds. It is bounded because a node's description is replicated.
const MAX_KINDS: usize = 64;
/// Memory for the kernel, systemd, a manager and a worker, including the pages of their programs.
const DEFAULT_HEADROOM_BYTES: u64 = 200 << 20;

/// Parses one `--generic-resource` value.
pub(crate) fn parse_generic(text: &str) -> Result<(String, GenericCapacity), String> {
    const USAGE: &str = "use KIND=COUNT as in gpu=2, or KIND=NAME[,NAME…] as in gpu=uuid-1,uuid-2";
    let (kind, value) =
        text.split_once('=').ok_or_else(|| format!("`{text}` has no `=`; {USAGE}"))?;
    if !is_valid_kind(kind) {
        return Err(format!(
            "kind `{kind}` is not 1-{MAX_NAME_LEN} letters, digits, `-`, `_`; {USAGE}"
        ));
    }
    if value.bytes().all(|byte| byte.is_ascii_digit()) && !value.is_empty() {
        return match value.parse::<u64>() {
            Ok(count @ 1..) => Ok((kind.to_owned(), GenericCapacity::Count(count))),
            Ok(0) => Err(format!("a count of 0 of `{kind}` is nothing; leave the flag out")),
            Err(_) => Err(format!("count `{value}` is too large; {USAGE}")),
        };
    }
    let names: Vec<String> = value.split(',').map(str::to_owned).collect();
    if let Some(invalid) = names.iter().find(|name| !is_valid_name(name)) {
        return Err(format!(
            "`{invalid}` is no name of a `{kind}`: 1-{MAX_NAME_LEN} letters, digits, `-`, `_`, `.`, `:`, \
             `/`; {USAGE}"
        ));
    }
    if names.len() > MAX_NAMES_PER_KIND {
        return Err(format!(
            "more than {MAX_NAMES_PER_KIND} names of `{kind}`; use a count, as in {kind}=2000"
        ));
    }
    let mut sorted = names.clone();
    sorted.sort();
    if let Some(pair) = sorted.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(format!("`{}` of `{kind}` is named twice", pair[0]));
    }
    Ok((kind.to_owned(), GenericCapacity::Named(names)))
}

fn is_valid_kind(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_');
    !text.is_empty() && text.len() <= MAX_NAME_LEN && text.chars().all(is_allowed)
}

fn is_valid_name(text: &str) -> bool {
    let is_allowed =
        |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.' | ':' | '/');
    !text.is_empty() && text.len() <= MAX_NAME_LEN && text.chars().all(is_allowed)
}

/// Collects all `--generic-resource` values into a map, and rejects duplicate kinds.
pub(crate) fn collect_generic_resources(
    values: &[(String, GenericCapacity)],
) -> Result<BTreeMap<String, GenericCapacity>, String> {
    let mut all = BTreeMap::new();
    for (kind, generic) in values {
        if all.insert(kind.clone(), generic.clone()).is_some() {
            return Err(format!(
                "field `--generic-resource`: kind `{kind}` is given twice; name all of a kind in one \
                 flag, as in {kind}=a,b"
            ));
        }
    }
    // Each kind becomes an environment variable in tasks, so two kinds must not map to the same variable name.
    let env_var_name = |kind: &String| kind.to_ascii_uppercase().replace('-', "_");
    let kinds: Vec<&String> = all.keys().collect();
    for (index, kind) in kinds.iter().enumerate() {
        if let Some(other) =
            kinds[..index].iter().find(|other| env_var_name(other) == env_var_name(kind))
        {
            return Err(format!(
                "field `--generic-resource`: `{other}` and `{kind}` would be the same environment \
                 variable in tasks; rename one"
            ));
        }
    }
    if all.len() > MAX_KINDS {
        return Err(format!("field `--generic-resource`: more than {MAX_KINDS} kinds"));
    }
    Ok(all)
}

/// Parses the value of `--system-reserve`.
pub(crate) fn parse_reserve(text: &str) -> Result<Resources, String> {
    const USAGE: &str = "use cpu=CORES,memory=BYTES, as in cpu=0.5,memory=256M";
    let (mut cpu, mut memory) = (None, None);
    for part in text.split(',') {
        let (key, value) =
            part.split_once('=').ok_or_else(|| format!("`{part}` has no `=`; {USAGE}"))?;
        let invalid = || format!("{key} `{value}` is not an amount; {USAGE}");
        let (target, amount) = match key {
            "cpu" => (&mut cpu, parse_scaled(value, 1_000_000_000)),
            "memory" => (&mut memory, parse_bytes(value)),
            _ => return Err(format!("`{key}` is unknown; {USAGE}")),
        };
        if target.replace(amount.ok_or_else(invalid)?).is_some() {
            return Err(format!("{key} is given twice; {USAGE}"));
        }
    }
    Ok(Resources { cpu_nanos: cpu.unwrap_or_default(), memory_bytes: memory.unwrap_or_default() })
}

/// Parses the value of `--memory-headroom`.
pub(crate) fn parse_headroom(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text)
        .ok_or_else(|| format!("`{text}` is not an amount; write for example 300M"))?;
    if bytes > description::capacity().memory_bytes / 10 * 9 {
        return Err(format!(
            "`{text}` leaves containers almost nothing of this machine's memory; give less"
        ));
    }
    Ok(bytes)
}

/// Limits all containers together, so that a task without a limit runs out of memory before the host does. Blocking.
pub(crate) fn limit_container_memory(cgroup_parent: &Path, headroom: Option<u64>) {
    let total = description::capacity().memory_bytes;
    let result = ParentCgroup::new(cgroup_parent).and_then(|cgroup| match headroom {
        None => cgroup.lower_memory_limit(total - DEFAULT_HEADROOM_BYTES.min(total / 5)),
        Some(0) => cgroup.set_memory_limit(None),
        Some(headroom) => cgroup.set_memory_limit(Some(total.saturating_sub(headroom))),
    });
    if let Err(error) = result {
        let error = &error as &dyn std::error::Error;
        tracing::warn!(error, "failed to limit the memory of all containers together");
    }
}

fn parse_bytes(text: &str) -> Option<u64> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = match text[digits.len()..].to_ascii_lowercase().as_str() {
        "" | "b" => 1,
        "k" | "kb" | "kib" => 1 << 10,
        "m" | "mb" | "mib" => 1 << 20,
        "g" | "gb" | "gib" => 1 << 30,
        "t" | "tb" | "tib" => 1 << 40,
        _ => return None,
    };
    parse_scaled(digits, unit)
}

/// Parses a decimal number with at most nine decimal places, and multiplies it by `unit`.
fn parse_scaled(text: &str, unit: u64) -> Option<u64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    if !is_digits(whole) || !is_digits(fraction) || fraction.len() > 9 {
        return None;
    }
    let divisor = 10u128.pow(u32::try_from(fraction.len()).ok()?);
    let number =
        whole.parse::<u128>().ok()?.checked_mul(divisor)? + fraction.parse::<u128>().ok()?;
    u64::try_from(number.checked_mul(unit.into())? / divisor).ok()
}

/// Returns the resources that are available to tasks: the host's capacity minus the reserve.
pub(crate) fn allocatable(capacity: Resources, reserve: Resources) -> Result<Resources, String> {
    let subtract = |resource: &str, total: u64, reserved: u64, display: fn(u64) -> String| {
        total.checked_sub(reserved).filter(|left| *left > 0 || reserved == 0).ok_or_else(|| {
            format!(
                "field `--system-reserve`: {resource}={} leaves nothing of this machine's {}; reserve \
                 less, as in cpu=0.5,memory=256M",
                display(reserved),
                display(total)
            )
        })
    };
    let cores = |nanos: u64| format!("{}.{:03}", nanos / 1_000_000_000, nanos / 1_000_000 % 1000);
    let mib = |bytes: u64| format!("{}M", bytes >> 20);
    Ok(Resources {
        cpu_nanos: subtract("cpu", capacity.cpu_nanos, reserve.cpu_nanos, cores)?,
        memory_bytes: subtract("memory", capacity.memory_bytes, reserve.memory_bytes, mib)?,
    })
}

/// Parses `FIRST:COUNT`, the host's IDs for user namespaces.
pub fn parse_id_range(text: &str) -> Result<std::ops::Range<u32>, String> {
    let (first, count) = text
        .split_once(':')
        .and_then(|(first, count)| Some((first.parse::<u32>().ok()?, count.parse::<u32>().ok()?)))
        .ok_or("write FIRST:COUNT, for example 1879048192:134217728")?;
    let block = cluster_runtime::IDS_PER_CONTAINER;
    // Lower IDs belong to the host's own users, and many programs treat higher ones as negative.
    let end = first.checked_add(count).filter(|end| first >= block && *end <= 1 << 31);
    let end = end.ok_or_else(|| format!("the IDs must be from {block} to {}", i32::MAX))?;
    if first.div_ceil(block) >= end / block {
        return Err(format!(
            "the range must contain {block} IDs that begin at a multiple of {block}"
        ));
    }
    Ok(first..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_range_excludes_the_hosts_users_and_fits_one_task() {
        assert_eq!(
            parse_id_range("1879048192:134217728"),
            Ok(cluster_runtime::embedded::DEFAULT_USERNS_RANGE)
        );
        for (text, words) in [
            ("5", "FIRST:COUNT"),
            ("0:200000", "from 65536"),
            ("2147483647:9", "from 65536"),
            ("100000:65536", "multiple"),
        ] {
            assert!(parse_id_range(text).unwrap_err().contains(words), "{text}");
        }
    }

    #[test]
    fn generic_resource_parses_as_count_or_names() {
        assert_eq!(parse_generic("gpu=2"), Ok(("gpu".into(), GenericCapacity::Count(2))));
        let names = GenericCapacity::Named(vec!["GPU-1a".into(), "GPU-2b".into()]);
        assert_eq!(parse_generic("nvidia_gpu=GPU-1a,GPU-2b"), Ok(("nvidia_gpu".into(), names)));
        for (invalid, expected) in [
            ("gpu", "has no `=`"),
            ("=2", "kind ``"),
            ("g p=2", "kind `g p`"),
            ("gpu=", "no name"),
            ("gpu=a,,b", "no name"),
            ("gpu=a b", "`a b`"),
            ("gpu=a,b,a", "named twice"),
            ("gpu=0", "count of 0"),
            ("gpu=99999999999999999999", "too large"),
        ] {
            let error = parse_generic(invalid).unwrap_err();
            assert!(error.contains(expected), "{invalid}: {error}");
        }
        let parse = |text: &str| parse_generic(text).unwrap();
        assert_eq!(collect_generic_resources(&[parse("a=1"), parse("b=x")]).unwrap().len(), 2);
        assert!(
            collect_generic_resources(&[parse("a=1"), parse("a=2")])
                .unwrap_err()
                .contains("given twice")
        );
        assert!(
            collect_generic_resources(&[parse("a-b=1"), parse("A_b=2")])
                .unwrap_err()
                .contains("rename")
        );
    }

    #[test]
    fn reserve_is_subtracted_from_capacity() {
        let reserve = Resources { cpu_nanos: 500_000_000, memory_bytes: 256 << 20 };
        assert_eq!(parse_reserve("cpu=0.5,memory=256M"), Ok(reserve));
        assert_eq!(parse_reserve("memory=1.5GiB").unwrap().memory_bytes, 3 << 29);
        for invalid in
            ["", "cpu", "cpu=x", "cpu=-1", "cpu=1,cpu=2", "disk=1", "memory=1Q", "cpu=1e3", "cpu=."]
        {
            let error = parse_reserve(invalid).unwrap_err();
            assert!(error.contains("cpu=0.5,memory=256M"), "{invalid}: {error}");
        }
        let capacity = Resources { cpu_nanos: 2_000_000_000, memory_bytes: 1 << 30 };
        let left = allocatable(capacity, reserve).unwrap();
        assert_eq!((left.cpu_nanos, left.memory_bytes), (1_500_000_000, 768 << 20));
        assert_eq!(allocatable(capacity, Resources::default()), Ok(capacity));
        let error = allocatable(capacity, parse_reserve("cpu=2").unwrap()).unwrap_err();
        assert!(error.contains("cpu=2.000") && error.contains("--system-reserve"), "{error}");
    }
}
