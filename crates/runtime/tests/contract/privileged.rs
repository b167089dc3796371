//! Tests of node-wide privilege settings, which apply to all containers on the node.

use cluster_runtime::contract::{EmbeddedFixture, RuntimeFixture};
use cluster_runtime::{ContainerId, ContainerSpec, EmbeddedRuntime, Runtime, RuntimeError};

use crate::SHIM;

#[tokio::test]
async fn privileged_container_requires_allow_privileged() {
    let bench = EmbeddedFixture::new_unopened(SHIM, Default::default());
    let mut config = bench.config().clone();
    config.allow_privileged = false;
    let runtime = EmbeddedRuntime::open(config).expect("open");
    let mut spec = ContainerSpec::new(ContainerId::new("root").expect("id"), bench.image());
    spec.args = Some(vec!["true".into()]);
    spec.options.privileged = true;
    let error = runtime.create(&spec).await.expect_err("refused");
    let RuntimeError::Invalid { source, .. } = &error else { panic!("{error}") };
    assert!(source.to_string().contains("--allow-privileged"), "{source}");
    assert!(error.is_permanent());
    spec.options.privileged = false;
    runtime.create(&spec).await.expect("an unprivileged container is created");
    drop(runtime);
    bench.clean_up().await;
}

#[tokio::test]
async fn node_can_enforce_no_new_privileges() {
    let bench = EmbeddedFixture::new_unopened(SHIM, Default::default());
    let mut config = bench.config().clone();
    config.no_new_privileges = true;
    let runtime = EmbeddedRuntime::open(config).expect("open");
    let mut spec = ContainerSpec::new(ContainerId::new("plain").expect("id"), bench.image());
    let command = ["grep", "-q", "NoNewPrivs:.1", "/proc/self/status"];
    spec.args = Some(command.map(str::to_owned).into());
    runtime.create(&spec).await.expect("create");
    runtime.start(&spec.id).await.expect("start");
    assert_eq!(runtime.wait(&spec.id).await.expect("exit").code, Some(0));
    drop(runtime);
    bench.clean_up().await;
}
