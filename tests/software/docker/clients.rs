//! Other people's tests and programs against Docker's API: docker-py's integration tests, and Ansible.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use cluster_lab::Place;
use cluster_tests::image::Image;
use cluster_tests::{Cluster, Ran, install, until};
use serde_json::json;

use super::api::{Api, request};
use crate::machine::PATIENCE;

const NODE: &str = "manager-1";

/// A swarm of one node, as both programs expect it: the manager's machine also runs the worker.
struct Swarm {
    api: Api,
    cluster: Cluster,
}

impl Swarm {
    fn of_one(name: &str) -> Self {
        let cluster = Cluster::bare(name, 1, 0, |_| {});
        let lab = cluster.lab();
        let token = cluster.good(&["cluster", "token", "--role", "worker", "--quiet"]);
        let line = format!(
            "setsid --fork cluster-worker --name {NODE} --data-dir {} --run-dir /run/cluster \
             --cgroup-parent /clusterlab/{name}/{NODE}/ctr --join {}:7100 --token {token}",
            lab.folder().join("worker").display(),
            cluster.address(NODE),
        );
        let path = lab.folder().join("worker.log");
        let log = File::create(&path).unwrap();
        let mut worker = lab.command(NODE, &line.split_whitespace().collect::<Vec<_>>()).unwrap();
        worker.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        assert!(worker.status().unwrap().success());
        let api = Api::of(&cluster);
        until("the worker joins", PATIENCE, || {
            let nodes = api.get("/nodes");
            let is_ready = nodes[0]["Spec"]["Availability"] == "active"
                && nodes[0]["Status"]["State"] == "ready";
            let log = fs::read_to_string(&path).unwrap();
            if is_ready { Ok(()) } else { Err(format!("{nodes}\n{log}")) }
        });
        Self { api, cluster }
    }

    fn file(&self, name: &str, text: &str) -> String {
        let path = self.cluster.lab().folder().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// A program of the environment, where nothing but the lab is reached, and with no settings of the user's.
    fn client(&self, program: &str) -> Command {
        let (lab, program) = (self.cluster.lab(), tools().join("bin").join(program));
        let mut command = lab.command(Place::Client, &[program]).unwrap();
        command.env_clear().env("PATH", "/usr/bin:/bin").env("LANG", "C.UTF-8");
        command.env("HOME", lab.folder()).env("DOCKER_HOST", self.api.host()).stdin(Stdio::null());
        command
    }

    /// Runs the tasks of one tag, and returns how many of them changed something.
    fn play(&self, tag: &str, release: u32) -> usize {
        let playbook = self.file("playbook.yaml", include_str!("clients/playbook.yaml"));
        let docker = cluster_test_programs::require("docker");
        let variables = json!({ "release": release, "docker_program": docker }).to_string();
        let mut ansible = self.client("ansible-playbook");
        ansible.args([&playbook, "--diff", "--tags", tag, "--extra-vars", &variables]);
        ansible.env("ANSIBLE_COLLECTIONS_PATH", tools().join("ansible"));
        ansible.env("ANSIBLE_HOME", self.cluster.lab().folder().join("ansible"));
        let ran: Ran = ansible.env("ANSIBLE_PIPELINING", "true").output().unwrap().into();
        // Shown if the test fails.
        println!("{}{}", ran.stdout, ran.stderr);
        assert_eq!(ran.code, 0, "{tag} of release {release}");
        ran.stdout.lines().filter(|line| line.starts_with("changed:")).count()
    }
}

fn tools() -> PathBuf {
    let folder = install::bin_dir().with_file_name("tools/docker-clients");
    assert!(folder.exists(), "{} is missing; the suite `docker` installs it", folder.display());
    folder
}

/// Stands in for Alpine: it has the programs that docker-py's tests run.
fn busybox() -> Image {
    let mut layer = tar::Builder::new(Vec::new());
    let mut program = File::open(cluster_test_programs::require("busybox")).unwrap();
    layer.append_file("bin/busybox", &mut program).unwrap();
    for name in ["cat", "echo", "ls", "sh", "sleep", "true"] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_mode(0o777);
        header.set_size(0);
        layer.append_link(&mut header, format!("bin/{name}"), "busybox").unwrap();
    }
    Image::native(layer.into_inner().unwrap())
}

