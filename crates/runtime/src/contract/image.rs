//! Contract cases for behaviour that ordinary images rely on: binaries, layers, volumes and mounts.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::contract::bench::{command_spec, shell_spec};
use crate::contract::elf::{self, AF_ALG, CALL_BRK, CALL_BRK_32, EXIT_WITH_EUID, OPEN_RAW_SOCKET};
use crate::contract::process::run_container;
use crate::contract::{RuntimeFixture, case_list, uses_host_kernel, uses_host_root, within};
use crate::spec::{ContainerSpec, Mount, OwnedDir};

case_list! {
    |caps| caps.real_processes => [
        duplicate_layers_are_mounted_once, new_volume_is_populated_from_image, new_volume_is_owned_by_container_user,
        existing_volume_is_not_modified, image_volumes_are_writable, nested_mount_is_visible,
        volume_nested_in_read_only_volume_is_visible, unrunnable_executable_error_names_the_cause,
        mount_targets_follow_symlinks_in_image, later_host_mounts_do_not_propagate, host_dev_can_be_bind_mounted,
        workdir_is_created_inside_volume, missing_dirs_are_created_with_their_owner,
    ],
    |caps| caps.exec_reaper => [binary_can_be_added_before_start],
    uses_host_kernel => [
        both_64_and_32_bit_binaries_run, af_alg_sockets_are_blocked, setuid_and_file_capabilities_take_effect,
    ],
    uses_host_root => [read_only_bind_mount_is_recursive],
}

/// Adds a layer on top of the spec's image. `fill` creates the layer's content.
fn with_layer(
    bench: &dyn RuntimeFixture,
    mut spec: ContainerSpec,
    fill: impl FnOnce(&Path),
) -> ContainerSpec {
    let layer = bench.scratch_dir().join(format!("layer-{}", spec.id));
    fs::create_dir(&layer).expect("mkdir");
    fill(&layer);
    spec.image.layers.push(layer);
    spec
}

/// Runs the binary that `write` creates as `user`, and returns its exit code.
async fn run_program(
    bench: &dyn RuntimeFixture,
    id: &str,
    user: &str,
    write: impl FnOnce(&Path),
) -> Option<u8> {
    let spec = ContainerSpec { user: Some(user.into()), ..command_spec(bench, id, &["/program"]) };
    let spec = with_layer(bench, spec, |layer| write(&layer.join("program")));
    let (exit, output) = run_container(bench, &spec).await;
    assert_eq!(exit.signal, None, "{id}: {output}");
    exit.code
}

async fn both_64_and_32_bit_binaries_run(bench: Arc<dyn RuntimeFixture>) {
    if !cfg!(target_arch = "x86_64") {
        return;
    }
    for (id, bits, instructions) in [("wide", 64, CALL_BRK), ("narrow", 32, CALL_BRK_32)] {
        let exit_code =
            run_program(&*bench, id, "0", |path| elf::write(path, bits, instructions, 0o755));
        assert_eq!(exit_code.await, Some(0), "{id}");
    }
}

async fn af_alg_sockets_are_blocked(bench: Arc<dyn RuntimeFixture>) {
    if !cfg!(target_arch = "x86_64") {
        return;
    }
    let exit_code =
        run_program(&*bench, "alg", "0", |path| elf::write(path, 64, AF_ALG, 0o755)).await;
    assert_eq!(exit_code, Some(1), "not permitted");
}

