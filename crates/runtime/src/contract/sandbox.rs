//! Contract cases for gVisor, whose processes the host's kernel does not know.

use std::sync::Arc;

use tokio::io::AsyncReadExt as _;

use crate::contract::bench::{command_spec, running_spec, shell_spec};
use crate::contract::exec::{shell_exec, start_container};
use crate::contract::process::{cgroup_dirs, run_container};
use crate::contract::{RuntimeFixture, case_list, within};
use crate::exec::{CopyFiles, ExecSpec};
use crate::spec::ContainerId;

case_list! {
    |caps| caps.sandboxes => [
        sandbox_has_its_own_kernel, interrupted_exec_is_killed_with_its_children,
        background_process_does_not_keep_exec_open, copy_and_toolbox_are_refused, missing_program_fails_the_start,
    ],
}

async fn wait_for_sleepers(bench: &dyn RuntimeFixture, id: &ContainerId, count: usize) {
    within("the number of sleeping processes", async {
        loop {
            let processes = bench.runtime().processes(id).await.expect("processes");
            if processes.iter().filter(|process| process.command == "sleep").count() == count {
                return;
            }
        }
    })
    .await;
}

async fn sandbox_has_its_own_kernel(bench: Arc<dyn RuntimeFixture>) {
    let (_, output) = run_container(&*bench, &shell_spec(&*bench, "kernel", "dmesg")).await;
    assert!(output.contains("gVisor"), "{output}");
    let null_device = std::fs::metadata("/dev/null").expect("stat");
    assert_eq!(
        std::os::unix::fs::MetadataExt::uid(&null_device),
        0,
        "runsc changes the owner of its streams"
    );
}

async fn interrupted_exec_is_killed_with_its_children(bench: Arc<dyn RuntimeFixture>) {
    // The shell reaps the killed processes, which gVisor would otherwise still list.
    let id = start_container(&*bench, shell_spec(&*bench, "tree", "tail -f /dev/null; true")).await;
    let script = "/bin/sleep 777 & (/bin/sleep 778; true); true";
    let exec = ExecSpec { kill_descendants: true, user: Some("web".into()), ..shell_exec(script) };
    let session = bench.runtime().exec(&id, exec).await.expect("exec");
    wait_for_sleepers(&*bench, &id, 2).await;
    drop(session);
    wait_for_sleepers(&*bench, &id, 0).await;
}

async fn background_process_does_not_keep_exec_open(bench: Arc<dyn RuntimeFixture>) {
    let id = start_container(&*bench, running_spec(&*bench, "background")).await;
    let exec = ExecSpec { kill_descendants: true, ..shell_exec("sleep 777 & seq 30000; exit 3") };
    let mut session = bench.runtime().exec(&id, exec).await.expect("exec");
    let mut output = String::new();
    let reading = session.stdout.read_to_string(&mut output);
    let (read, exit) = within("the end", async { tokio::join!(reading, session.exit) }).await;
    read.expect("read");
    assert_eq!((exit.expect("exit").code, output.lines().count()), (Some(3), 30_000));
}

async fn missing_program_fails_the_start(bench: Arc<dyn RuntimeFixture>) {
    let spec = command_spec(&*bench, "missing", &["no-such-program"]);
    bench.runtime().create(&spec).await.expect("create");
    let error = bench.runtime().start(&spec.id).await.expect_err("refused");
    assert!(error.is_command_error() && error.to_string().contains("no-such-program"), "{error}");
    bench.runtime().remove(&spec.id, true).await.expect("remove");
    assert!(cgroup_dirs(&*bench, &spec).is_empty());
}

async fn copy_and_toolbox_are_refused(bench: Arc<dyn RuntimeFixture>) {
    let id = start_container(&*bench, running_spec(&*bench, "closed")).await;
    let copy = ExecSpec {
        copy_files: Some(CopyFiles::Stat { path: "/".into(), list: false }),
        ..ExecSpec::default()
    };
    let error = bench.runtime().exec(&id, copy).await.err().expect("refused").to_string();
    assert!(error.contains("exec -i SERVICE tar"), "{error}");
    let mut toolbox = shell_spec(&*bench, "toolbox", "true");
    toolbox.options.join_namespaces_of =
        bench.runtime().inspect(&id).await.expect("inspect").expect("exists").pid;
    let error =
        cluster_daemon::error_chain(&bench.runtime().create(&toolbox).await.expect_err("refused"));
    assert!(error.contains("would be outside"), "{error}");
}
