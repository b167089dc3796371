//! Traefik and Prometheus, deployed from a Compose file that mounts Docker's socket, with no grant.

use std::collections::BTreeSet;
use std::fs;

use cluster_lab::Place;
use cluster_tests::{Cluster, Ran, install, until};
use serde_json::Value;

use super::{PATIENCE, WORKER, good, load_links, words};

#[test]
fn traefik_and_prometheus_find_services_and_follow_a_scale() {
    let traefik = install::bin_dir().with_file_name("tools/traefik/bin/traefik");
    let traefik = traefik.canonicalize().expect("Traefik: the suite `docker` installs it");
    let cluster = Cluster::up("docker-discovery", 1, 2);
    load_links(cluster.lab());
    let folder = tempfile::tempdir_in(install::lab_base()).unwrap();
    let file = folder.path().join("compose.yaml");
    let text = include_str!("compose.yaml").replace("${TRAEFIK}", traefik.to_str().unwrap());
    let text = text.replace("${PROMETHEUS}", &cluster_test_programs::require("prometheus"));
    fs::write(&file, text).unwrap();
    fs::write(folder.path().join("prometheus.yml"), include_str!("prometheus.yml")).unwrap();
    let file = file.display();
    let deployed = cluster.ctl(&words(&format!("stack deploy -c {file} shop")));
    assert_eq!(deployed.code, 0, "{deployed:?}");
    assert!(deployed.stderr.contains("--docker-api view shop_proxy"), "{deployed:?}");

    for replicas in [2, 3] {
        good(&cluster, &format!("service scale shop_web={replicas}"));
        let tasks = cluster.wait_running("shop_web", replicas, PATIENCE);
        let ids = tasks.iter().map(|task| task.id.clone()).collect();
        cluster.wait_answers(cluster.address(WORKER), 8000, &ids, PATIENCE);
    }

    let ids = cluster.running("shop_plain").into_iter().map(|task| task.id).collect();
    cluster.wait_answers(cluster.address(WORKER), 8001, &ids, PATIENCE);

    // One Prometheus runs on each worker, and sees that one's containers.
    let local = cluster.running("shop_web").into_iter().filter(|task| task.node == WORKER).count();
    let wanted = [("tasks", 3), ("services", 1), ("nodes", 3), ("containers", local)];
    let url = format!("http://{}:9090/api/v1/targets?state=active", cluster.address(WORKER));
    until("Prometheus has its targets", PATIENCE, || {
        let line = ["curl", "-sS", "--noproxy", "*", "-m", "10", &url];
        let body = Ran::from(cluster.lab().exec_output(Place::Client, &line).unwrap()).stdout;
        let targets: Value = serde_json::from_str(&body).map_err(|_| body.clone())?;
        let targets = targets["data"]["activeTargets"].as_array().cloned().unwrap_or_default();
        let found = wanted.map(|(job, _)| {
            let of_job = targets.iter().filter(|target| target["scrapePool"] == job);
            let addresses: BTreeSet<_> =
                of_job.map(|it| it["labels"]["instance"].as_str()).collect();
            (job, addresses.len())
        });
        if found == wanted { Ok(()) } else { Err(format!("{found:?}: {body}")) }
    });

    good(&cluster, "service update -d --docker-api manage shop_proxy");
    let diff = cluster.json(&words(&format!("stack diff -c {file} shop")));
    assert_eq!(diff["changes"], serde_json::json!([]));
    good(&cluster, &format!("stack deploy -c {file} shop"));
    assert!(good(&cluster, "service inspect shop_proxy").contains("view (granted manage, but"));
    assert!(
        good(&cluster, &format!("stack config -c {file} shop")).contains("/var/run/docker.sock")
    );
}