#[test]
fn the_integration_tests_of_docker_py_pass() {
    let swarm = Swarm::of_one("docker-py");
    let (image, archive) = (busybox(), swarm.cluster.lab().folder().join("image.tar"));
    // No registry is asked for a name that was loaded.
    for name in ["alpine:3.10", "alpine:latest", "busybox:latest"] {
        image.archive(&archive, name, |_| {});
        swarm.cluster.good(&["image", "load", &archive.display().to_string()]);
    }
    let script = swarm.file("docker_py.py", include_str!("clients/docker_py.py"));
    let mut python = swarm.client("python");
    let ran: Ran = python.arg(script).arg(tools().join("docker")).output().unwrap().into();
    println!("{}{}", ran.stdout, ran.stderr);
    assert_eq!(ran.code, 0);
    let summary = ran.stdout.lines().last().unwrap_or_default();
    assert!(summary.starts_with("121 passed, 8 xfailed"), "{summary}");
    removal_as_terraform_does_it(&swarm);
}

/// Its provider removes the service, then waits for each container and removes that too.
fn removal_as_terraform_does_it(Swarm { api, cluster }: &Swarm) {
    let start = |name: &str, line: &[&str]| {
        cluster.good(&[&["service", "create", "--detach", "--name", name], line].concat());
        let found = until("its container", PATIENCE, || {
            let id = api.good(&["ps", "--all", "--quiet", "--filter", &format!("name={name}")]);
            if id.is_empty() { Err("there is none".to_owned()) } else { Ok(id) }
        });
        found.0
    };
    let once = ["--restart-condition", "none", "--entrypoint", "sh", "busybox"];
    let id = start("brief", &[&once[..], &["-c", "sleep 1; exit 3"]].concat());
    assert_eq!(api.good(&["wait", &id]), "3");

    // `sleep` as process 1 ignores the stop signal, so the container outlives its service.
    let id =
        start("last", &["--stop-grace-period", "4s", "--entrypoint", "sleep", "busybox", "999"]);
    cluster.wait_running("last", 1, PATIENCE);
    let ask = |method, path: &str| request(&api.socket(), method, path, None);
    let container = format!("/containers/{id}");
    assert_eq!(ask("DELETE", &container).0, 501);
    assert_eq!(ask("DELETE", "/services/last").0, 200);
    assert_eq!(ask("DELETE", &container).0, 409);
    let (status, end) = ask("POST", &format!("{container}/wait?condition=removed"));
    // A task of a removed service is deleted as it ends. These are the words that Terraform passes over.
    let message = end["Error"]["Message"].as_str().unwrap_or_default();
    assert!(status == 200 && message.starts_with("No such container"), "{end}");
    assert_eq!(ask("DELETE", &container).0, 404);
}

#[test]
fn a_playbook_deploys_changes_and_removes_and_a_second_run_changes_nothing() {
    let swarm = Swarm::of_one("docker-ansible");
    let (cluster, api) = (&swarm.cluster, &swarm.api);
    cluster.good(&["image", "load", &install::web_archive().display().to_string()]);
    let running = |replicas| {
        [("web", replicas), ("shop_front", 1)]
            .map(|(service, count)| cluster.wait_running(service, count, PATIENCE))
    };

    assert_eq!(swarm.play("deploy", 1), 6);
    let first = running(1);
    assert_eq!(swarm.play("deploy", 1), 0);
    assert_eq!(running(1), first);

    assert_eq!(swarm.play("change", 2), 3);
    for service in ["web", "shop_front"] {
        until(&format!("the update of {service}"), PATIENCE, || {
            let status = &api.get(&format!("/services/{service}"))["UpdateStatus"];
            if status["State"] == "completed" { Ok(()) } else { Err(status.to_string()) }
        });
    }
    running(2);
    assert_eq!(swarm.play("read", 2), 0);

    assert_eq!(swarm.play("remove", 2), 5);
    for list in ["/services", "/secrets", "/configs"] {
        assert_eq!(api.get(list), json!([]), "{list}");
    }
    assert_eq!(cluster.good(&["network", "ls", "--quiet"]).lines().count(), 1);
}
