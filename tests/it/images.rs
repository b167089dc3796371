//! Images from archives and registries. An unusable image is rejected with an error that names it, and leaves nothing
//! on the node.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use cluster_lab::{ExecTarget, LabOptions};
use cluster_registries::{ImageCatalog, MockRegistry, RegistrySockets, StubResponse};
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::image::{TestImage, blob_file, digest, load_programs, native_architecture, tar};
use cluster_tests::{Cluster, CommandOutput, eventually, install, until};

/// Returns an architecture that differs from the host's.
fn foreign_architecture() -> &'static str {
    if native_architecture() == "arm64" { "amd64" } else { "arm64" }
}

/// Runs `cluster-worker image VERB` on worker-1.
fn run_image_command(cluster: &Cluster, verb: &str, archive: Option<&Path>) -> CommandOutput {
    let worker = install::bin_dir().join("cluster-worker").display().to_string();
    let data = cluster.lab().data_path("worker-1").display().to_string();
    let mut argv = vec![worker, "image".into(), verb.to_owned(), "--data-dir".into(), data];
    argv.extend(archive.map(|path| path.display().to_string()));
    let output =
        cluster.lab().exec_output(ExecTarget::Node("worker-1"), &argv).expect("the process starts");
    CommandOutput::from(output)
}

fn corrupt_layer(layer: &[u8]) -> Vec<u8> {
    let mut layer = layer.to_vec();
    layer[600] ^= 1;
    layer
}

#[test]
fn invalid_archives_are_rejected_with_the_cause() {
    let cluster = Cluster::without_images("arch", 1, 1, |_| {});
    let dir = tempfile::tempdir_in(install::lab_base()).expect("a directory");
    let valid_image = TestImage::native(tar(&[("hello", b"world")]));
    let build =
        |name: &str, image: &TestImage, change: &dyn Fn(&mut std::collections::BTreeMap<_, _>)| {
            let path = dir.path().join(format!("{name}.tar"));
            image.write_archive(&path, "docker.io/library/bad:1", change);
            path
        };
    let write = |name: &str, bytes: &[u8]| -> PathBuf {
        let path = dir.path().join(name);
        std::fs::write(&path, bytes).expect("the file is written");
        path
    };
    let layer = blob_file(&valid_image.layer);
    let traversal = TestImage::native(tar(&[("../../../../var/tmp/cluster-evil", b"evil")]));
    let foreign = TestImage::new(foreign_architecture(), valid_image.layer.clone());
    let valid = std::fs::read(build("whole", &valid_image, &|_| {})).expect("the archive");
    let cases: &[(PathBuf, &[&str])] = &[
        (dir.path().join("absent.tar"), &["absent.tar"]),
        (write("empty.tar", b""), &["malformed"]),
        (write("garbage.tar", &[0xff; 5000]), &["malformed"]),
        (write("cut.tar", &valid[..valid.len() / 2]), &["malformed"]),
        (
            build("climbing", &traversal, &|_| {}),
            &["unsafe path", "../../../../var/tmp/cluster-evil"],
        ),
        (
            build("member", &valid_image, &|files| {
                files.insert("../cluster-evil".into(), b"evil".to_vec());
            }),
            &["unsafe path", "../cluster-evil"],
        ),
        (
            build("corrupt", &valid_image, &|files| {
                files.insert(layer.clone(), corrupt_layer(&valid_image.layer));
            }),
            &["digest", "corrupt"],
        ),
        (
            build("incomplete", &valid_image, &|files| {
                files.remove(&layer);
            }),
            &["malformed", &digest(&valid_image.layer)[7..19]],
        ),
        (
            build("foreign", &foreign, &|_| {}),
            &["bad:1", foreign_architecture(), native_architecture()],
        ),
    ];
    for (path, expected) in cases {
        let output = run_image_command(&cluster, "load", Some(path));
        assert_eq!(output.code, 1, "{}: {output:?}", path.display());
        for text in *expected {
            let name = path.display();
            assert!(
                output.stderr.contains(text),
                "{name} does not contain `{text}`: {}",
                output.stderr
            );
        }
        assert_eq!(
            run_image_command(&cluster, "ls", None).stdout.trim(),
            "",
            "{} was partially loaded",
            path.display()
        );
    }
    assert!(!Path::new("/var/tmp/cluster-evil").exists(), "a path escaped the image store");
    let output = run_image_command(&cluster, "load", Some(&dir.path().join("whole.tar")));
    assert_eq!(output.code, 0, "{output:?}");
    assert!(run_image_command(&cluster, "ls", None).stdout.contains("bad:1"));
}

pub const REGISTRY: &str = "10.77.0.2:5000";

/// Starts a mock registry that the lab's nodes can reach. They must be configured with [`allow_insecure_registry`].
pub fn start_registry(cluster: &Cluster, kind: &str, images: ImageCatalog) -> MockRegistry {
    let address: SocketAddr = REGISTRY.parse().expect("an address");
    let sockets =
        cluster.lab().in_netns(ExecTarget::Client, move || RegistrySockets::bind(address));
    MockRegistry::serve(kind, images, sockets.expect("the client's namespace").expect("free ports"))
}

pub fn allow_insecure_registry(options: &mut LabOptions) {
    options.worker_args.extend(["--insecure-registry".into(), REGISTRY.into()]);
}

