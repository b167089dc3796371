use super::*;
use crate::spec::{ContainerId, ImageRoot};

fn oci_config(spec: &ContainerSpec, uid: u32) -> Value {
    OciTemplate {
        spec,
        identity: &UserIdentity { uid, ..UserIdentity::default() },
        root: Path::new("/r"),
        cgroup: Path::new("/c/x"),
        backend: OciBackend::Native,
        first_host_id: None,
        hierarchies: &CgroupHierarchies::default(),
        enforces_device_rules: true,
        mounts: &spec.all_mounts(Path::new("/own")),
        devices: &ContainerDevices::empty(),
    }
    .to_config_json()
}

fn spec() -> ContainerSpec {
    let image = ImageRoot {
        layers: vec!["/l".into()],
        cmd: vec!["sh".into()],
        env: vec!["A=1".into(), "B=2".into()],
        ..ImageRoot::default()
    };
    ContainerSpec::new(ContainerId::new("x").expect("id"), image)
}

/// Without device rules, only `nodev` stops a container from opening a device node in a volume.
#[test]
fn binds_are_nodev_when_device_rules_are_not_enforced() {
    let nodev_sources = |spec: &ContainerSpec, enforces_device_rules: bool| {
        let hierarchies = CgroupHierarchies::default();
        let template = OciTemplate {
            spec,
            identity: &UserIdentity::default(),
            root: Path::new("/r"),
            cgroup: Path::new("/c/x"),
            backend: OciBackend::Native,
            first_host_id: None,
            hierarchies: &hierarchies,
            enforces_device_rules,
            mounts: &spec.mounts,
            devices: &ContainerDevices::empty(),
        };
        let config = template.to_config_json();
        let mounts = config["mounts"].as_array().expect("mounts").clone();
        let nodev_mounts =
            mounts.into_iter().filter(|mount| mount["type"] == "bind").filter(|mount| {
                mount["options"].as_array().expect("options").contains(&json!("nodev"))
            });
        let sources = nodev_mounts.filter_map(|mount| Some(mount["source"].as_str()?.to_owned()));
        sources
            .filter(|source| !source.ends_with(crate::shim::rootfs::EMPTY_DIR))
            .collect::<Vec<_>>()
    };
    let bind = |source: &str, target: &str| Mount::Bind {
        source: source.into(),
        target: target.into(),
        ro: false,
    };
    let mounts = vec![bind("/srv", "/data"), bind("/dev/snd", "/snd"), bind("/fake", "/dev")];
    let mut spec = ContainerSpec { mounts, ..spec() };
    assert_eq!(nodev_sources(&spec, false), ["/srv"]);
    assert!(nodev_sources(&spec, true).is_empty(), "programs may create their own `null` device");
    spec.options.privileged = true;
    assert!(nodev_sources(&spec, false).is_empty());
}

#[test]
fn only_root_holds_capabilities() {
    let root_config = oci_config(&spec(), 0);
    assert_eq!(
        root_config["process"]["capabilities"]["effective"],
        root_config["process"]["capabilities"]["bounding"]
    );
    let non_root_config = oci_config(&spec(), 7);
    assert_eq!(non_root_config["process"]["capabilities"]["effective"], json!([]));
    assert_ne!(non_root_config["process"]["capabilities"]["bounding"], json!([]));
}

#[test]
fn spec_variables_override_image_and_defaults() {
    let spec = ContainerSpec {
        env: vec![("A".into(), "3".into()), ("PATH".into(), "/x".into())],
        ..spec()
    };
    let env = oci_config(&spec, 0)["process"]["env"].clone();
    assert_eq!(env, json!(["B=2", "A=3", "PATH=/x", "HOSTNAME=x", "HOME=/"]));
}

#[test]
fn caller_mount_replaces_default_mount() {
    let tmpfs = Mount::Tmpfs {
        target: "/dev/shm".into(),
        size: Some(1 << 20),
        mode: None,
        options: Vec::new(),
    };
    let spec = ContainerSpec { mounts: vec![tmpfs], ..spec() };
    let config = oci_config(&spec, 0);
    let shm: Vec<_> = config["mounts"]
        .as_array()
        .expect("mounts")
        .iter()
        .filter(|m| m["destination"] == "/dev/shm")
        .collect();
    assert_eq!(shm.len(), 1);
    assert_eq!(shm[0]["options"], json!(["nosuid", "nodev", "mode=1777", "size=1048576"]));
}

#[test]
fn parent_mounts_precede_nested_mounts() {
    let bind = |target: &str| Mount::Bind { source: "/h".into(), target: target.into(), ro: true };
    let mut spec = ContainerSpec {
        mounts: ["/data/conf", "/etc/hosts", "/data", "/etc", "/dev"].map(bind).into(),
        ..spec()
    };
    spec.image.volumes = vec!["/data/".into(), "srv/data/deep".into(), "/srv".into()];
    let config = oci_config(&spec, 0);
    let mounts = config["mounts"].as_array().expect("mounts");
    let order: Vec<_> = mounts.iter().filter_map(|mount| mount["destination"].as_str()).collect();
    assert_eq!(
        order,
        [
            "/proc",
            "/sys",
            "/data",
            "/etc",
            "/dev",
            "/srv",
            "/dev/pts",
            "/dev/mqueue",
            "/dev/shm",
            "/data/conf",
            "/etc/hosts",
            "/sys/fs/cgroup",
            "/srv/data/deep",
        ]
    );
}