async fn setuid_and_file_capabilities_take_effect(bench: Arc<dyn RuntimeFixture>) {
    if !cfg!(target_arch = "x86_64") {
        return;
    }
    for (id, mode, expected_euid) in [("plain", 0o755, 33), ("setuid", 0o4755, 0)] {
        let write = |path: &Path| elf::write(path, 64, EXIT_WITH_EUID, mode);
        assert_eq!(run_program(&*bench, id, "web", write).await, Some(expected_euid), "{id}");
    }
    if bench.runtime().capabilities().maps_users {
        // CAP_NET_RAW has no effect, because the network namespace belongs to the host.
        return;
    }
    // A version 2 `security.capability` value with the effective flag set and CAP_NET_RAW permitted.
    let net_raw = [[1, 0, 0, 2], [0, 0x20, 0, 0], [0; 4], [0; 4], [0; 4]].concat();
    for (id, capability, expected) in [("no-cap", None, 1), ("file-cap", Some(net_raw), 0)] {
        let write = |path: &Path| {
            elf::write(path, 64, OPEN_RAW_SOCKET, 0o755);
            if let Some(capability) = capability {
                xattr::set(path, "security.capability", &capability).expect("setcap");
            }
        };
        assert_eq!(run_program(&*bench, id, "web", write).await, Some(expected), "{id}");
    }
}

/// Dockerfile steps that change nothing produce identical layers.
async fn duplicate_layers_are_mounted_once(bench: Arc<dyn RuntimeFixture>) {
    let spec = with_layer(&*bench, shell_spec(&*bench, "equal", "cat /file"), |layer| {
        fs::write(layer.join("file"), "middle\n").expect("write");
    });
    let mut spec =
        with_layer(&*bench, ContainerSpec { id: "equal-2".parse().expect("id"), ..spec }, |_| {});
    let (empty, busybox) = (spec.image.layers[2].clone(), spec.image.layers[0].clone());
    spec.image.layers.extend([busybox, empty]);
    let (exit, output) = run_container(&*bench, &spec).await;
    assert_eq!((exit.code, output.as_str()), (Some(0), "middle\n"));
}

fn data_volume_mount(host_path: PathBuf) -> Mount {
    Mount::Volume { host_path, target: "/srv/data".into(), ro: false, no_copy: false }
}

/// Creates `srv/data`, owned by UID 33, with a file, a hard link, a symlink and a setuid file.
fn populate_data_dir(layer: &Path) {
    let data = layer.join("srv/data");
    fs::create_dir_all(data.join("sub")).expect("mkdir");
    fs::write(data.join("default.conf"), "as shipped\n").expect("write");
    fs::hard_link(data.join("default.conf"), data.join("sub/same")).expect("link");
    symlink("/etc/passwd", data.join("link")).expect("symlink");
    fs::write(data.join("tool"), "").expect("write");
    for path in [data.clone(), data.join("sub"), data.join("tool")] {
        chown(&path, Some(33), Some(34)).expect("chown");
    }
    fs::set_permissions(&data, PermissionsExt::from_mode(0o750)).expect("chmod");
    fs::set_permissions(data.join("tool"), PermissionsExt::from_mode(0o4711)).expect("chmod");
}

async fn new_volume_is_populated_from_image(bench: Arc<dyn RuntimeFixture>) {
    let path = bench.scratch_dir().join("volumes/new");
    // Simulate the leftovers of a host that crashed while it populated the volume.
    fs::create_dir_all(bench.scratch_dir().join("volumes/.new.new/half")).expect("mkdir");
    let script = "cat default.conf link | head -n 2; echo changed > default.conf; cat sub/same; touch node.lock; stat -c '%a %u:%g' . sub tool";
    let mut spec = with_layer(&*bench, shell_spec(&*bench, "fill", script), populate_data_dir);
    spec.mounts = vec![data_volume_mount(path.clone())];
    spec.workdir = Some("/srv/data".into());
    spec.user = Some("0".into());
    let (_, output) = run_container(&*bench, &spec).await;
    let expected =
        "as shipped\nroot:x:0:0:root:/root:/bin/sh\nchanged\n750 33:34\n755 33:34\n4711 33:34\n";
    assert_eq!(output, expected);
    let names = fs::read_dir(bench.scratch_dir().join("volumes")).expect("read").flatten();
    assert_eq!(names.map(|entry| entry.file_name()).collect::<Vec<_>>(), ["new"]);
    // The next container sees the first one's changes, and its user can write to the volume.
    spec.id = "again".parse().expect("id");
    spec.user = Some("web".into());
    spec.args =
        Some(["sh", "-c", "cat default.conf; echo mine > mine && ls"].map(str::to_owned).into());
    let (_, output) = run_container(&*bench, &spec).await;
    assert_eq!(output, "changed\ndefault.conf\nlink\nmine\nnode.lock\nsub\ntool\n");
    assert!(!spec.image.layers[1].join("srv/data/mine").exists());
}

