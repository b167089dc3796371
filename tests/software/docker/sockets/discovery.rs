//! Tests service discovery by Traefik and Prometheus, deployed from a Compose file that mounts the Docker socket
//! without an explicit grant.

use std::collections::BTreeSet;
use std::fs;

use cluster_lab::ExecTarget;
use cluster_tests::{Cluster, CommandOutput, install, until};
use serde_json::Value;

use super::{WAIT_TIMEOUT, WORKER, ctl_ok, load_links_image, split_args};

#[test]
fn traefik_and_prometheus_discover_scaled_services() {
    let traefik = install::bin_dir().with_file_name("tools/traefik/bin/traefik");
    let traefik = traefik.canonicalize().expect("Traefik: the suite `docker` installs it");
    let cluster = Cluster::up("docker-discovery", 1, 2);
    load_links_image(cluster.lab());
    let dir = tempfile::tempdir_in(install::lab_base()).unwrap();
    let file = dir.path().join("compose.yaml");
    let text = include_str!("compose.yaml").replace("${TRAEFIK}", traefik.to_str().unwrap());
    let text = text.replace("${PROMETHEUS}", &cluster_test_programs::require("prometheus"));
    fs::write(&file, text).unwrap();
    fs::write(dir.path().join("prometheus.yml"), include_str!("prometheus.yml")).unwrap();
    let file = file.display();
    let deployed = cluster.ctl(&split_args(&format!("stack deploy -c {file} shop")));
    assert_eq!(deployed.code, 0, "{deployed:?}");
    assert!(deployed.stderr.contains("--docker-api view shop_proxy"), "{deployed:?}");

    for replicas in [2, 3] {
        ctl_ok(&cluster, &format!("service scale shop_web={replicas}"));
        let tasks = cluster.wait_running("shop_web", replicas, WAIT_TIMEOUT);
        let ids = tasks.iter().map(|task| task.id.clone()).collect();
        cluster.wait_for_backends(cluster.address(WORKER), 8000, &ids, WAIT_TIMEOUT);
    }

    let ids = cluster.running("shop_plain").into_iter().map(|task| task.id).collect();
    cluster.wait_for_backends(cluster.address(WORKER), 8001, &ids, WAIT_TIMEOUT);

    // Each worker runs its own Prometheus, which sees only that worker's containers.
    let local = cluster.running("shop_web").into_iter().filter(|task| task.node == WORKER).count();
    let expected = [("tasks", 3), ("services", 1), ("nodes", 3), ("containers", local)];
    let url = format!("http://{}:9090/api/v1/targets?state=active", cluster.address(WORKER));
    until("Prometheus has its targets", WAIT_TIMEOUT, || {
        let args = ["curl", "-sS", "--noproxy", "*", "-m", "10", &url];
        let body =
            CommandOutput::from(cluster.lab().exec_output(ExecTarget::Client, &args).unwrap())
                .stdout;
        let targets: Value = serde_json::from_str(&body).map_err(|_| body.clone())?;
        let targets = targets["data"]["activeTargets"].as_array().cloned().unwrap_or_default();
        let found = expected.map(|(job, _)| {
            let job_targets = targets.iter().filter(|target| target["scrapePool"] == job);
            let addresses: BTreeSet<_> =
                job_targets.map(|target| target["labels"]["instance"].as_str()).collect();
            (job, addresses.len())
        });
        if found == expected { Ok(()) } else { Err(format!("{found:?}: {body}")) }
    });

    ctl_ok(&cluster, "service update -d --docker-api manage shop_proxy");
    let diff = cluster.json(&split_args(&format!("stack diff -c {file} shop")));
    assert_eq!(diff["changes"], serde_json::json!([]));
    ctl_ok(&cluster, &format!("stack deploy -c {file} shop"));
    assert!(ctl_ok(&cluster, "service inspect shop_proxy").contains("view (granted manage, but"));
    assert!(
        ctl_ok(&cluster, &format!("stack config -c {file} shop")).contains("/var/run/docker.sock")
    );
}
