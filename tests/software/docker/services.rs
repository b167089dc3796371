//! Services and stacks through the API, with Docker's CLI.

use std::collections::BTreeSet;

use cluster_lab::Place;
use cluster_registries::{Images, Registry, Sockets, USER};
use cluster_tests::cluster::SOON;
use cluster_tests::image::load_busybox;
use cluster_tests::{Cluster, install};
use serde_json::{Value, json};

use super::api::{Api, request};

/// Beside the nodes of a lab.
const REGISTRY: &str = "10.77.0.2:5000";

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn tasks(cluster: &Cluster, service: &str) -> BTreeSet<String> {
    cluster.running(service).into_iter().map(|task| task.id).collect()
}

/// Without its digest.
fn image(spec: &Value) -> &str {
    let image = spec["TaskTemplate"]["ContainerSpec"]["Image"].as_str().unwrap();
    image.split_once("@sha256:").expect("a digest").0
}

#[test]
fn dockers_cli_takes_a_service_through_updates_and_rollbacks_and_waits_for_each() {
    let cluster = Cluster::up("docker-services", 1, 1);
    load_busybox(cluster.lab());
    let api = Api::of(&cluster);
    let docker = |line: &str| api.good(&words(line));
    let web = || api.get("/services/web");

    // The CLI pins the digest of an image that no registry has.
    docker(
        "service create --name web -p 80:80 --update-monitor 100ms --rollback-monitor 100ms web:1",
    );
    assert_eq!(cluster.running("web").len(), 1);
    assert_eq!(cluster.get(cluster.address("worker-1"), 80, "/").unwrap().0, 200);
    let listed = docker("service ls --format {{.Name}},{{.Replicas}},{{.Image}},{{.Ports}}");
    assert_eq!(listed, "web,1/1,web:1,*:80->80/tcp");
    assert!(!cluster.good(&words("service ls")).contains("sha256"));
    let created = web();
    assert!(
        created["Endpoint"]["VirtualIPs"][0]["Addr"].as_str().unwrap().ends_with("/20"),
        "{created}"
    );
    assert!(
        created.get("PreviousSpec").is_none() && created.get("UpdateStatus").is_none(),
        "{created}"
    );

    let first = tasks(&cluster, "web");
    docker("service update --image web:2 --label-add stage=two web");
    let second = tasks(&cluster, "web");
    assert!(second.len() == 1 && second != first);
    let updated = web();
    assert_eq!((image(&updated["Spec"]), &updated["PreviousSpec"]), ("web:2", &created["Spec"]));

    // An older rollout must not end this wait, and the way back is that of the replicas alone.
    docker("service scale web=2");
    assert_eq!(cluster.running("web").len(), 2);
    docker("service rollback --detach web");
    assert_eq!(web()["Spec"], updated["Spec"]);
    cluster.wait_running("web", 1, SOON);

    let failed =
        api.docker(&words("service update --entrypoint /missing --label-add stage=three web"));
    assert!(
        failed.code != 0 && failed.stderr.contains("clusterctl service update --resume web"),
        "{failed:?}"
    );
    docker("service rollback web");
    assert_eq!(web()["Spec"], updated["Spec"]);
    assert_eq!(cluster.running("web").len(), 1);

    let stale = format!("/services/web/update?version={}", created["Version"]["Index"]);
    for (path, status, ends) in
        [(stale.as_str(), 500, "update out of sequence"), ("/services/create", 409, "")]
    {
        let (got, body) = request(&api.socket(), "POST", path, Some(&created["Spec"]));
        assert!(
            got == status && body["message"].as_str().unwrap().ends_with(ends),
            "{got}: {body}"
        );
    }

    docker(
        "service create --name job --mode replicated-job --replicas 2 --entrypoint /busybox box:1 true",
    );
    let jobs = docker("service ls --filter mode=replicated-job --format {{.Replicas}}");
    assert!(jobs.contains("(2/2 completed)"), "{jobs}");

    scaling_succeeds_while_an_update_is_paused(&cluster, &api);
    for constraint in ["node.role==manager", "node.role!=worker"] {
        let line = format!("service create -d --name ui --constraint {constraint} web:1");
        let created = api.docker(&words(&line));
        assert!(created.stderr.contains("no manager's machine has a worker"), "{created:?}");
        docker("service rm ui");
    }

    docker("service rm web job");
    let gone = request(&api.socket(), "GET", "/services/web", None);
    assert_eq!(gone, (404, json!({ "message": "service web not found" })));
}