async fn new_volume_is_owned_by_container_user(bench: Arc<dyn RuntimeFixture>) {
    let path = bench.scratch_dir().join("volumes/own");
    let mut spec = shell_spec(&*bench, "own", "touch /srv/other/file; stat -c %u:%g /srv/other");
    spec.mounts = vec![Mount::Volume {
        host_path: path,
        target: "/srv/other".into(),
        ro: false,
        no_copy: false,
    }];
    spec.user = Some("1000:1001".into());
    assert_eq!(run_container(&*bench, &spec).await.1, "1000:1001\n");
    // With `no_copy`, the container's user takes precedence over the directory's owner in the image.
    let new_volume = |name: &str| Mount::Volume {
        host_path: bench.scratch_dir().join(name),
        target: "/srv/data".into(),
        ro: false,
        no_copy: true,
    };
    let script = "touch /srv/data/file; stat -c %u:%g /srv/data";
    let mut spec = with_layer(&*bench, shell_spec(&*bench, "empty", script), populate_data_dir);
    (spec.mounts, spec.user) = (vec![new_volume("empty")], Some("1000:1001".into()));
    assert_eq!(run_container(&*bench, &spec).await.1, "1000:1001\n");
    // A container whose creation fails leaves no volume behind.
    let mut spec = shell_spec(&*bench, "nobody", "true");
    (spec.mounts, spec.user) = (vec![new_volume("nobody")], Some("nosuch".into()));
    assert!(bench.runtime().create(&spec).await.is_err());
    assert!(!bench.scratch_dir().join("nobody").exists());
}

async fn existing_volume_is_not_modified(bench: Arc<dyn RuntimeFixture>) {
    let path = bench.scratch_dir().join("old");
    fs::create_dir(&path).expect("mkdir");
    let mut spec = with_layer(
        &*bench,
        shell_spec(&*bench, "old", "ls /srv/data; stat -c %u /srv/data"),
        populate_data_dir,
    );
    spec.mounts = vec![data_volume_mount(path.clone())];
    assert_eq!(run_container(&*bench, &spec).await.1, "0\n");
    assert_eq!(fs::metadata(&path).expect("stat").uid(), 0);
}

/// The volumes that an image declares are writable even with a read-only root, and are removed with the container.
async fn image_volumes_are_writable(bench: Arc<dyn RuntimeFixture>) {
    let script = "{ echo x > /file; } 2>/dev/null && echo wrong; cd /srv/data; cat default.conf; echo kept > new; cat new";
    let mut spec = with_layer(&*bench, shell_spec(&*bench, "volumes", script), populate_data_dir);
    spec.image.volumes = vec!["/srv/data".into()];
    spec.read_only_root = true;
    assert_eq!(run_container(&*bench, &spec).await.1, "as shipped\nkept\n");
    assert!(bench.container_dir(&spec.id).join("vol/0/new").exists());
    bench.runtime().remove(&spec.id, false).await.expect("remove");
    assert!(!bench.container_dir(&spec.id).exists());
    // An image that declares `/proc` as a volume is rejected.
    spec.image.volumes = vec!["/proc".into()];
    let error = bench.runtime().create(&spec).await.expect_err("refused").to_string();
    assert!(error.contains("only the kernel's own files"), "{error}");
}

async fn read_only_bind_mount_is_recursive(bench: Arc<dyn RuntimeFixture>) {
    // Use /dev, which has submounts on every host. To create a submount in a private mount namespace, this case would
    // have to run the runtime in that namespace too.
    let mount = Mount::Bind { source: "/dev".into(), target: "/host".into(), ro: true };
    let script = "{ echo x > /host/shm/file; } 2>/dev/null && rm /host/shm/file && echo written; \
        grep -c ' /host.* rw' /proc/self/mounts";
    let spec = ContainerSpec { mounts: vec![mount], ..shell_spec(&*bench, "rro", script) };
    assert_eq!(run_container(&*bench, &spec).await.1, "0\n");
}

