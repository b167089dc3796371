//! Services with another runtime or with a user namespace: their placement, their features, and the options that are
//! refused. gVisor uses the kernel's network stack here; the drill on virtual machines covers its own stack.

use std::collections::BTreeSet;

use cluster_tests::cluster::{HANG_TIMEOUT, WAIT_ON_DISCONNECT};
use cluster_tests::{Cluster, install, until};

/// Starts a lab whose workers have these values of `--oci-runtime`.
fn lab_with_runtimes(name: &str, workers: usize, runtimes: &[&str]) -> Cluster {
    let cluster = Cluster::without_images(name, 1, workers, |options| {
        options
            .worker_args
            .extend(runtimes.iter().map(|runtime| format!("--oci-runtime={runtime}")));
    });
    cluster.lab().load_image(&install::web_archive()).expect("the image loads");
    cluster
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn write_file(cluster: &Cluster, name: &str, text: &str) -> String {
    let path = cluster.lab().dir().join(name);
    std::fs::write(&path, text).expect("a file");
    path.display().to_string()
}

fn wait_for_output(cluster: &Cluster, command: &str, expected: &str) -> String {
    let check = || {
        let output = cluster.ctl(&words(command)).stdout;
        if output.contains(expected) { Ok(output) } else { Err(output) }
    };
    until(&format!("`{command}` prints `{expected}`"), HANG_TIMEOUT, check).0
}

fn restart_worker(cluster: &Cluster, node: &str) {
    cluster.lab().kill_agent(node).expect("the worker dies");
    cluster.lab().start_agent(node).expect("the worker starts");
}

#[test]
fn task_waits_until_a_node_has_its_runtime() {
    let runc = install::oci_runtime_link("runc");
    let cluster = lab_with_runtimes(
        "runtime-wait",
        2,
        &["mine=/run/mine", &format!("runsc={runc}"), "runc=off"],
    );
    for (runtime, cause, remedy) in [
        ("runc", "have no runtime runc", "apt install runc"),
        ("runsc", "reserved for gVisor", "node inspect"),
        ("mine", "/run/mine: No such file", "node inspect"),
    ] {
        cluster.ctl_ok(&words(&format!(
            "service create --detach --name {runtime} --runtime {runtime} web:1"
        )));
        let explanation = wait_for_output(&cluster, &format!("explain {runtime}"), cause);
        assert!(explanation.contains(remedy), "{explanation}");
    }
    // Each node has its own `/run`.
    let on_second_worker = |argv: &[&str]| {
        assert!(cluster.lab().exec_output("worker-2", argv).expect("it starts").status.success());
        restart_worker(&cluster, "worker-2");
    };
    on_second_worker(&["ln", "-s", &runc, "/run/mine"]);
    let task = cluster.wait_running("mine", 1, HANG_TIMEOUT).remove(0);
    assert_eq!(task.node, "worker-2");
    assert_eq!(
        cluster.json(&words("node inspect worker-2"))["runtimes"]["oci"]["mine"]["works"],
        true
    );
    assert_eq!((cluster.running("runc"), cluster.running("runsc")), (Vec::new(), Vec::new()));

    cluster.ctl_ok(&words("service update --on-disconnect wait mine"));
    let task = cluster.wait_running("mine", 1, HANG_TIMEOUT).remove(0);
    on_second_worker(&["rm", "/run/mine"]);
    wait_for_output(&cluster, "node inspect worker-2", "mine does not work");
    assert_eq!(cluster.running("mine")[0].id, task.id, "a runtime that disappears stops no task");
    cluster.ctl_ok(&words("service rm mine"));
}

/// Checks ports, routes, volumes, secrets, logs, `exec` and health checks, before and after the loss of the worker and the
/// shim. Returns the cluster, in which the service `web` still runs.
fn check_features(name: &str, isolation: &str) -> Cluster {
    let cluster = lab_with_runtimes(
        name,
        1,
        &[&format!("runsc={} --network=host", install::oci_runtime_link("runsc"))],
    );
    cluster.ctl_ok(&["secret", "create", "token", &write_file(&cluster, "token", "swordfish")]);
    let create = format!(
        "service create --name web {isolation} --publish 8080:80 --route web.test,tls=off --limit-memory 128M \
         --mount source=count,target=/data --env COUNT_FILE=/data/count --env-secret TOKEN=token \
         --secret source=token,uid=7,mode=0400 --user 7 --health-interval 1s"
    );
    cluster.ctl_ok(
        &[
            &words(&create)[..],
            &WAIT_ON_DISCONNECT,
            &["--health-cmd", r#"["/web","check"]"#, "web:1"],
        ]
        .concat(),
    );
    let (task, address) = (cluster.running("web").remove(0).id, cluster.address("worker-1"));
    let check = |count: u32| {
        cluster.wait_for_backends(address, 8080, &BTreeSet::from([task.clone()]), HANG_TIMEOUT);
        assert_eq!(cluster.must_get(address, 8080, "/count").1, format!("{count}\n"));
        assert!(cluster.must_get(address, 8080, "/env").1.contains("TOKEN=swordfish"));
        until("an exec", HANG_TIMEOUT, || match cluster.ctl(&words("exec web /web check")) {
            output if output.code == 0 => Ok(()),
            output => Err(format!("{output:?}")),
        });
        let routed = [
            "curl",
            "--silent",
            "--noproxy",
            "*",
            "--header",
            "Host: web.test",
            &format!("http://{address}/"),
        ];
        until("the route", HANG_TIMEOUT, || {
            let output =
                cluster.lab().exec_output(cluster_lab::ExecTarget::Client, &routed).expect("curl");
            if String::from_utf8_lossy(&output.stdout).contains(&task) {
                Ok(())
            } else {
                Err(format!("{output:?}"))
            }
        });
    };
    check(1);
    wait_for_output(&cluster, "service logs web", "web: ");
    let processes = cluster.lab().processes("worker-1").expect("processes");
    let shim = processes.iter().find(|process| process.name == "cluster-shim").expect("a shim");
    cluster.lab().kill_agent("worker-1").expect("the worker dies");
    assert!(
        std::process::Command::new("kill")
            .args(["-9", &shim.pid.to_string()])
            .status()
            .expect("kill")
            .success()
    );
    cluster.lab().start_agent("worker-1").expect("the worker starts");
    check(2);
    cluster
}

/// Returns the host's user ID of the web server.
fn server_uid(cluster: &Cluster) -> u32 {
    let processes = cluster.lab().processes("worker-1").expect("processes");
    let server = processes.iter().find(|process| process.argv == ["/web"]).expect("the server");
    std::os::unix::fs::MetadataExt::uid(
        &std::fs::metadata(format!("/proc/{}", server.pid)).expect("stat"),
    )
}

#[test]
fn features_work_with_runc() {
    let cluster = check_features("runtime-runc", "--runtime runc");
    assert_eq!(server_uid(&cluster), 7);
    cluster.ctl_ok(&words("exec --toolbox web:1 web /web check"));
}

#[test]
fn features_work_in_a_user_namespace() {
    let cluster = check_features("runtime-userns", "--userns auto");
    assert!(server_uid(&cluster) > 65_536 && server_uid(&cluster) % 65_536 == 7);
    cluster.ctl_ok(&words("exec --toolbox web:1 web /web check"));
    let copy = cluster.lab().dir().join("copy").display().to_string();
    cluster.ctl_ok(&["cp", "web:/run/secrets/token", &copy]);
    assert_eq!(std::fs::read_to_string(copy).expect("the copy"), "swordfish");
    cluster.ctl_ok(&words("service update --userns host web"));
    assert_eq!(server_uid(&cluster), 7);
    assert_eq!(
        cluster.must_get(cluster.address("worker-1"), 8080, "/count").1,
        "3\n",
        "the volume kept its owners"
    );
}

#[test]
fn features_work_in_a_sandbox_or_are_refused() {
    let cluster = check_features("runtime-runsc", "--runtime runsc");
    let processes = cluster.lab().processes("worker-1").expect("processes");
    assert!(
        processes.iter().all(|process| process.argv != ["/web"]),
        "the host's kernel does not run the server"
    );
    for (command, message) in [
        ("service update --init web", "--runtime: runsc does not support --init"),
        ("service update --userns auto web", "--userns: `auto` does not support runsc"),
        (
            "service create --name beside --network service:web web:1",
            "cannot share the network of web",
        ),
        ("cp web:/web .", "exec -i SERVICE tar"),
    ] {
        cluster.ctl_fails(1, &[message], &words(command));
    }
    for isolation in ["--runtime runsc", "--like web"] {
        let refused = format!("run -i {isolation} web:1");
        cluster.ctl_fails(1, &["runsc does not support `run`"], &words(&refused));
    }
    let toolbox = cluster.ctl(&words("exec --toolbox web:1 web /web check"));
    assert!(
        toolbox.code != 0 && toolbox.stderr.contains("a toolbox would be outside"),
        "{toolbox:?}"
    );
    let closed = cluster.ctl(&words("service update --publish-add 8081:81 web"));
    assert!(closed.stderr.contains("port 81"), "{closed:?}");
}

#[test]
fn stack_is_refused_before_any_change_and_follows_its_file() {
    let cluster = Cluster::up("runtime-stack", 1, 1);
    let deploy = |keys: &str| {
        let text =
            format!("services:\n  first: {{image: 'web:1'}}\n  web: {{image: 'web:1', {keys}}}\n");
        cluster.ctl(&[
            "stack",
            "deploy",
            "-c",
            &write_file(&cluster, "compose.yaml", &text),
            "shop",
        ])
    };
    let refused = deploy("runtime: runsc, privileged: true");
    assert!(
        refused.code == 1 && refused.stderr.contains("services.web.runtime: runsc does not"),
        "{refused:?}"
    );
    assert_eq!(cluster.json(&words("service ls")), serde_json::json!([]));
    let isolation = || {
        let options =
            &cluster.json(&words("service inspect shop_web"))["spec"]["container"]["options"];
        (
            options["runtime"].as_str().unwrap_or_default().to_owned(),
            options["user_namespace"] == true,
        )
    };
    assert_eq!(deploy("userns_mode: auto").code, 0);
    cluster.ctl_ok(&words("service update --runtime runc shop_web"));
    assert_eq!(isolation(), ("runc".to_owned(), true));
    assert_eq!(deploy("").code, 0);
    assert_eq!(isolation(), (String::new(), false));
    assert_eq!(deploy("").stderr.matches("is up to date").count(), 2);
}
