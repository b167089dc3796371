//! What cluster-containers.service runs when it is stopped, on real containers. Needs root and the Debian
//! package busybox-static.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Instant;

use cluster_daemon::DataDirLock;
use cluster_runtime::contract::{Bench, EmbeddedBench};
use cluster_runtime::{
    Backend, ContainerId, ContainerSpec, EmbeddedConfig, EmbeddedRuntime, Exit, Mount, Runtime,
    State,
};

/// Says that it is ready, then goes on until a trap ends it.
const WAIT: &str = "touch /out/$NAME.up; while :; do sleep 0.05; done";

/// The worker and the shim side by side, as packages install them.
fn programs(folder: &Path) {
    let built = [
        (env!("CARGO_BIN_EXE_cluster-worker"), "cluster-worker"),
        (env!("CARGO_BIN_EXE_cluster-worker-shim"), "cluster-shim"),
    ];
    for (program, name) in built {
        fs::hard_link(program, folder.join(name)).unwrap();
    }
}

fn container(
    bench: &EmbeddedBench,
    name: &str,
    script: &str,
    labels: &[(&str, &str)],
) -> ContainerSpec {
    let mut spec = ContainerSpec::new(ContainerId::new(name).unwrap(), bench.image());
    spec.entrypoint = Some(["sh", "-c", &format!("{script}; {WAIT}")].map(str::to_owned).into());
    spec.env = vec![("NAME".to_owned(), name.to_owned())];
    spec.mounts = vec![Mount::Bind { source: bench.scratch(), target: "/out".into(), ro: false }];
    spec.labels =
        labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    spec
}

async fn exit(runtime: &EmbeddedRuntime, name: &str) -> Exit {
    match runtime.inspect(&ContainerId::new(name).unwrap()).await.unwrap().unwrap().state {
        State::Exited(exit) => exit,
        other => panic!("{name} is {other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_container_gets_its_own_signal_and_time() {
    let bench =
        EmbeddedBench::prepare(env!("CARGO_BIN_EXE_cluster-worker-shim"), Backend::default());
    // Beside what was built: links do not lead to other file systems.
    let built = Path::new(env!("CARGO_BIN_EXE_cluster-worker")).parent().unwrap();
    let folder = tempfile::tempdir_in(built).unwrap();
    programs(folder.path());
    // Where the worker would have them.
    let data = bench.config().state_dir.parent().unwrap().to_owned();
    let run = data.join("r");
    let config = EmbeddedConfig { run_dir: run.join("shim"), ..bench.config().clone() };
    let runtime = EmbeddedRuntime::open(config.clone()).unwrap();

    let log = |signal: &str| format!("echo {signal} >> /out/$NAME");
    let polite = format!(
        "trap '{}' TERM; trap '{}; sleep 1; {}; exit 0' INT",
        log("TERM"),
        log("INT"),
        log("clean")
    );
    let stubborn = format!("trap '{}' TERM", log("TERM"));
    let specs = [
        container(
            &bench,
            "database",
            &polite,
            &[("cluster.stop-signal", "SIGINT"), ("cluster.stop-grace-ms", "60000")],
        ),
        container(&bench, "stubborn", &stubborn, &[("cluster.stop-grace-ms", "300")]),
    ];
    for spec in &specs {
        runtime.create(spec).await.unwrap();
        runtime.start(&spec.id).await.unwrap();
        let up = bench.scratch().join(format!("{}.up", spec.id));
        let started = Instant::now();
        while !up.exists() {
            assert!(started.elapsed() < crate::manager::SOON, "{} does not start", spec.id);
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }
    drop(runtime);

    let socket = folder.path().join("notify");
    let manager = UnixDatagram::bind(&socket).unwrap();
    let mut command = Command::new(folder.path().join("cluster-worker"));
    command.arg("stop-containers").env("NOTIFY_SOCKET", &socket);
    command.env("CLUSTER_WORKER_DATA_DIR", &data).env("CLUSTER_WORKER_RUN_DIR", &run);
    command.env("CLUSTER_WORKER_CGROUP_PARENT", &config.cgroup_parent);
    // Settings of the daemon are in the same files.
    command.env("CLUSTER_WORKER_LABEL", "a=b").env("CLUSTER_WORKER_MESH_PORT", "7201");
    let stop = |mut command: Command| async move {
        let ended = tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap();
        let Output { status, stderr, .. } = ended;
        (status.code(), String::from_utf8_lossy(&stderr).into_owned())
    };

    let lock = DataDirLock::acquire(&data).unwrap();
    let mut early = Command::new(command.get_program());
    early.args(command.get_args());
    early.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
    let (code, said) = stop(early).await;
    assert!(code == Some(1) && said.contains("systemctl stop cluster-containers"), "{said}");
    assert!(said.contains("SIGUSR1"), "{said}");
    drop(lock);

    let (code, said) = stop(command).await;
    assert_eq!(code, Some(0), "{said}");
    let logged = |name: &str| fs::read_to_string(bench.scratch().join(name)).unwrap();
    assert_eq!(logged("database"), "INT\nclean\n", "{said}");
    assert_eq!(logged("stubborn"), "TERM\n", "{said}");
    let mut bytes = [0; 256];
    let count = manager.recv(&mut bytes).unwrap();
    assert_eq!(String::from_utf8_lossy(&bytes[..count]), "EXTEND_TIMEOUT_USEC=30000000\n");

    // A worker that starts later learns how they ended, and that they did not do so by themselves.
    assert!(data.join("tasks/database/halted").exists());
    let runtime = EmbeddedRuntime::open(config).unwrap();
    runtime.recover().await.unwrap();
    assert_eq!(exit(&runtime, "database").await.code, Some(0));
    assert_eq!(exit(&runtime, "stubborn").await.signal, Some(9));
    drop(runtime);
    bench.clear().await;
}