async fn nested_mount_is_visible(bench: Arc<dyn RuntimeFixture>) {
    for name in ["outer", "inner"] {
        fs::create_dir(bench.scratch_dir().join(name)).expect("mkdir");
        fs::write(bench.scratch_dir().join(name).join(name), "").expect("write");
    }
    let mount = |name: &str, target: &str| Mount::Bind {
        source: bench.scratch_dir().join(name),
        target: target.into(),
        ro: false,
    };
    let mounts = vec![mount("inner", "/data/conf"), mount("outer", "/data")];
    let spec = ContainerSpec { mounts, ..shell_spec(&*bench, "order", "ls /data /data/conf") };
    assert_eq!(
        run_container(&*bench, &spec).await.1,
        "/data:\nconf\nouter\n\n/data/conf:\ninner\n"
    );
}

/// Use case: a backup mounts a whole volume read-only, while other containers write to a volume nested in it.
async fn volume_nested_in_read_only_volume_is_visible(bench: Arc<dyn RuntimeFixture>) {
    let volume = |name: &str, target: &str| Mount::Volume {
        host_path: bench.scratch_dir().join(name),
        target: target.into(),
        ro: true,
        no_copy: true,
    };
    fs::create_dir(bench.scratch_dir().join("inside")).expect("mkdir");
    fs::write(bench.scratch_dir().join("inside/rows"), "").expect("write");
    let mounts = vec![volume("whole", "/data"), volume("inside", "/data/a/db")];
    let spec = ContainerSpec { mounts, ..shell_spec(&*bench, "backup", "ls /data/a/db") };
    assert_eq!(run_container(&*bench, &spec).await.1, "rows\n");
}

/// systemd-resolved makes `/etc/resolv.conf` a symlink into `/run`. Images built from such a root filesystem contain a
/// dangling symlink at a mount target.
async fn mount_targets_follow_symlinks_in_image(bench: Arc<dyn RuntimeFixture>) {
    let script =
        "cat /etc/resolv.conf /etc/hosts /data/file; readlink /etc/resolv.conf; stat -c %a /run";
    let mut spec = with_layer(&*bench, shell_spec(&*bench, "links", script), |layer| {
        for dir in ["etc", "run"] {
            fs::create_dir(layer.join(dir)).expect("mkdir");
        }
        fs::set_permissions(layer.join("run"), PermissionsExt::from_mode(0o750)).expect("chmod");
        for (link, target) in [
            ("etc/resolv.conf", "../run/systemd/resolve/stub-resolv.conf"),
            ("etc/hosts", "/../../../cluster-test-nowhere/hosts"),
            ("data", "srv/data"),
        ] {
            symlink(target, layer.join(link)).expect("symlink");
        }
    });
    let source = |name: &str| bench.scratch_dir().join(name);
    fs::create_dir(source("data")).expect("mkdir");
    for name in ["resolv.conf", "hosts", "data/file"] {
        fs::write(source(name), format!("{name}\n")).expect("write");
    }
    let bind = |name: &str, target: &str| Mount::Bind {
        source: source(name),
        target: target.into(),
        ro: false,
    };
    let run_tmpfs =
        Mount::Tmpfs { target: "/run".into(), size: None, mode: None, options: Vec::new() };
    spec.mounts = vec![
        bind("resolv.conf", "/etc/resolv.conf"),
        bind("hosts", "/etc/hosts"),
        bind("data", "/data"),
        run_tmpfs,
    ];
    let expected = "resolv.conf\nhosts\ndata/file\n../run/systemd/resolve/stub-resolv.conf\n750\n";
    assert_eq!(run_container(&*bench, &spec).await.1, expected);
    assert!(
        !Path::new("/cluster-test-nowhere").exists(),
        "the symlink is not followed on the host"
    );
}

