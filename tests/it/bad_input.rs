//! Invalid input causes a clear error that names the field and the fix, and leaves no partial state.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::{Cluster, install, until};

#[test]
fn invalid_service_specs_are_rejected_naming_the_field() {
    let cluster = Cluster::up("bad", 1, 1);
    let long = "n".repeat(500);
    let create = |args: &[&str]| {
        let mut all = vec!["service", "create", "--detach"];
        all.extend(args);
        cluster.ctl(&all)
    };
    let file = tempfile::NamedTempFile::new().expect("a file");
    let lines: String =
        (0..50).map(|number| format!("BIG{number}={}\n", "x".repeat(100 * 1024))).collect();
    std::fs::write(file.path(), lines).expect("5 MB of environment");
    let path = file.path().display().to_string();
    let environment = ["--name", "env", "--env-file", path.as_str(), "web:1"];
    let cases: &[(&[&str], &str)] = &[
        (&["--name", "a", "--replicas", "-1", "web:1"], "replicas"),
        (&["--name", "a", "--replicas", "1000000000", "web:1"], "replicas"),
        (&["--name", "a", "--publish", "0:80", "web:1"], "port"),
        (&["--name", "a", "--publish", "70000:80", "web:1"], "port"),
        (&["--name", "a", "--publish", "80:0", "web:1"], "port"),
        (&["--name", "a", "--limit-memory", "1M", "web:1"], "memory"),
        (&["--name", "with space", "web:1"], "name"),
        (&["--name", "new\nline", "web:1"], "name"),
        (&["--name", &long, "web:1"], "name"),
        (&["--name", "a", "--constraint", "rack=a", "web:1"], "constraint"),
        (&["--name", "a", "--mount", "type=bind,source=rel,target=/x", "web:1"], "mount"),
        (&["--name", "a", "--restart-condition", "sometimes", "web:1"], "restart-condition"),
        (&environment, "env"),
    ];
    for (args, expected) in cases {
        let output = create(args);
        assert!(output.code == 1 || output.code == 2, "{output:?}");
        assert!(
            output.stderr.to_lowercase().contains(expected),
            "does not name `{expected}`: {}",
            output.stderr
        );
    }
    assert_eq!(
        cluster.json(&["service", "ls"]).as_array().map(Vec::len),
        Some(0),
        "a rejected spec created a service"
    );

    cluster.ctl_ok(&["service", "create", "--name", "twice", "web:1"]);
    cluster.ctl_fails(
        1,
        &["E0103", "twice"],
        &["service", "create", "--detach", "--name", "twice", "web:1"],
    );

    // For an image that does not exist, the task is rejected with the reason, and `service create` fails.
    let output = cluster.ctl(&["service", "create", "--name", "ghost", "127.0.0.1:1/nothing:1"]);
    assert_eq!(output.code, 1, "{output:?}");
    assert!(output.stderr.contains("nothing:1"), "{}", output.stderr);
    cluster.ctl_ok(&["service", "rm", "ghost"]);
}

