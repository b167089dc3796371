use super::*;

const HYBRID: &str = "30 25 0:26 / /sys/fs/cgroup ro - tmpfs tmpfs ro\n\
    31 30 0:27 / /sys/fs/cgroup/cpu,cpuacct rw shared:9 - cgroup cgroup rw,cpu,cpuacct\n\
    32 30 0:28 / /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory\n\
    33 30 0:29 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw\n";

#[test]
fn parse_distinguishes_hybrid_from_unified() {
    let hybrid = CgroupHierarchies::parse(HYBRID);
    assert!(!hybrid.is_unified());
    let cgroup = hybrid.cgroup("/cluster/a");
    assert_eq!(
        cgroup.v1_dir("cpuacct"),
        Some(PathBuf::from("/sys/fs/cgroup/cpu,cpuacct/cluster/a"))
    );
    assert_eq!(cgroup.v1_dir("pids"), None);
    assert_eq!(cgroup.dirs().len(), 3);
    let unified = "1 2 0:3 / /sys/fs/cgroup rw - cgroup2 none rw\n";
    assert!(CgroupHierarchies::parse(unified).is_unified());
    // A named v1 hierarchy for old systemd images has no controllers.
    let named = "4 1 0:5 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,name=systemd\n";
    assert!(CgroupHierarchies::parse(&format!("{unified}{named}")).is_unified());
}

#[test]
fn procs_file_must_list_the_process() {
    let mount = tempfile::tempdir().unwrap();
    let procs_file = mount.path().join("system.slice/b:c/cgroup.procs");
    fs::create_dir_all(procs_file.parent().unwrap()).unwrap();
    fs::write(&procs_file, "12\n7\n").unwrap();
    let v1 = ["cpu", "cpuacct"].map(|name| (name.to_owned(), mount.path().to_owned()));
    let hybrid = CgroupHierarchies { v1: v1.into(), v2: Some(mount.path().to_owned()) };
    let proc_cgroup = "9:pids:/a\n4:cpu,cpuacct:/system.slice/b:c\n0::/d\n";
    assert_eq!(hybrid.find_procs_file(proc_cgroup, "7"), Some(procs_file.clone()));
    assert_eq!(hybrid.find_procs_file("0::/system.slice/b:c\n", "12"), Some(procs_file));
    // Not found: a different cgroup at the same path, a missing cgroup, and a hierarchy that is not mounted.
    assert_eq!(hybrid.find_procs_file(proc_cgroup, "1"), None);
    assert_eq!(hybrid.find_procs_file("0::/d\n", "7"), None);
    assert_eq!(hybrid.find_procs_file("9:pids:/system.slice/b:c\n", "7"), None);
}

#[test]
fn concurrent_cgroup_creation_succeeds() {
    let mount = tempfile::tempdir().unwrap();
    let unified = CgroupHierarchies { v1: BTreeMap::new(), v2: Some(mount.path().to_owned()) };
    let parent = unified.cgroup("/cluster.slice/containers");
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..8).map(|_| scope.spawn(|| parent.create_dirs())).collect();
        threads.into_iter().for_each(|thread| thread.join().unwrap().unwrap());
    });
    assert!(mount.path().join("cluster.slice/containers").is_dir());
}

#[test]
fn cpu_quota_is_clamped_to_kernel_minimum() {
    assert_eq!(cpu_quota_us(500_000_000), 50_000);
    assert_eq!(cpu_quota_us(1), 1000);
    assert_eq!(cpu_quota_us(u64::MAX), u64::MAX / 1_000_000_000);
}

#[test]
fn nested_cgroup_path_is_extracted() {
    let nested = |cgroups: &str| path_below(Path::new("/cluster/a"), cgroups);
    assert_eq!(nested("0::/cluster/a\n"), None);
    assert_eq!(nested("0::/cluster/a/init.scope/x\n"), Some("init.scope/x".to_owned()));
    assert_eq!(nested("0::/cluster/ab/c\n"), None, "another container");
    // The path as seen from a sibling cgroup namespace.
    assert_eq!(nested("1:name=systemd:/\n0::/../cluster/a/b\n"), Some("b".to_owned()));
}
