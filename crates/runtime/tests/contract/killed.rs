//! Kills the process that owns the runtime (the *agent*, which stands in for the worker) with SIGKILL at many points of
//! its work, and checks that a new runtime recovers.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use cluster_runtime::contract::{BenchIsolation, EmbeddedFixture, RuntimeFixture};
use cluster_runtime::{
    ContainerId, ContainerSpec, EmbeddedConfig, EmbeddedRuntime, ImageRoot, Runtime, Signal,
};

use crate::SHIM;

const STATE_ENV: &str = "CLUSTER_RUNTIME_TEST_STATE";
const LAYER_ENV: &str = "CLUSTER_RUNTIME_TEST_LAYER";
const CGROUP_ENV: &str = "CLUSTER_RUNTIME_TEST_CGROUP";
const BACKEND_ENV: &str = "CLUSTER_RUNTIME_TEST_BACKEND";

/// Delays between the agent's first action and the kill. One iteration of the agent's loop takes about as long as the
/// last delay.
const KILL_DELAYS_MS: [u64; 12] = [0, 3, 8, 14, 20, 26, 33, 40, 50, 60, 75, 95];

fn isolation(backend: &str) -> BenchIsolation {
    if backend == "builtin" {
        BenchIsolation::default()
    } else {
        BenchIsolation::external(backend, &[])
    }
}

fn spec(id: &str, layer: PathBuf) -> ContainerSpec {
    let image = ImageRoot { name: "busybox".into(), layers: vec![layer], ..ImageRoot::default() };
    let mut spec = ContainerSpec::new(ContainerId::new(id).expect("id"), image);
    spec.args = Some(["sh", "-c", "sleep 600"].map(str::to_owned).to_vec());
    spec
}

/// This is not a test, but the agent process that the tests below start and kill. It keeps the container `old` running,
/// and repeatedly creates, starts and removes the container `new`.
#[tokio::test]
#[ignore = "started by the tests that kill it"]
async fn agent_process() {
    let Ok(base_dir) = std::env::var(STATE_ENV) else { return };
    let var = |name| std::env::var(name).expect("set by the test");
    let mut config = EmbeddedConfig::with_base_dir(base_dir.as_ref(), var(CGROUP_ENV));
    config.shim_path = Some(SHIM.into());
    isolation(&var(BACKEND_ENV)).apply_to(&mut config);
    let runtime = EmbeddedRuntime::open(config).expect("open");
    runtime.recover().await.expect("recover");
    eprintln!("agent ready");
    let old = spec("old", var(LAYER_ENV).into());
    let new = spec("new", var(LAYER_ENV).into());
    loop {
        let cycle_new = async {
            runtime.create(&new).await?;
            runtime.start(&new.id).await?;
            runtime.remove(&new.id, true).await
        };
        let keep_old = async {
            runtime.create(&old).await?;
            runtime.start(&old.id).await
        };
        let (cycle_result, keep_result) = tokio::join!(cycle_new, keep_old);
        cycle_result.expect("replace");
        keep_result.expect("keep");
    }
}

async fn assert_recovers_after_kills(backend: &str) {
    let bench = EmbeddedFixture::new_unopened(SHIM, isolation(backend));
    let layer = bench.image().layers[0].clone();
    let base_dir = bench.config().state_dir.parent().expect("parent").to_owned();
    for delay_ms in KILL_DELAYS_MS {
        let mut agent = Command::new(std::env::current_exe().expect("own path"))
            .args(["killed::agent_process", "--exact", "--ignored", "--nocapture"])
            .env(STATE_ENV, &base_dir)
            .env(LAYER_ENV, &layer)
            .env(CGROUP_ENV, &bench.config().cgroup_parent)
            .env(BACKEND_ENV, backend)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("start the agent");
        let mut stderr_lines = BufReader::new(agent.stderr.take().expect("stderr")).lines();
        assert!(
            stderr_lines.any(|line| line.is_ok_and(|line| line == "agent ready")),
            "the agent started"
        );
        // This sleep only varies the time of the kill. The assertions must hold for any delay.
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        agent.kill().expect("kill the agent");
        agent.wait().expect("reap the agent");

        let runtime = bench.reopen();
        let start = std::time::Instant::now();
        let recovered = runtime.recover().await.expect("recover");
        // Recovery waits 10 s for a stuck shim, so finishing sooner shows that no shim was stuck.
        assert!(start.elapsed() < Duration::from_secs(9), "recovery took {:?}", start.elapsed());
        assert!(
            recovered.iter().all(|container| container.state.exit().is_none() || container.id.as_str() == "new"),
            "{recovered:?}"
        );
        for name in ["old", "new"] {
            // Like the worker, create (or find) and start every container that should be running.
            let spec = spec(name, layer.clone());
            if recovered
                .iter()
                .any(|container| container.id == spec.id && container.state.exit().is_some())
            {
                runtime.remove(&spec.id, false).await.expect("remove");
            }
            runtime.create(&spec).await.expect("create");
            runtime.start(&spec.id).await.expect("start");
        }
        assert_eq!(runtime.list(&BTreeMap::new()).await.expect("list").len(), 2);
        runtime
            .stop(&spec("new", layer.clone()).id, Signal::KILL, Duration::ZERO)
            .await
            .expect("stop");
        runtime.remove(&spec("new", layer.clone()).id, false).await.expect("remove");
        let remaining: Vec<_> = fs::read_dir(&bench.config().state_dir)
            .expect("read")
            .flatten()
            .map(|e| e.file_name())
            .collect();
        assert_eq!(remaining, ["old"], "after {delay_ms} ms");
        bench.simulate_crash();
    }
    bench.clean_up().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn libcontainer_recovers_after_agent_is_killed() {
    assert_recovers_after_kills("builtin").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runc_recovers_after_agent_is_killed() {
    assert_recovers_after_kills("runc").await;
}