#[test]
fn invalid_tokens_ports_and_garbage_are_harmless() {
    let cluster = Cluster::up("tok", 1, 1);
    let worker = install::bin_dir().join("cluster-worker");
    let manager = format!("{}:7100", cluster.address("manager-1"));
    let join = |token: &str| {
        let data = tempfile::tempdir().expect("a directory");
        let argv = [
            worker.display().to_string(),
            "--data-dir".into(),
            data.path().display().to_string(),
            "--join".into(),
            manager.clone(),
            "--token".into(),
            token.to_owned(),
            "--name".into(),
            "stranger".into(),
            "--advertise".into(),
            "127.0.0.1".into(),
        ];
        let output =
            cluster.lab().exec_output(ExecTarget::Client, &argv).expect("the worker starts");
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let worker_token = cluster.ctl_ok(&["cluster", "token", "--role", "worker", "--quiet"]);
    let manager_token = cluster.ctl_ok(&["cluster", "token", "--role", "manager", "--quiet"]);
    for (token, says) in [("nonsense", "token"), (manager_token.trim(), "worker")] {
        let (code, stderr) = join(token);
        assert!(matches!(code, Some(1 | 2)), "{code:?}: {stderr}");
        assert!(stderr.contains(says), "{stderr}");
    }
    cluster.ctl_ok(&["cluster", "token", "--role", "worker", "--rotate", "--quiet"]);
    let (code, stderr) = join(worker_token.trim());
    assert_eq!(code, Some(1), "{stderr}");
    assert!(stderr.contains("rotated"), "{stderr}");

    // The cluster keeps working after garbage was sent to every listening port.
    for (node, port) in [("manager-1", 7100), ("worker-1", 7101)] {
        let address = cluster.address(node);
        let sent = cluster.lab().in_netns(ExecTarget::Client, move || {
            for _ in 0..20 {
                let Ok(mut stream) = TcpStream::connect(SocketAddr::from((address, port))) else {
                    continue;
                };
                let _ = stream.set_read_timeout(Some(Duration::from_millis(500)));
                let _ = stream.write_all(&[0xff; 4096]);
                let _ = stream.write_all(b"GET / HTTP/1.1\r\n\r\n");
                let _ = stream.read(&mut [0; 64]);
            }
        });
        sent.expect("garbage was sent");
    }
    cluster.ctl_ok(&["service", "create", "--name", "still", "web:1"]);

    // Pointed at a worker's port, clusterctl reports that no manager is reachable.
    let text = std::fs::read_to_string(cluster.lab().client_context_file()).expect("the context");
    let wrong = text.replace(&manager, &format!("{}:7101", cluster.address("worker-1")));
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(file.path(), wrong).expect("the file is written");
    let output = cluster.ctl_with(ExecTarget::Client, file.path(), &["service", "ls"]);
    assert_eq!(output.code, 3, "{output:?}");
}

#[test]
fn image_is_pulled_from_a_registry() {
    let cluster = Cluster::without_images("reg", 1, 2, |options| {
        // The registry listens inside the lab without TLS, which workers must allow explicitly.
        options.worker_args.extend(["--insecure-registry".into(), "10.77.0.2:5000".into()]);
    });
    let registry = DockerRegistry::start(&cluster);
    registry.push(&install::web_archive());
    cluster.ctl_ok(&[
        "service",
        "create",
        "--name",
        "web",
        "--replicas",
        "2",
        "--publish",
        "80:80",
        &registry.image_reference("web:1"),
    ]);
    cluster.wait_running("web", 2, SHORT_TIMEOUT);
    // When the registry stops, running tasks are unaffected, and tasks that need a pull report why they are waiting.
    drop(registry);
    assert_eq!(cluster.running("web").len(), 2);
    cluster.ctl_ok(&["service", "create", "--detach", "--name", "late", "10.77.0.2:5000/web:2"]);
    until("the reason", SHORT_TIMEOUT, || {
        let tasks = cluster.tasks("late");
        let names_registry = tasks.iter().any(|task| task.error.contains("10.77.0.2:5000"));
        if names_registry { Ok(()) } else { Err(format!("{tasks:?}")) }
    });
}

use registry::DockerRegistry;

pub mod registry {
    //! Runs Debian's `docker-registry` in the lab's client namespace.

    use std::path::Path;
    use std::process::Child;

    use super::*;

    pub struct DockerRegistry {
        child: Child,
        dir: tempfile::TempDir,
    }

    impl DockerRegistry {
        pub fn start(cluster: &Cluster) -> Self {
            let dir = tempfile::tempdir().expect("a directory");
            let config = dir.path().join("config.yml");
            let text = format!(
                "version: 0.1\nlog: {{level: error}}\nstorage:\n  filesystem: {{rootdirectory: {}}}\nhttp:\n  addr: 10.77.0.2:5000\n",
                dir.path().join("data").display()
            );
            std::fs::write(&config, text).expect("the configuration");
            let program = cluster_test_programs::require("docker-registry");
            let argv = [program, "serve".into(), config.display().to_string()];
            let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("a command");
            let log = std::fs::File::create(dir.path().join("access.log")).expect("a log");
            let child = command.stdout(log).spawn().expect("docker-registry starts");
            let registry = Self { child, dir };
            until("the registry responds", SHORT_TIMEOUT, || {
                cluster.get([10, 77, 0, 2].into(), 5000, "/v2/")
            });
            registry
        }

        /// Copies the images of an archive directly into the registry's storage directory.
        pub fn push(&self, archive: &Path) {
            let unpacked = self.dir.path().join("archive");
            std::fs::create_dir_all(&unpacked).expect("a directory");
            let status = std::process::Command::new("tar")
                .arg("-xf")
                .arg(archive)
                .arg("-C")
                .arg(&unpacked)
                .status();
            assert!(status.expect("tar runs").success());
            crate::bad_input::layout::install(&unpacked, &self.dir.path().join("data"));
        }

        /// Returns the number of requests whose line in the access log contains the text.
        pub fn request_count(&self, text: &str) -> usize {
            let log = std::fs::read_to_string(self.dir.path().join("access.log"));
            log.expect("the access log").matches(text).count()
        }

        pub fn image_reference(&self, name: &str) -> String {
            format!("10.77.0.2:5000/{name}")
        }
    }

    impl Drop for DockerRegistry {
        fn drop(&mut self) {
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

mod layout {
    //! Fills the registry's storage directory from an OCI image layout.

    use std::fs;
    use std::path::Path;

    use serde_json::Value;

    pub fn install(layout: &Path, storage: &Path) {
        let root = storage.join("docker/registry/v2");
        let repository = root.join("repositories/web");
        let blobs = layout.join("blobs/sha256");
        for entry in fs::read_dir(&blobs).expect("blobs") {
            let path = entry.expect("an entry").path();
            let hex = path.file_name().expect("a name").to_string_lossy().into_owned();
            let blob = root.join("blobs/sha256").join(&hex[..2]).join(&hex);
            fs::create_dir_all(&blob).expect("a directory");
            fs::copy(&path, blob.join("data")).expect("a blob");
            write_link(&repository.join("_layers/sha256").join(&hex), &hex);
        }
        let index: Value =
            serde_json::from_slice(&fs::read(layout.join("index.json")).expect("index.json"))
                .expect("JSON");
        for manifest in index["manifests"].as_array().expect("manifests") {
            let hex = manifest["digest"]
                .as_str()
                .expect("a digest")
                .trim_start_matches("sha256:")
                .to_owned();
            let name =
                manifest["annotations"]["io.containerd.image.name"].as_str().unwrap_or_default();
            let tag = name.rsplit(':').next().expect("a tag");
            write_link(&repository.join("_manifests/revisions/sha256").join(&hex), &hex);
            let tags = repository.join("_manifests/tags").join(tag);
            write_link(&tags.join("current"), &hex);
            write_link(&tags.join("index/sha256").join(&hex), &hex);
        }
    }

    fn write_link(dir: &Path, hex: &str) {
        fs::create_dir_all(dir).expect("a directory");
        fs::write(dir.join("link"), format!("sha256:{hex}")).expect("a link");
    }
}
