use std::fs;
use std::process::Command;
use std::time::Duration;

use super::*;
use crate::ContainerId;
use crate::cgroup::CgroupHierarchies;

fn read_counters(v1_controllers: &[&str], files: &[(&str, &str)]) -> Option<ContainerCounters> {
    let mount = tempfile::tempdir().unwrap();
    fs::create_dir(mount.path().join("a")).unwrap();
    for (name, text) in files {
        fs::write(mount.path().join("a").join(name), text).unwrap();
    }
    let v1 =
        v1_controllers.iter().map(|name| ((*name).to_owned(), mount.path().to_owned())).collect();
    let cgroup = CgroupHierarchies { v1, v2: Some(mount.path().to_owned()) }.cgroup("/a");
    CounterReader::default().read(&cgroup, None, zero_counters())
}

fn zero_counters() -> ContainerCounters {
    ContainerCounters::zero(ContainerId::new("a").unwrap(), None)
}

fn expected_counters() -> ContainerCounters {
    ContainerCounters {
        cpu: CpuCounters {
            total_nanos: 3_000_001_000,
            user_nanos: 2_000_000_000,
            system_nanos: 1_000_000_000,
            periods: 40,
            throttled_periods: 7,
            throttled_nanos: 5000,
        },
        memory: MemoryCounters {
            usage: 900,
            working_set: 700,
            rss: 500,
            cache: 300,
            swap: 60,
            oom_kills: 2,
        },
        disks: vec![DiskCounters {
            device: (8, 16),
            reads: 1,
            writes: 3,
            read_bytes: 4096,
            written_bytes: 12288,
        }],
        threads: 4,
        ..zero_counters()
    }
}

#[test]
fn reads_cgroup_v2_counters() {
    let cpu = "usage_usec 3000001\nuser_usec 2000000\nsystem_usec 1000000\ncore_sched.force_idle_usec 9\n\
               nr_periods 40\nnr_throttled 7\nthrottled_usec 5\nnr_bursts 0\n";
    let io = "7:0 8:16 rbytes=4096 wbytes=12288 rios=1 wios=3 dbytes=9 dios=9 cost.vrate=100.00\n253:0 \n";
    let files = [
        ("cpu.stat", cpu),
        ("memory.current", "900\n"),
        ("memory.stat", "anon 500\nfile 300\nfile_mapped 9\nanon_thp 9\ninactive_file 200\n"),
        ("memory.swap.current", "60\n"),
        ("memory.events", "low 0\nmax 9\noom 3\noom_kill 2\noom_group_kill 0\n"),
        ("io.stat", io),
        ("pids.current", "4\n"),
    ];
    assert_eq!(read_counters(&[], &files), Some(expected_counters()));
}

#[test]
fn reads_cgroup_v1_counters() {
    let stat = "cache 9\nrss 9\ninactive_file 9\ntotal_cache 300\ntotal_rss 500\ntotal_rss_huge 9\n\
                total_swap 60\ntotal_inactive_file 200\n";
    let bytes = "7:0 Read 0\n8:16 Read 4096\n8:16 Write 12288\n8:16 Sync 9\n8:16 Total 16384\nTotal 16384\n";
    let files = [
        ("cpuacct.usage", "3000001000\n"),
        ("cpuacct.stat", "user 200\nsystem 100\n"),
        ("cpu.stat", "nr_periods 40\nnr_throttled 7\nthrottled_time 5000\n"),
        ("memory.usage_in_bytes", "900\n"),
        ("memory.stat", stat),
        ("memory.oom_control", "oom_kill_disable 0\nunder_oom 0\noom_kill 2\n"),
        ("blkio.throttle.io_service_bytes_recursive", bytes),
        ("blkio.throttle.io_serviced_recursive", "8:16 Read 1\n8:16 Write 3\nTotal 4\n"),
        ("pids.current", "4\n"),
    ];
    assert_eq!(
        read_counters(&["cpu", "cpuacct", "memory", "blkio", "pids"], &files),
        Some(expected_counters())
    );
}

#[test]
fn only_missing_cgroup_fails_the_read() {
    let cpu = CpuCounters { total_nanos: 7000, ..CpuCounters::default() };
    assert_eq!(
        read_counters(&[], &[("cpu.stat", "usage_usec 7\n")]),
        Some(ContainerCounters { cpu, ..zero_counters() })
    );
    assert_eq!(read_counters(&[], &[]), None);
}

fn run_shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// Uses whichever cgroup version this host has. Needs root.
#[test]
fn a_real_cgroup_counts_io_memory_and_cpu() {
    const MIB: u64 = 1 << 20;
    let (dir, tmpfs) = (tempfile::tempdir().unwrap(), tempfile::tempdir_in("/dev/shm").unwrap());
    let image = dir.path().join("disk");
    fs::File::create(&image).unwrap().set_len(8 * MIB).unwrap();
    let disk = run_shell(&format!("losetup --find --show {}", image.display()));
    // `losetup --detach` below takes effect only when this file is closed. The loop device therefore stays usable
    // during the test, and is released even if the test fails.
    let _open_device = fs::File::open(&disk).unwrap();
    let major_minor =
        run_shell(&format!("losetup --detach {disk}; cat /sys/block/{}/dev", &disk[5..]));

    let hierarchies = CgroupHierarchies::detect().unwrap();
    let cgroup = hierarchies.cgroup(format!("/counters-{}", std::process::id()));
    let mut dirs = ["cpuacct", "memory", "blkio"].map(|name| cgroup.v1_dir(name));
    if hierarchies.is_unified() {
        run_shell("echo +memory +io > /sys/fs/cgroup/cgroup.subtree_control");
        dirs[0] = cgroup.v2_dir();
    }
    let mut script = String::new();
    for dir in dirs.iter().flatten().map(|dir| dir.display()) {
        script += &format!("mkdir -p {dir}; echo $$ > {dir}/cgroup.procs; ");
    }
    if let Some(blkio) = cgroup.v1_dir("blkio") {
        // With cgroup v1, newer kernels count I/O only on devices that have had a throttling rule.
        script +=
            &format!("echo {major_minor} 0 > {}/blkio.throttle.read_bps_device; ", blkio.display());
    }
    run_shell(&format!(
        "{script} dd if=/dev/zero of={disk} bs=64k count=64 oflag=direct; \
         dd if={disk} of=/dev/null bs=64k count=32 iflag=direct; dd if=/dev/zero of={}/kept bs=1M count=32",
        tmpfs.path().display()
    ));
    let counters =
        CounterReader::default().read(&cgroup, Some(std::process::id()), zero_counters());
    cgroup.remove(Duration::from_secs(5)).unwrap();

    let ContainerCounters { cpu, memory, disks, .. } = counters.unwrap();
    let device = parse_device(&major_minor).unwrap();
    let expected =
        DiskCounters { device, reads: 32, writes: 64, read_bytes: 2 * MIB, written_bytes: 4 * MIB };
    assert!(disks.contains(&expected), "{disks:?}");
    // The loop device's backing file may also be in memory.
    assert!((31 * MIB..38 * MIB).contains(&memory.working_set), "{memory:?}");
    assert!(cpu.total_nanos > 1_000_000, "{cpu:?}");
    assert_eq!(CounterReader::default().read(&cgroup, None, zero_counters()), None);
}
