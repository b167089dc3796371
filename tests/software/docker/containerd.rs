//! A worker beside Debian's containerd on one machine, and an image that comes from that containerd.

use std::process::Stdio;

use cluster_test_programs::{require, search_path};
use cluster_tests::{Cluster, CommandOutput, install, until};

use crate::machine::WAIT_TIMEOUT;

const NODE: &str = "worker-1";
const IMAGE: &str = "docker.io/library/web:1";

#[test]
fn exported_image_runs_beside_a_container_of_containerd() {
    let cluster = Cluster::without_images("containerd", 1, 1, |_| {});
    let lab = cluster.lab();
    let file = |name: &str| lab.dir().join(name).display().to_string();
    let config = format!(
        "version = 2\nroot = '{}'\ndisabled_plugins = ['io.containerd.grpc.v1.cri']\n",
        file("containerd")
    );
    std::fs::write(file("containerd.toml"), config).expect("the configuration");
    let argv = ["setsid", "--fork", &require("containerd"), "--config", &file("containerd.toml")];
    let mut daemon = lab.command(NODE, &argv).expect("the host is running");
    daemon
        .env("PATH", search_path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    assert!(daemon.status().expect("setsid starts").success());
    let ctr = |line: &str| {
        let argv = ["sh", "-c", &format!("'{}' {line}", require("ctr"))];
        let output: CommandOutput = lab.exec_output(NODE, &argv).expect("ctr starts").into();
        if output.code == 0 { Ok(output.stdout) } else { Err(format!("{line}: {output:?}")) }
    };
    until("containerd responds", WAIT_TIMEOUT, || ctr("version"));
    ctr(&format!("images import '{}'", install::web_archive().display())).unwrap();
    let cgroup = format!("/clusterlab/{}/{NODE}/ctr/containerd/theirs", lab.name());
    ctr(&format!("run --detach --null-io --cgroup {cgroup} {IMAGE} theirs")).unwrap();

    ctr(&format!("images export {} {IMAGE}", file("exported.tar"))).unwrap();
    cluster.ctl_ok(&["image", "load", &file("exported.tar")]);
    let task = cluster.serve_web(1).remove(0);
    assert!(cluster.must_get(cluster.address(NODE), 80, "/").1.contains(&task.id));
    let tasks = ctr("tasks list").unwrap();
    assert_eq!(
        tasks.matches("RUNNING").count(),
        1,
        "containerd has only its own container: {tasks}"
    );
    cluster.ctl_ok(&["service", "rm", "web"]);
    ctr("tasks exec --exec-id check theirs /web check").unwrap();
    ctr("tasks rm --force theirs").unwrap();
}