/// An application must be able to write beside its config, but gains no existing directory and none on the host.
async fn missing_dirs_are_created_with_their_owner(bench: Arc<dyn RuntimeFixture>) {
    let script = "stat -c %u:%g /bin /new /new/dir /data/new; ls /host /read-only/";
    let mut spec = shell_spec(&*bench, "owned", script);
    let host_dir = bench.scratch_dir().join("host");
    fs::create_dir(&host_dir).expect("mkdir");
    let volume = |name: &str, ro| Mount::Volume {
        host_path: bench.scratch_dir().join(name),
        target: format!("/{name}").into(),
        ro,
        no_copy: false,
    };
    spec.mounts = vec![
        volume("data", false),
        volume("read-only", true),
        Mount::Bind { source: host_dir, target: "/host".into(), ro: false },
    ];
    let paths = ["/bin", "/new/dir", "/data/new", "/host/new", "/read-only/new"];
    spec.options.owned_dirs =
        paths.map(|path| OwnedDir { path: path.into(), owner: (1000, 1001) }).into();
    let expected = "0:0\n1000:1001\n1000:1001\n1000:1001\n/host:\n\n/read-only/:\n";
    assert_eq!(run_container(&*bench, &spec).await.1, expected);
}

/// Tools that monitor a host's disks and sensors mount its `/dev`.
async fn host_dev_can_be_bind_mounted(bench: Arc<dyn RuntimeFixture>) {
    let dir = bench.scratch_dir().join("dev");
    fs::create_dir(&dir).expect("mkdir");
    fs::write(dir.join("sensor"), "21 C\n").expect("write");
    let null_device = nix::sys::stat::makedev(1, 3);
    let mode = nix::sys::stat::Mode::from_bits_truncate(0o666);
    nix::sys::stat::mknod(&dir.join("null"), nix::sys::stat::SFlag::S_IFCHR, mode, null_device)
        .expect("mknod");
    let bind = Mount::Bind { source: dir.clone(), target: "/dev".into(), ro: false };
    let spec = ContainerSpec {
        mounts: vec![bind],
        ..command_spec(&*bench, "dev", &["cat", "/dev/sensor"])
    };
    assert_eq!(run_container(&*bench, &spec).await.1, "21 C\n");
    // Skip runc, the backend without `exec_reaper`, because it creates its own mount points in `/dev`.
    if bench.runtime().capabilities().exec_reaper {
        let names = fs::read_dir(&dir).expect("read").flatten().map(|entry| entry.file_name());
        let mut names: Vec<_> = names.collect();
        names.sort();
        assert_eq!(names, ["null", "sensor"], "nothing is created on the host");
    }
}

async fn workdir_is_created_inside_volume(bench: Arc<dyn RuntimeFixture>) {
    let dir = bench.scratch_dir().join("app");
    fs::create_dir(&dir).expect("mkdir");
    let bind = Mount::Bind { source: dir.clone(), target: "/app".into(), ro: false };
    let mut spec = ContainerSpec { mounts: vec![bind], ..command_spec(&*bench, "build", &["pwd"]) };
    spec.workdir = Some("/app/build/now".into());
    assert_eq!(run_container(&*bench, &spec).await.1, "/app/build/now\n");
    assert!(dir.join("build/now").is_dir());
}

/// If mounts propagated, a container could write to a disk that the host later mounts below a read-only bind mount.
async fn later_host_mounts_do_not_propagate(bench: Arc<dyn RuntimeFixture>) {
    struct MountGuard(PathBuf);
    impl Drop for MountGuard {
        fn drop(&mut self) {
            let _ = nix::mount::umount2(&self.0, nix::mount::MntFlags::MNT_DETACH);
        }
    }
    let mount =
        |source: &Path, target: &Path, fs_type: Option<&str>, flags: nix::mount::MsFlags| {
            nix::mount::mount(Some(source), target, fs_type, flags, None::<&str>).expect("mount");
        };
    let dir = bench.scratch_dir().join("shared");
    fs::create_dir_all(dir.join("disk")).expect("mkdir");
    // Use shared propagation, which systemd sets on all of a host's mounts.
    mount(&dir, &dir, None, nix::mount::MsFlags::MS_BIND);
    let guard = MountGuard(dir.clone());
    mount(&dir, &dir, None, nix::mount::MsFlags::MS_SHARED);
    let bind = Mount::Bind { source: dir.clone(), target: "/shared".into(), ro: true };
    let spec =
        ContainerSpec { mounts: vec![bind], ..shell_spec(&*bench, "later", "ls /shared/disk") };
    bench.runtime().create(&spec).await.expect("create");
    mount(Path::new("disk"), &dir.join("disk"), Some("tmpfs"), nix::mount::MsFlags::empty());
    fs::write(dir.join("disk/file"), "").expect("write");
    assert_eq!(run_container(&*bench, &spec).await.1, "");
    drop(guard);
}

