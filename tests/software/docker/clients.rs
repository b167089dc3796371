//! Runs third-party clients against our Docker API: docker-py's integration tests, and an Ansible playbook.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use cluster_lab::ExecTarget;
use cluster_tests::image::TestImage;
use cluster_tests::{Cluster, CommandOutput, install, until};
use serde_json::json;

use super::api::{DockerApi, request};
use crate::machine::WAIT_TIMEOUT;

const NODE: &str = "manager-1";

/// A cluster that looks like a single-node swarm, as both clients expect: the manager's host also runs the worker.
struct SingleNodeSwarm {
    api: DockerApi,
    cluster: Cluster,
}

impl SingleNodeSwarm {
    fn start(name: &str) -> Self {
        let cluster = Cluster::without_images(name, 1, 0, |_| {});
        let lab = cluster.lab();
        let token = cluster.ctl_ok(&["cluster", "token", "--role", "worker", "--quiet"]);
        let command_line = format!(
            "setsid --fork cluster-worker --name {NODE} --data-dir {} --run-dir /run/cluster \
             --cgroup-parent /clusterlab/{name}/{NODE}/ctr --join {}:7100 --token {token}",
            lab.dir().join("worker").display(),
            cluster.address(NODE),
        );
        let path = lab.dir().join("worker.log");
        let log = File::create(&path).unwrap();
        let mut worker =
            lab.command(NODE, &command_line.split_whitespace().collect::<Vec<_>>()).unwrap();
        worker.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        assert!(worker.status().unwrap().success());
        let api = DockerApi::start(&cluster);
        until("the worker joins", WAIT_TIMEOUT, || {
            let nodes = api.get("/nodes");
            let is_ready = nodes[0]["Spec"]["Availability"] == "active"
                && nodes[0]["Status"]["State"] == "ready";
            let log = fs::read_to_string(&path).unwrap();
            if is_ready { Ok(()) } else { Err(format!("{nodes}\n{log}")) }
        });
        Self { api, cluster }
    }

