//! Tests the stop command of cluster-containers.service on real containers. Needs root and the Debian package
//! busybox-static.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Instant;

use cluster_daemon::DataDirLock;
use cluster_runtime::contract::{EmbeddedFixture, RuntimeFixture};
use cluster_runtime::{
    ContainerExit, ContainerId, ContainerSpec, ContainerState, EmbeddedConfig, EmbeddedRuntime,
    Mount, Runtime,
};

/// Shell code that signals readiness, and then loops until a trap exits.
const WAIT_SCRIPT: &str = "touch /out/$NAME.up; while :; do sleep 0.05; done";

/// Links the worker and the shim into one directory, as the packages install them.
fn install_binaries(dir: &Path) {
    let binaries = [
        (env!("CARGO_BIN_EXE_cluster-worker"), "cluster-worker"),
        (env!("CARGO_BIN_EXE_cluster-worker-shim"), "cluster-shim"),
    ];
    for (binary, name) in binaries {
        fs::hard_link(binary, dir.join(name)).unwrap();
    }
}

fn container_spec(
    bench: &EmbeddedFixture,
    name: &str,
    script: &str,
    labels: &[(&str, &str)],
) -> ContainerSpec {
    let mut spec = ContainerSpec::new(ContainerId::new(name).unwrap(), bench.image());
    spec.entrypoint =
        Some(["sh", "-c", &format!("{script}; {WAIT_SCRIPT}")].map(str::to_owned).into());
    spec.env = vec![("NAME".to_owned(), name.to_owned())];
    spec.mounts =
        vec![Mount::Bind { source: bench.scratch_dir(), target: "/out".into(), ro: false }];
    spec.labels =
        labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    spec
}

async fn exit_status(runtime: &EmbeddedRuntime, name: &str) -> ContainerExit {
    match runtime.inspect(&ContainerId::new(name).unwrap()).await.unwrap().unwrap().state {
        ContainerState::Exited(exit) => exit,
        other => panic!("{name} is {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_container_gets_its_stop_signal_and_grace_period() {
    let bench = EmbeddedFixture::new_unopened(
        env!("CARGO_BIN_EXE_cluster-worker-shim"),
        Default::default(),
    );
    // Use the build directory, because hard links cannot cross file systems.
    let build_dir = Path::new(env!("CARGO_BIN_EXE_cluster-worker")).parent().unwrap();
    let dir = tempfile::tempdir_in(build_dir).unwrap();
    install_binaries(dir.path());
    // Use the same directory layout as the worker.
    let data_dir = bench.config().state_dir.parent().unwrap().to_owned();
    let run_dir = data_dir.join("r");
    let config = EmbeddedConfig { run_dir: run_dir.join("shim"), ..bench.config().clone() };
    let runtime = EmbeddedRuntime::open(config.clone()).unwrap();

    let log_command = |signal: &str| format!("echo {signal} >> /out/$NAME");
    let graceful_script = format!(
        "trap '{}' TERM; trap '{}; sleep 1; {}; exit 0' INT",
        log_command("TERM"),
        log_command("INT"),
        log_command("clean")
    );
    let ignores_term = format!("trap '{}' TERM", log_command("TERM"));
    let specs = [
        container_spec(
            &bench,
            "database",
            &graceful_script,
            &[("cluster.stop-signal", "SIGINT"), ("cluster.stop-grace-ms", "60000")],
        ),
        container_spec(&bench, "stubborn", &ignores_term, &[("cluster.stop-grace-ms", "300")]),
    ];
    for spec in &specs {
        runtime.create(spec).await.unwrap();
        runtime.start(&spec.id).await.unwrap();
        let ready_marker = bench.scratch_dir().join(format!("{}.up", spec.id));
        let started = Instant::now();
        while !ready_marker.exists() {
            assert!(
                started.elapsed() < crate::mock_manager::HANG_TIMEOUT,
                "{} does not start",
                spec.id
            );
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }
    drop(runtime);

    let socket = dir.path().join("notify");
    let systemd = UnixDatagram::bind(&socket).unwrap();
    let mut command = Command::new(dir.path().join("cluster-worker"));
    command.arg("stop-containers").env("NOTIFY_SOCKET", &socket);
    command.env("CLUSTER_WORKER_DATA_DIR", &data_dir).env("CLUSTER_WORKER_RUN_DIR", &run_dir);
    command.env("CLUSTER_WORKER_CGROUP_PARENT", &config.cgroup_parent);
    // In production, the command also inherits the daemon's settings, because both read the same environment files.
    command.env("CLUSTER_WORKER_LABEL", "a=b").env("CLUSTER_WORKER_MESH_PORT", "7201");
    let run_command = |mut command: Command| async move {
        let output = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        let Output { status, stderr, .. } = output;
        (status.code(), String::from_utf8_lossy(&stderr).into_owned())
    };

    let lock = DataDirLock::acquire(&data_dir).unwrap();
    let mut while_locked = Command::new(command.get_program());
    while_locked.args(command.get_args());
    while_locked.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let (code, stderr) = run_command(while_locked).await;
    assert!(code == Some(1) && stderr.contains("systemctl stop cluster-containers"), "{stderr}");
    assert!(stderr.contains("SIGUSR1"), "{stderr}");
    drop(lock);

    let (code, stderr) = run_command(command).await;
    assert_eq!(code, Some(0), "{stderr}");
    let logged = |name: &str| fs::read_to_string(bench.scratch_dir().join(name)).unwrap();
    assert_eq!(logged("database"), "INT\nclean\n", "{stderr}");
    assert_eq!(logged("stubborn"), "TERM\n", "{stderr}");
    let mut bytes = [0; 256];
    let count = systemd.recv(&mut bytes).unwrap();
    assert_eq!(String::from_utf8_lossy(&bytes[..count]), "EXTEND_TIMEOUT_USEC=30000000\n");

    // A worker that starts later can read the exit statuses, and can see that the shutdown caused them.
    assert!(data_dir.join("tasks/database/halted").exists());
    let runtime = EmbeddedRuntime::open(config).unwrap();
    runtime.recover().await.unwrap();
    assert_eq!(exit_status(&runtime, "database").await.code, Some(0));
    assert_eq!(exit_status(&runtime, "stubborn").await.signal, Some(9));
    drop(runtime);
    bench.clean_up().await;
}