async fn binary_can_be_added_before_start(bench: Arc<dyn RuntimeFixture>) {
    let dir = bench.scratch_dir().join("programs");
    fs::create_dir(&dir).expect("mkdir");
    let mounts = vec![Mount::Bind { source: dir.clone(), target: "/programs".into(), ro: false }];
    let spec_for = |id: &str| {
        let mut spec = ContainerSpec {
            mounts: mounts.clone(),
            ..command_spec(&*bench, id, &["/programs/run"])
        };
        spec.options.filled_later = true;
        spec
    };
    let (with_binary, without_binary) = (spec_for("late"), spec_for("never"));
    bench.runtime().create(&with_binary).await.expect("created");
    bench.runtime().create(&without_binary).await.expect("created");
    bench.runtime().start(&without_binary.id).await.expect("started");
    let exit = within("exit", bench.runtime().wait(&without_binary.id)).await.expect("exit");
    assert_eq!(exit.code, Some(127));
    fs::write(dir.join("run"), "#!/bin/sh\nexit 7\n").expect("write");
    fs::set_permissions(dir.join("run"), PermissionsExt::from_mode(0o755)).expect("chmod");
    bench.runtime().start(&with_binary.id).await.expect("started");
    let exit = within("exit", bench.runtime().wait(&with_binary.id)).await.expect("exit");
    assert_eq!(exit.code, Some(7));
}

/// A container ID, the executable's content, its file capabilities, and the expected error text.
type FailureCase<'a> = (&'a str, &'a [u8], Option<&'a [u8]>, &'a str);

/// The kernel's own errors for these cases are misleading: "no such file" and "not permitted".
async fn unrunnable_executable_error_names_the_cause(bench: Arc<dyn RuntimeFixture>) {
    let ipc_lock = [[1, 0, 0, 2], [0, 0x40, 0, 0], [0; 4], [0; 4], [0; 4]].concat();
    let busybox = fs::read(bench.image().layers[0].join("bin/busybox")).expect("busybox");
    let cases: [FailureCase<'_>; 3] = [
        ("lines", b"#!/bin/sh\r\necho\r\n", None, "has Windows line endings"),
        ("bash", b"#!/bin/bash\necho\n", None, "needs /bin/bash, which is not in the image"),
        ("vault", &busybox, Some(&ipc_lock), "--cap-add IPC_LOCK"),
    ];
    for (id, content, capability, expected) in cases {
        let spec = with_layer(&*bench, command_spec(&*bench, id, &["/program"]), |layer| {
            let path = layer.join("program");
            fs::write(&path, content).expect("write");
            fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("chmod");
            if let Some(value) = capability {
                xattr::set(&path, "security.capability", value).expect("setcap");
            }
        });
        let created = bench.runtime().create(&spec).await;
        match created {
            Err(error) => {
                let message = error.to_string();
                assert!(message.contains(expected), "{message}");
                assert!(
                    !message.contains("failed to create container"),
                    "libcontainer's prefix remains: {message}"
                );
            }
            // runc detects the problem only at start, and reports the kernel's error.
            Ok(_) => {
                bench.runtime().start(&spec.id).await.ok();
                let exit = within("exit", bench.runtime().wait(&spec.id)).await.expect("wait");
                assert_ne!(exit.code, Some(0), "{id}");
            }
        }
    }
}
