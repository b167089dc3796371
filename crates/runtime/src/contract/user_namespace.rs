//! Contract cases for containers with their own user namespace.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::sync::Arc;

use crate::contract::bench::{running_spec, shell_spec};
use crate::contract::exec::{run_exec, shell_exec, start_container};
use crate::contract::process::run_container;
use crate::contract::{RuntimeFixture, case_list};
use crate::shim::userns::IDS_PER_CONTAINER;
use crate::spec::{ContainerId, ContainerSpec, Mount};

case_list! {
    |caps| caps.maps_users => [
        each_container_has_its_own_host_ids, files_keep_their_owners_on_disk, private_bind_is_given_to_its_user,
        file_system_without_idmapped_mounts_is_named, user_outside_the_mapping_is_refused,
    ],
}

/// Returns the host's ID of the container's root, after checking that an exec has the same mapping.
async fn root_on_host(bench: &dyn RuntimeFixture, id: &ContainerId) -> u32 {
    let processes = bench.runtime().processes(id).await.expect("processes");
    let uid = processes.first().expect("a process").uid;
    let (_, output, _) = run_exec(bench, id, shell_exec("id -u; cat /proc/self/uid_map")).await;
    let numbers: Vec<u32> =
        output.split_whitespace().map(|word| word.parse().expect("a number")).collect();
    assert_eq!(numbers, [0, 0, uid, IDS_PER_CONTAINER]);
    uid
}

async fn each_container_has_its_own_host_ids(bench: Arc<dyn RuntimeFixture>) {
    let first = start_container(&*bench, running_spec(&*bench, "first")).await;
    let first_root = root_on_host(&*bench, &first).await;
    assert!(first_root >= IDS_PER_CONTAINER);
    bench.reopen().recover().await.expect("recover");
    let second = start_container(&*bench, running_spec(&*bench, "second")).await;
    assert_eq!(root_on_host(&*bench, &second).await, first_root + IDS_PER_CONTAINER);
    bench.runtime().remove(&first, true).await.expect("remove");
    let third = start_container(&*bench, running_spec(&*bench, "third")).await;
    assert_eq!(
        root_on_host(&*bench, &third).await,
        first_root,
        "the IDs of a removed container are free"
    );
}

async fn files_keep_their_owners_on_disk(bench: Arc<dyn RuntimeFixture>) {
    let volume = bench.scratch_dir().join("volume");
    let script = "cd /data; touch root web; chown web:web web; chmod 700 /bin/busybox; rm /etc/group; \
                  stat -c %u:%g / /bin/busybox root web";
    let mounts = vec![Mount::Volume {
        host_path: volume.clone(),
        target: "/data".into(),
        ro: false,
        no_copy: false,
    }];
    let (_, output) =
        run_container(&*bench, &ContainerSpec { mounts, ..shell_spec(&*bench, "owners", script) })
            .await;
    assert_eq!(output, "0:0\n0:0\n0:0\n33:34\n");
    let owner =
        |name| fs::metadata(volume.join(name)).map(|file| (file.uid(), file.gid())).expect("stat");
    assert_eq!([owner("root"), owner("web")], [(0, 0), (33, 34)]);
}

async fn private_bind_is_given_to_its_user(bench: Arc<dyn RuntimeFixture>) {
    let source = bench.scratch_dir().join("secret");
    fs::write(&source, "hidden\n").expect("write");
    chown(&source, Some(33), Some(34)).expect("chown");
    fs::set_permissions(&source, fs::Permissions::from_mode(0o400)).expect("chmod");
    // The second container has other IDs on the host, as a container has that is created again.
    start_container(&*bench, running_spec(&*bench, "holder")).await;
    for id in ["once", "again"] {
        let mut spec = shell_spec(&*bench, id, "cat /secret; stat -c '%a %u:%g' /secret");
        spec.user = Some("web".into());
        spec.mounts =
            vec![Mount::Bind { source: source.clone(), target: "/secret".into(), ro: true }];
        spec.options.private_binds = vec![source.clone()];
        assert_eq!(run_container(&*bench, &spec).await.1, "hidden\n400 33:34\n");
        bench.runtime().remove(&"holder".parse().expect("id"), true).await.expect("remove");
    }
}

async fn file_system_without_idmapped_mounts_is_named(bench: Arc<dyn RuntimeFixture>) {
    let mounts =
        vec![Mount::Bind { source: "/sys/kernel".into(), target: "/host".into(), ro: true }];
    let spec = ContainerSpec { mounts, ..shell_spec(&*bench, "unmapped", "true") };
    let error = bench.runtime().create(&spec).await.expect_err("refused").to_string();
    assert!(error.contains("idmapped mounts") && error.contains("/sys/kernel"), "{error}");
}

async fn user_outside_the_mapping_is_refused(bench: Arc<dyn RuntimeFixture>) {
    let spec = ContainerSpec { user: Some("65536".into()), ..shell_spec(&*bench, "large", "true") };
    let error = bench.runtime().create(&spec).await.expect_err("refused").to_string();
    assert!(error.contains("0 to 65535, but not 65536"), "{error}");
}
