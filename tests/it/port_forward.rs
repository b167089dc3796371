//! `clusterctl port-forward` reaches an unpublished port of a task.

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::process::Stdio;

use cluster_lab::ExecTarget;
use cluster_tests::cluster::HANG_TIMEOUT;
use cluster_tests::data::ProcessGroupGuard;
use cluster_tests::{Cluster, CommandOutput, install, until};

#[test]
fn forwarded_port_carries_data_and_follows_the_service() {
    let cluster = Cluster::up("forward", 1, 2);
    cluster.ctl_ok(&["service", "create", "--name", "web", "web:1"]);
    cluster.ctl_fails(1, &["no service or task `absent`"], &["port-forward", "absent", "80"]);
    let (program, context) =
        (install::bin_dir().join("clusterctl"), cluster.lab().client_context_file());
    let (program, context) = (program.display().to_string(), context.display().to_string());
    let argv = [&program, "--context-file", &context, "port-forward", "web", "0:80", "0:81"];
    let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("a command");
    let mut forward =
        ProcessGroupGuard::spawn(command.stdout(Stdio::piped()).stderr(Stdio::piped()))
            .expect("it starts");
    let mut addresses = BufReader::new(forward.0.stdout.take().expect("stdout")).lines();
    let mut next_address = || {
        addresses.next().expect("a line").expect("text").parse::<SocketAddr>().expect("an address")
    };
    let (open, closed) = (next_address(), next_address());
    assert!(open.ip().is_loopback());
    let curl = |args: &[&str]| -> CommandOutput {
        let argv = [
            &["curl", "--silent", "--show-error", "--fail", "--noproxy", "*", "--max-time", "60"],
            args,
        ]
        .concat();
        cluster.lab().exec_output(ExecTarget::Client, &argv).expect("curl starts").into()
    };
    let root = format!("http://{open}/");
    let first_task = cluster.running("web").remove(0).id;
    assert!(curl(&[&root]).stdout.contains(&first_task));

    // More requests than may be open at once, each on its own connection.
    let parallel = curl(&[
        "--parallel",
        "--parallel-immediate",
        "--parallel-max",
        "60",
        &format!("{root}slow?ms=300&n=[1-100]"),
    ]);
    assert_eq!(parallel.code, 0, "{parallel:?}");

    assert_ne!(curl(&[&format!("http://{closed}/")]).code, 0);
    let error = BufReader::new(forward.0.stderr.take().expect("stderr"))
        .lines()
        .next()
        .expect("a line")
        .expect("text");
    assert!(error.contains("cannot connect to port 81 of the task: Connection refused"), "{error}");

    cluster.ctl_ok(&["service", "restart", "web"]);
    let second_task = cluster.running("web").remove(0).id;
    until("the new task responds", HANG_TIMEOUT, || {
        let response = curl(&[&root]);
        if response.stdout.contains(&second_task) { Ok(()) } else { Err(format!("{response:?}")) }
    });
}