    fn write_file(&self, name: &str, text: &str) -> String {
        let path = self.cluster.lab().dir().join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// Builds a command for a binary of the clients' Python environment. It can reach only the lab, and does not see
    /// the user's configuration.
    fn client_command(&self, program: &str) -> Command {
        let (lab, program) = (self.cluster.lab(), tools_dir().join("bin").join(program));
        let mut command = lab.command(ExecTarget::Client, &[program]).unwrap();
        command.env_clear().env("PATH", "/usr/bin:/bin").env("LANG", "C.UTF-8");
        command.env("HOME", lab.dir()).env("DOCKER_HOST", self.api.host()).stdin(Stdio::null());
        command
    }

    /// Runs the playbook's tasks with this tag, and returns how many of them reported a change.
    fn run_playbook(&self, tag: &str, release: u32) -> usize {
        let playbook = self.write_file("playbook.yaml", include_str!("clients/playbook.yaml"));
        let docker = cluster_test_programs::require("docker");
        let variables = json!({ "release": release, "docker_program": docker }).to_string();
        let mut ansible = self.client_command("ansible-playbook");
        ansible.args([&playbook, "--diff", "--tags", tag, "--extra-vars", &variables]);
        ansible.env("ANSIBLE_COLLECTIONS_PATH", tools_dir().join("ansible"));
        ansible.env("ANSIBLE_HOME", self.cluster.lab().dir().join("ansible"));
        let output: CommandOutput =
            ansible.env("ANSIBLE_PIPELINING", "true").output().unwrap().into();
        // The test harness shows this output only if the test fails.
        println!("{}{}", output.stdout, output.stderr);
        assert_eq!(output.code, 0, "{tag} of release {release}");
        output.stdout.lines().filter(|line| line.starts_with("changed:")).count()
    }
}

fn tools_dir() -> PathBuf {
    let dir = install::bin_dir().with_file_name("tools/docker-clients");
    assert!(dir.exists(), "{} is missing; the suite `docker` installs it", dir.display());
    dir
}

/// Builds a replacement for the Alpine image, with the commands that docker-py's tests run.
fn busybox_image() -> TestImage {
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
    TestImage::native(layer.into_inner().unwrap())
}

#[test]
fn docker_py_integration_tests_pass() {
    let swarm = SingleNodeSwarm::start("docker-py");
    let (image, archive) = (busybox_image(), swarm.cluster.lab().dir().join("image.tar"));
    // Loaded images are not looked up in a registry.
    for name in ["alpine:3.10", "alpine:latest", "busybox:latest"] {
        image.write_archive(&archive, name, |_| {});
        swarm.cluster.ctl_ok(&["image", "load", &archive.display().to_string()]);
    }
    let script = swarm.write_file("docker_py.py", include_str!("clients/docker_py.py"));
    let mut python = swarm.client_command("python");
    let output: CommandOutput =
        python.arg(script).arg(tools_dir().join("docker")).output().unwrap().into();
    println!("{}{}", output.stdout, output.stderr);
    assert_eq!(output.code, 0);
    let summary = output.stdout.lines().last().unwrap_or_default();
    assert!(summary.starts_with("121 passed, 8 xfailed"), "{summary}");
    check_terraform_removal(&swarm);
}

/// Replays the requests of Terraform's Docker provider, which removes the service, then waits for each container and
/// removes that too.
fn check_terraform_removal(SingleNodeSwarm { api, cluster }: &SingleNodeSwarm) {
    let start = |name: &str, args: &[&str]| {
        cluster.ctl_ok(&[&["service", "create", "--detach", "--name", name], args].concat());
        let container_id = until("the service has a container", WAIT_TIMEOUT, || {
            let id =
                api.docker_ok(&["ps", "--all", "--quiet", "--filter", &format!("name={name}")]);
            if id.is_empty() { Err("there is none".to_owned()) } else { Ok(id) }
        });
        container_id.0
    };
    let no_restart = ["--restart-condition", "none", "--entrypoint", "sh", "busybox"];
    let id = start("brief", &[&no_restart[..], &["-c", "sleep 1; exit 3"]].concat());
    assert_eq!(api.docker_ok(&["wait", &id]), "3");

    // As PID 1, `sleep` ignores the stop signal, so the container outlives its service.
    let id =
        start("last", &["--stop-grace-period", "4s", "--entrypoint", "sleep", "busybox", "999"]);
    cluster.wait_running("last", 1, WAIT_TIMEOUT);
    let send = |method, path: &str| request(&api.socket(), method, path, None);
    let container = format!("/containers/{id}");
    assert_eq!(send("DELETE", &container).0, 501);
    assert_eq!(send("DELETE", "/services/last").0, 200);
    assert_eq!(send("DELETE", &container).0, 409);
    let (status, wait_result) = send("POST", &format!("{container}/wait?condition=removed"));
    // A task of a removed service is deleted as soon as it stops. Terraform ignores the error only if it has this
    // message.
    let message = wait_result["Error"]["Message"].as_str().unwrap_or_default();
    assert!(status == 200 && message.starts_with("No such container"), "{wait_result}");
    assert_eq!(send("DELETE", &container).0, 404);
}

#[test]
fn ansible_playbook_deploys_updates_and_removes_idempotently() {
    let swarm = SingleNodeSwarm::start("docker-ansible");
    let (cluster, api) = (&swarm.cluster, &swarm.api);
    cluster.ctl_ok(&["image", "load", &install::web_archive().display().to_string()]);
    let wait_running = |replicas| {
        [("web", replicas), ("shop_front", 1)]
            .map(|(service, count)| cluster.wait_running(service, count, WAIT_TIMEOUT))
    };

    assert_eq!(swarm.run_playbook("deploy", 1), 6);
    let first = wait_running(1);
    assert_eq!(swarm.run_playbook("deploy", 1), 0);
    assert_eq!(wait_running(1), first);

    assert_eq!(swarm.run_playbook("change", 2), 3);
    for service in ["web", "shop_front"] {
        until(&format!("the update of {service}"), WAIT_TIMEOUT, || {
            let status = &api.get(&format!("/services/{service}"))["UpdateStatus"];
            if status["State"] == "completed" { Ok(()) } else { Err(status.to_string()) }
        });
    }
    wait_running(2);
    assert_eq!(swarm.run_playbook("read", 2), 0);

    assert_eq!(swarm.run_playbook("remove", 2), 5);
    for list in ["/services", "/secrets", "/configs"] {
        assert_eq!(api.get(list), json!([]), "{list}");
    }
    assert_eq!(cluster.ctl_ok(&["network", "ls", "--quiet"]).lines().count(), 1);
}
