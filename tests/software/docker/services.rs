//! Tests of services and stacks through the Docker API, with the Docker CLI as the client.

use std::collections::BTreeSet;

use cluster_lab::ExecTarget;
use cluster_registries::{DEFAULT_LOGIN, ImageCatalog, MockRegistry, RegistrySockets};
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::load_busybox;
use cluster_tests::{Cluster, install};
use serde_json::{Value, json};

use super::api::{DockerApi, request};

/// Address of the test registry, in the same network as the lab's nodes.
const REGISTRY: &str = "10.77.0.2:5000";

fn split_args(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn running_task_ids(cluster: &Cluster, service: &str) -> BTreeSet<String> {
    cluster.running(service).into_iter().map(|task| task.id).collect()
}

/// Returns the image of a service spec, without its digest.
fn image_tag(spec: &Value) -> &str {
    let image = spec["TaskTemplate"]["ContainerSpec"]["Image"].as_str().unwrap();
    image.split_once("@sha256:").expect("a digest").0
}

#[test]
fn docker_cli_waits_for_updates_and_rollbacks() {
    let cluster = Cluster::up("docker-services", 1, 1);
    load_busybox(cluster.lab());
    let api = DockerApi::start(&cluster);
    let docker = |line: &str| api.docker_ok(&split_args(line));
    let web = || api.get("/services/web");

    // The CLI pins the image's digest, although no registry has the image.
    docker(
        "service create --name web -p 80:80 --update-monitor 100ms --rollback-monitor 100ms web:1",
    );
    assert_eq!(cluster.running("web").len(), 1);
    assert_eq!(cluster.get(cluster.address("worker-1"), 80, "/").unwrap().0, 200);
    let listed = docker("service ls --format {{.Name}},{{.Replicas}},{{.Image}},{{.Ports}}");
    assert_eq!(listed, "web,1/1,web:1,*:80->80/tcp");
    assert!(!cluster.ctl_ok(&split_args("service ls")).contains("sha256"));
    let created = web();
    assert!(
        created["Endpoint"]["VirtualIPs"][0]["Addr"].as_str().unwrap().ends_with("/20"),
        "{created}"
    );
    assert!(
        created.get("PreviousSpec").is_none() && created.get("UpdateStatus").is_none(),
        "{created}"
    );

    let first = running_task_ids(&cluster, "web");
    docker("service update --image web:2 --label-add stage=two web");
    let second = running_task_ids(&cluster, "web");
    assert!(second.len() == 1 && second != first);
    let updated = web();
    assert_eq!(
        (image_tag(&updated["Spec"]), &updated["PreviousSpec"]),
        ("web:2", &created["Spec"])
    );

    // `service scale` must not return early because of the previous rollout, and the rollback must revert only the
    // replica count.
    docker("service scale web=2");
    assert_eq!(cluster.running("web").len(), 2);
    docker("service rollback --detach web");
    assert_eq!(web()["Spec"], updated["Spec"]);
    cluster.wait_running("web", 1, SHORT_TIMEOUT);

    let failed =
        api.docker(&split_args("service update --entrypoint /missing --label-add stage=three web"));
    assert!(
        failed.code != 0 && failed.stderr.contains("clusterctl service update --resume web"),
        "{failed:?}"
    );
    docker("service rollback web");
    assert_eq!(web()["Spec"], updated["Spec"]);
    assert_eq!(cluster.running("web").len(), 1);

    let stale = format!("/services/web/update?version={}", created["Version"]["Index"]);
    for (path, status, suffix) in
        [(stale.as_str(), 500, "update out of sequence"), ("/services/create", 409, "")]
    {
        let (actual_status, body) = request(&api.socket(), "POST", path, Some(&created["Spec"]));
        assert!(
            actual_status == status && body["message"].as_str().unwrap().ends_with(suffix),
            "{actual_status}: {body}"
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
        let created = api.docker(&split_args(&line));
        assert!(created.stderr.contains("no manager's machine has a worker"), "{created:?}");
        docker("service rm ui");
    }

    docker("service rm web job");
    let response = request(&api.socket(), "GET", "/services/web", None);
    assert_eq!(response, (404, json!({ "message": "service web not found" })));
}

fn scaling_succeeds_while_an_update_is_paused(cluster: &Cluster, api: &DockerApi) {
    let bad_update = || api.docker(&split_args("service update --entrypoint /missing web"));
    assert_ne!(bad_update().code, 0);
    let scaled = api.docker(&split_args("service scale web=2"));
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
fn private_registry_redeploy_keeps_tasks_and_native_settings() {
    let cluster = Cluster::without_images("docker-stack", 1, 1, |options| {
        options.worker_args.extend(["--insecure-registry".into(), REGISTRY.into()]);
    });
    let images =
        ImageCatalog::from_archive(&std::fs::read(install::web_archive()).unwrap()).unwrap();
    let sockets = cluster
        .lab()
        .in_netns(ExecTarget::Client, || RegistrySockets::bind(REGISTRY.parse().unwrap()));
    let _registry = MockRegistry::serve("basic-nginx", images, sockets.unwrap().unwrap());
    let api = DockerApi::start(&cluster);
    let docker = |line: &str| api.docker_ok(&split_args(line));
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("stack.yaml"), STACK).unwrap();
    std::fs::write(dir.path().join("key"), "sesame").unwrap();
    let deploy =
        format!("stack deploy --with-registry-auth -c {}/stack.yaml shop", dir.path().display());

    docker(&format!("login -u {} -p {} {REGISTRY}", DEFAULT_LOGIN.0, DEFAULT_LOGIN.1));
    docker(&deploy);
    cluster.wait_running("shop_web", 1, SHORT_TIMEOUT);
    let first = running_task_ids(&cluster, "shop_web");
    assert_eq!(
        image_tag(&api.get("/services/shop_web")["Spec"]),
        format!("{REGISTRY}/library/web:1")
    );

    cluster.ctl_ok(&split_args(
        "service update --detach --priority 70 --route-add shop.test,tls=off \
         --label-add cluster.docker-api=view shop_web",
    ));
    let native_settings = || {
        let service = cluster.json(&split_args("service inspect shop_web"));
        let grant = &service["spec"]["labels"]["cluster.docker-api"];
        json!([
            service["revision"],
            service["spec"]["priority"],
            service["routes"][0]["host"],
            grant
        ])
    };
    assert_eq!(native_settings(), json!([1, 70, "shop.test", "view"]));
    // After a logout the CLI sends empty credentials, and the cluster resolves the tag with its stored login.
    docker(&format!("logout {REGISTRY}"));
    docker(&deploy);
    docker("service update --detach --label-add a=b shop_web");
    assert_eq!(
        (native_settings(), running_task_ids(&cluster, "shop_web")),
        (json!([1, 70, "shop.test", "view"]), first)
    );
    let logins = cluster.ctl_ok(&split_args("registry ls"));
    assert!(
        logins.contains(&format!("{REGISTRY}/library/web")) && logins.contains(DEFAULT_LOGIN.0),
        "{logins}"
    );
    let labels = api.get("/services/shop_web")["Spec"]["Labels"].to_string();
    assert!(!labels.contains("cluster."), "{labels}");

    docker("stack rm shop");
    assert_eq!(api.get("/services"), json!([]));
}

#[test]
fn docker_cli_has_the_rights_of_its_user() {
    let cluster = Cluster::up("docker-roles", 1, 1);
    cluster.serve_web(1);
    let connect = |role: &str| {
        let context = cluster.lab().dir().join(format!("{role}.json"));
        cluster.ctl_ok(&split_args(&format!(
            "user create {role} {} --role {role} --stack shop",
            context.display()
        )));
        DockerApi::start_with(&cluster, &context)
    };
    let (deployer, operator) = (connect("deployer"), connect("operator"));
    let compose = cluster.lab().dir().join("shop.yaml");
    std::fs::write(
        &compose,
        "version: '3.8'\nservices:\n  web:\n    image: web:1\n    environment: [KEY=hidden]\n",
    )
    .unwrap();
    deployer.docker_ok(&["stack", "deploy", "-c", compose.to_str().unwrap(), "shop"]);
    assert_eq!(deployer.docker_ok(&split_args("service ls --format {{.Name}}")), "shop_web");

    let version = || cluster.json(&split_args("service inspect shop_web"))["spec"].clone();
    let before = version();
    let refused = [
        (&deployer, "--mount-add type=bind,src=/,dst=/host", "bind=/"),
        (&deployer, "--mount-add type=bind,src=/var/run/docker.sock,dst=/s", "may not"),
        (
            &deployer,
            "--mount-add type=volume,src=shop_x,dst=/x,volume-opt=o=bind,volume-opt=type=none,volume-opt=device=/",
            "may not",
        ),
        (&deployer, "--cap-add SYS_ADMIN", "cap=SYS_ADMIN"),
        (&deployer, "--publish-add 81:80", "port=81"),
        (&deployer, "--label-rm com.docker.stack.namespace", "another stack"),
        (&operator, "--env-add A=1", "role deployer"),
    ];
    for (api, options, text) in refused {
        let output =
            api.docker(&split_args(&format!("service update --detach {options} shop_web")));
        assert!(output.code != 0 && output.stderr.contains(text), "{options}: {output:?}");
    }
    assert_eq!(request(&operator.socket(), "DELETE", "/services/shop_web", None).0, 403);
    assert_eq!(request(&deployer.socket(), "DELETE", "/services/web", None).0, 404);
    assert_eq!(version(), before);

    assert!(!operator.docker_ok(&split_args("service inspect shop_web")).contains("hidden"));
    operator.docker_ok(&split_args("service scale --detach shop_web=2"));
    operator.docker_ok(&split_args("service update --detach --force shop_web"));
    assert!(version().to_string().contains("KEY=hidden"));
    cluster.wait_running("shop_web", 2, SHORT_TIMEOUT);
}