/// The typical first use: the nodes have no images, and the image is on Docker Hub.
#[test]
fn docker_hub_image_serves_on_every_worker() {
    let cluster = Cluster::without_images("hub", 1, 2, allow_insecure_registry);
    let archive = std::fs::read(install::web_archive()).expect("the archive");
    let hub = start_registry(
        &cluster,
        "hub",
        ImageCatalog::from_archive(&archive).expect("the archive's images"),
    );
    let image = format!("{REGISTRY}/library/web:1");
    let create = ["service", "create", "--name", "web", "--replicas", "2", "--publish", "80:80"];
    cluster.ctl_ok(&[&create[..], &[image.as_str()]].concat());
    for worker in ["worker-1", "worker-2"] {
        // `create` waits for the tasks, not for their endpoints to reach every worker. Until then, a worker resets
        // connections to the published port.
        let address = cluster.address(worker);
        let ((status, _), _) = until(worker, HANG_TIMEOUT, || cluster.get(address, 80, "/"));
        assert_eq!(status, 200, "{worker}");
    }
    assert!(hub.credential_leaks().is_empty(), "{:?}", hub.credential_leaks());
}

#[test]
fn corrupt_or_missing_registry_image_is_rejected() {
    let cluster = Cluster::without_images("liar", 1, 1, allow_insecure_registry);
    let registry = start_registry(&cluster, "distribution2", ImageCatalog::default());
    let offer = |name: &str, image: &TestImage| {
        let blobs = [image.layer.as_slice(), image.config.as_slice()];
        registry.add_image(&format!("{name}:1"), &image.manifest, blobs);
        format!("{REGISTRY}/{name}:1")
    };
    let override_body =
        |path: &str, body: &[u8]| registry.stub_response(path, StubResponse::Body(body.to_vec()));
    let valid_image = TestImage::native(tar(&[("hello", b"world")]));
    let foreign = TestImage::new(foreign_architecture(), valid_image.layer.clone());
    let traversal = TestImage::native(tar(&[("../../cluster-evil", b"evil")]));

    let bad_layer = offer("layer", &valid_image);
    override_body(
        &format!("/v2/layer/blobs/{}", digest(&valid_image.layer)),
        &corrupt_layer(&valid_image.layer),
    );
    // This case needs its own image, because the node caches blobs that it has received intact.
    let fresh = TestImage::native(tar(&[("hello", b"config")]));
    let bad_config = offer("config", &fresh);
    override_body(&format!("/v2/config/blobs/{}", digest(&fresh.config)), &foreign.config);
    // The registry returns a manifest that does not match the requested digest.
    override_body(&format!("/v2/other/manifests/{}", digest(b"asked for")), &valid_image.manifest);
    let other = format!("10.77.0.2:5000/other@{}", digest(b"asked for"));
    let garbled = offer("garbled", &valid_image);
    override_body("/v2/garbled/manifests/1", b"{\"schemaVersion\": ");
    let foreign = offer("foreign", &foreign);
    let traversal = offer("climbing", &traversal);
    let cases: &[(&str, &str, &[&str])] = &[
        ("layer", &bad_layer, &["digest"]),
        ("config", &bad_config, &["digest"]),
        ("other", &other, &["digest"]),
        ("garbled", &garbled, &["10.77.0.2:5000"]),
        ("foreign", &foreign, &["foreign:1", foreign_architecture()]),
        ("climbing", &traversal, &["unsafe path"]),
        ("absent", "10.77.0.2:5000/absent:1", &["absent:1", "check the name"]),
    ];
    for (name, reference, expected) in cases {
        let output = cluster.ctl(&["service", "create", "--name", name, reference]);
        assert_eq!(output.code, 1, "{name}: {output:?}");
        for text in *expected {
            assert!(
                output.stderr.contains(text),
                "{name} does not contain `{text}`: {}",
                output.stderr
            );
        }
        let tasks = cluster.tasks(name);
        assert!(tasks.iter().all(|task| !task.is_running()), "{tasks:?}");
        assert!(tasks.iter().any(|task| task.observed == "rejected"), "{tasks:?}");
        cluster.ctl_ok(&["service", "rm", name]);
    }
    eventually("no partial image is left", cluster_tests::cluster::SHORT_TIMEOUT, || {
        run_image_command(&cluster, "ls", None).stdout.trim().is_empty()
    });
    assert!(!Path::new("/var/tmp/cluster-evil").exists(), "a path escaped the image store");
}

/// After a tag is loaded again, new tasks still run the image that the service was created with, and so does a
/// rollback.
#[test]
fn reloading_a_tag_does_not_change_running_services() {
    let cluster = Cluster::without_images("reload", 1, 2, |_| {});
    let (old, new) = ("/usr/bin/getent", "/usr/bin/env");
    let assert_tasks_have = |program: &str| {
        let tasks = cluster.running("app");
        assert_eq!(tasks.len(), 2, "{tasks:?}");
        for task in tasks {
            cluster.ctl_ok(&["exec", &task.id, "--", "/busybox", "test", "-e", program]);
        }
    };
    load_programs(cluster.lab(), "app:1", &[old]);
    let program = ["--entrypoint", "/busybox", "app:1", "sleep", "1000000"];
    let create = ["service", "create", "--name", "app", "--stop-signal", "KILL"];
    cluster.ctl_ok(&[&create[..], &program].concat());
    load_programs(cluster.lab(), "app:1", &[new]);
    // The second task runs on the other worker, which had no container of the old image.
    cluster.ctl_ok(&["service", "scale", "app=2"]);
    assert_tasks_have(old);
    cluster.ctl_ok(&["service", "update", "--image", "app:1", "app"]);
    assert_tasks_have(new);
    cluster.ctl_ok(&["image", "prune"]);
    cluster.ctl_ok(&["service", "rollback", "app"]);
    assert_tasks_have(old);
}