fn scaling_succeeds_while_an_update_is_paused(cluster: &Cluster, api: &Api) {
    let bad_update = || api.docker(&words("service update --entrypoint /missing web"));
    assert_ne!(bad_update().code, 0);
    let scaled = api.docker(&words("service scale web=2"));
    assert!(scaled.code == 0 && scaled.stderr.contains("still paused"), "{scaled:?}");
    assert_eq!(cluster.running("web").len(), 2);
    let repeated = bad_update();
    assert!(repeated.code != 0 && repeated.stderr.contains("--resume"), "{repeated:?}");
}

const STACK: &str = "
version: '3.8'
services:
  web:
    image: 10.77.0.2:5000/library/web:1
    environment: {B: 1, A: 2}
    secrets: [key]
    volumes: ['data:/data']
    deploy: {placement: {constraints: [node.hostname == worker-1]}}
secrets: {key: {file: key}}
volumes: {data: {}}
";

#[test]
fn a_stack_of_a_private_registry_keeps_its_tasks_and_what_clusterctl_gave_it() {
    let cluster = Cluster::bare("docker-stack", 1, 1, |options| {
        options.worker_args.extend(["--insecure-registry".into(), REGISTRY.into()]);
    });
    let images = Images::read(&std::fs::read(install::web_archive()).unwrap()).unwrap();
    let sockets = cluster.lab().inside(Place::Client, || Sockets::at(REGISTRY.parse().unwrap()));
    let _registry = Registry::serve("basic-nginx", images, sockets.unwrap().unwrap());
    let api = Api::of(&cluster);
    let docker = |line: &str| api.good(&words(line));
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join("stack.yaml"), STACK).unwrap();
    std::fs::write(folder.path().join("key"), "sesame").unwrap();
    let deploy =
        format!("stack deploy --with-registry-auth -c {}/stack.yaml shop", folder.path().display());

    docker(&format!("login -u {} -p {} {REGISTRY}", USER.0, USER.1));
    docker(&deploy);
    cluster.wait_running("shop_web", 1, SOON);
    let first = tasks(&cluster, "shop_web");
    assert_eq!(image(&api.get("/services/shop_web")["Spec"]), format!("{REGISTRY}/library/web:1"));

    cluster.good(&words(
        "service update --detach --priority 70 --route-add shop.test,tls=off \
         --label-add cluster.docker-api=view shop_web",
    ));
    let ours = || {
        let service = cluster.json(&words("service inspect shop_web"));
        let grant = &service["spec"]["labels"]["cluster.docker-api"];
        json!([
            service["revision"],
            service["spec"]["priority"],
            service["routes"][0]["host"],
            grant
        ])
    };
    assert_eq!(ours(), json!([1, 70, "shop.test", "view"]));
    // Without a login the CLI sends an empty one, and the tag is looked up with the cluster's.
    docker(&format!("logout {REGISTRY}"));
    docker(&deploy);
    docker("service update --detach --label-add a=b shop_web");
    assert_eq!((ours(), tasks(&cluster, "shop_web")), (json!([1, 70, "shop.test", "view"]), first));
    let logins = cluster.good(&words("registry ls"));
    assert!(
        logins.contains(&format!("{REGISTRY}/library/web")) && logins.contains(USER.0),
        "{logins}"
    );
    let labels = api.get("/services/shop_web")["Spec"]["Labels"].to_string();
    assert!(!labels.contains("cluster."), "{labels}");

    docker("stack rm shop");
    assert_eq!(api.get("/services"), json!([]));
}
