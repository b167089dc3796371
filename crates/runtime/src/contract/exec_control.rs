//! Contract cases for exec signals, terminals, zombie reaping, commands that wait for a user to attach, and toolboxes.
//! A *toolbox* is a debug container that joins the namespaces of the container whose PID is in
//! `options.join_namespaces_of`.

use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::contract::bench::{command_spec, running_spec, shell_spec};
use crate::contract::exec::{run_exec, shell_exec, start_container};
use crate::contract::{RuntimeFixture, case_list, uses_host_kernel, within};
use crate::exec::{ExecExit, ExecSession, ExecSpec, TerminalSize};
use crate::spec::{ContainerSpec, RuntimeOptions, Signal};

case_list! {
    |caps| caps.exec && caps.real_processes => [exec_receives_signals, ctrl_c_in_terminal_sends_sigint],
    |caps| caps.exec_reaper => [
        exec_with_reaper_leaves_no_zombies, command_waits_until_user_attaches, toolbox_shares_namespaces_of_its_target,
    ],
    uses_host_kernel => [exec_gets_its_own_terminal, exec_joins_nested_cgroup_of_container],
}

/// Reads until the output contains `text`, and returns everything that was read.
async fn read_until(output: &mut (impl AsyncRead + Unpin), text: &str) -> String {
    let mut received = String::new();
    let reading = async {
        while !received.contains(text) {
            let mut chunk = [0; 1000];
            let length = output.read(&mut chunk).await.expect("read");
            assert_ne!(length, 0, "the output ended before `{text}`: {received}");
            received.push_str(&String::from_utf8_lossy(&chunk[..length]));
        }
    };
    within(text, reading).await;
    received
}

async fn exec_receives_signals(bench: Arc<dyn RuntimeFixture>) {
    let id = start_container(&*bench, running_spec(&*bench, "signalled")).await;
    let trap_script = "trap 'echo caught; exit 4' USR1; echo up; while :; do sleep 0.05; done";
    let mut session = bench.runtime().exec(&id, shell_exec(trap_script)).await.expect("exec");
    read_until(&mut session.stdout, "up").await;
    session.signals.send(Signal::USR1).await.expect("a signal");
    let exit = within("exit", session.exit).await.expect("exit");
    assert_eq!(exit, ExecExit { code: Some(4), signal: None });
    read_until(&mut session.stdout, "caught").await;
}

/// The container's init process is `sleep`, which does not reap orphans.
async fn exec_with_reaper_leaves_no_zombies(bench: Arc<dyn RuntimeFixture>) {
    let id = start_container(&*bench, command_spec(&*bench, "zombies", &["sleep", "600"])).await;
    let reaping_exec = |script: &str| ExecSpec {
        kill_descendants: true,
        reap_descendants: true,
        ..shell_exec(script)
    };
    let (exit, _, _) =
        run_exec(&*bench, &id, reaping_exec("(sleep 9901 &); setsid sleep 9902 & exit 6")).await;
    assert_eq!(exit.code, Some(6));
    // The brackets prevent grep from matching its own command line.
    let is_running = "grep -qs '99[0][0-9]' /proc/[0-9]*/cmdline";
    let session = bench.runtime().exec(&id, reaping_exec("(sleep 9903 &); sleep 9904; true")).await;
    let mut session = session.expect("exec");
    drop(session.stdin.take());
    let (_, out, _) =
        run_exec(&*bench, &id, shell_exec(&format!("until {is_running}; do :; done; echo up")))
            .await;
    assert_eq!(out, "up\n");
    drop(session);
    let list_zombies =
        format!("while {is_running}; do :; done; grep -s State.*Z /proc/[0-9]*/status");
    let (_, zombies, _) = run_exec(&*bench, &id, shell_exec(&list_zombies)).await;
    assert_eq!(zombies, "");
}

fn terminal_exec(user: &str, script: &str) -> ExecSpec {
    let terminal = Some(TerminalSize { rows: 33, columns: 111 });
    ExecSpec {
        attach_stdin: true,
        terminal_size: terminal,
        kill_descendants: true,
        reap_descendants: true,
        user: Some(user.into()),
        ..shell_exec(script)
    }
}

async fn exec_gets_its_own_terminal(bench: Arc<dyn RuntimeFixture>) {
    for user in ["root", "web"] {
        let mut spec = running_spec(&*bench, &format!("terminal-{user}"));
        // crun gives the terminal to the container's user, and not to the exec's user.
        let is_external = !bench.runtime().capabilities().exec_reaper;
        spec.user = is_external.then(|| user.to_owned());
        let id = start_container(&*bench, spec).await;
        let probe = "tty; stty size; echo own >$(tty); read a; stty size; ls /proc/self/fd; exit 5";
        let session = bench.runtime().exec(&id, terminal_exec(user, probe)).await.expect("exec");
        let ExecSession { stdin, mut stdout, terminal, exit, .. } = session;
        let out = read_until(&mut stdout, "own\r\n").await;
        assert!(out.starts_with("/dev/pts/"), "{out}");
        assert!(out.contains("\r\n33 111\r\n"), "{out}");
        let terminal = terminal.expect("a terminal");
        terminal.resize(TerminalSize { rows: 20, columns: 70 }).expect("resize");
        stdin.expect("stdin was requested").write_all(b"on\n").await.expect("write");
        let mut rest = String::new();
        let read = async { stdout.read_to_string(&mut rest).await };
        let (read, exit) = within("exit", async { tokio::join!(read, exit) }).await;
        read.expect("read the remaining output");
        assert_eq!(exit.expect("exit").code, Some(5));
        // Expect the echoed input, the new size, and no descriptor leaked from the runtime.
        let tokens: Vec<&str> = rest.split_whitespace().collect();
        assert_eq!(tokens, ["on", "20", "70", "0", "1", "2", "3"]);
    }
}

async fn ctrl_c_in_terminal_sends_sigint(bench: Arc<dyn RuntimeFixture>) {
    let id = start_container(&*bench, running_spec(&*bench, "keys")).await;
    let trap_script = "trap 'echo caught; exit 4' INT; echo up; while :; do sleep 0.05; done";
    let session =
        bench.runtime().exec(&id, terminal_exec("root", trap_script)).await.expect("exec");
    let ExecSession { stdin, mut stdout, exit, .. } = session;
    read_until(&mut stdout, "up").await;
    stdin.expect("stdin was requested").write_all(b"\x03").await.expect("write");
    let out = read_until(&mut stdout, "caught").await;
    assert_eq!(out.matches("caught").count(), 1, "{out}");
    assert_eq!(within("exit", exit).await.expect("exit").code, Some(4));
}

fn with_attach_required(spec: ContainerSpec) -> ContainerSpec {
    let options = RuntimeOptions { waits_for_attach: true, ..spec.options.clone() };
    ContainerSpec { options, ..spec }
}

/// Returns an exec without arguments, which runs the command of a container that waits for a user to attach.
fn attach_exec_spec() -> ExecSpec {
    ExecSpec { kill_descendants: true, reap_descendants: true, ..ExecSpec::default() }
}

async fn command_waits_until_user_attaches(bench: Arc<dyn RuntimeFixture>) {
    let id = start_container(
        &*bench,
        with_attach_required(shell_spec(&*bench, "attended", "echo $$ $0; exit 6")),
    )
    .await;
    // Until a user attaches, a fork of the shim waits as PID 1. Other execs may already run, but must not be able to
    // reach the shim binary through `/proc/1/exe`.
    let probe = shell_exec("readlink /proc/1/exe || echo here");
    assert_eq!(run_exec(&*bench, &id, probe).await.1, "here\n");
    let (exit, out, _) = run_exec(&*bench, &id, attach_exec_spec()).await;
    assert_eq!(exit.code, Some(6));
    assert!(out.ends_with(" sh\n") && !out.starts_with("1 "), "{out}");
    let exit = within("exit", bench.runtime().wait(&id)).await.expect("exit");
    assert_eq!((exit.code, exit.signal), (Some(6), None));

    // The command receives the container's signals, and is killed when its user disconnects.
    let trap_script = "trap 'exit 4' TERM; echo up; while :; do sleep 0.05; done";
    let id =
        start_container(&*bench, with_attach_required(shell_spec(&*bench, "asked", trap_script)))
            .await;
    let mut session = bench.runtime().exec(&id, attach_exec_spec()).await.expect("exec");
    read_until(&mut session.stdout, "up").await;
    let second =
        bench.runtime().exec(&id, attach_exec_spec()).await.err().expect("a second attach fails");
    assert!(second.to_string().contains("runs already"), "{second}");
    bench.runtime().signal(&id, Signal::TERM).await.expect("signal");
    assert_eq!(within("exit", session.exit).await.expect("exit").code, Some(4));
    assert_eq!(bench.runtime().wait(&id).await.expect("exit").code, Some(4));

    let id =
        start_container(&*bench, with_attach_required(shell_spec(&*bench, "left", trap_script)))
            .await;
    let mut session = bench.runtime().exec(&id, attach_exec_spec()).await.expect("exec");
    read_until(&mut session.stdout, "up").await;
    drop(session);
    let exit = within("exit", bench.runtime().wait(&id)).await.expect("exit");
    assert_eq!(exit.shell_exit_code(), Some(137));

    // An ordinary container has no waiting command to attach to.
    let id = start_container(&*bench, running_spec(&*bench, "usual")).await;
    let refused =
        bench.runtime().exec(&id, attach_exec_spec()).await.err().expect("the attach fails");
    assert!(refused.to_string().contains("there is no command"), "{refused}");
    // The container can be stopped even if no user ever attaches.
    let id = start_container(&*bench, with_attach_required(running_spec(&*bench, "alone"))).await;
    bench.runtime().signal(&id, Signal::TERM).await.expect("signal");
    assert_eq!(within("exit", bench.runtime().wait(&id)).await.expect("exit").code, Some(143));
}

async fn toolbox_shares_namespaces_of_its_target(bench: Arc<dyn RuntimeFixture>) {
    let id = start_container(&*bench, running_spec(&*bench, "seen")).await;
    let observed =
        bench.runtime().inspect(&id).await.expect("inspect").expect("the container exists");
    run_exec(&*bench, &id, shell_exec("touch /mark")).await;
    let probe = "echo mark >/proc/1/root/mark; \
                 for kind in net ipc; do \
                 (readlink /proc/1/ns/$kind; readlink /proc/self/ns/$kind) | uniq | wc -l; done; \
                 cat /proc/1/comm";
    let mut spec = with_attach_required(shell_spec(&*bench, "beside", probe));
    spec.options.join_namespaces_of = observed.pid;
    spec.options.cap_add = vec!["SYS_PTRACE".into()];
    let toolbox = start_container(&*bench, spec).await;
    let (exit, out, err) = run_exec(&*bench, &toolbox, attach_exec_spec()).await;
    assert_eq!((exit.code, out.as_str(), err.as_str()), (Some(0), "1\n1\nsh\n", ""));
    within("exit", bench.runtime().wait(&toolbox)).await.expect("exit");
    // The target container keeps running, and has the file that the toolbox wrote.
    assert_eq!(run_exec(&*bench, &id, shell_exec("cat /mark")).await.1, "mark\n");
}

/// systemd and Docker create nested cgroups in a container. With cgroup v2, the container's own cgroup then accepts no
/// processes.
async fn exec_joins_nested_cgroup_of_container(bench: Arc<dyn RuntimeFixture>) {
    let command = "cd /sys/fs/cgroup; if [ -e cgroup.controllers ]; then mkdir inner; echo 1 > inner/cgroup.procs; \
                  for name in $(cat cgroup.controllers); do echo +$name > cgroup.subtree_control; done; fi; \
                  echo up; while :; do sleep 0.05; done";
    let options = RuntimeOptions { privileged: true, ..RuntimeOptions::default() };
    let id = start_container(
        &*bench,
        ContainerSpec { options, ..shell_spec(&*bench, "inner", command) },
    )
    .await;
    let logs = async || crate::contract::logs::read_log_text(&*bench, &id).await;
    within("the nested cgroup is created", async { while !logs().await.contains("up") {} }).await;
    for kill_descendants in [false, true] {
        let exec = ExecSpec { kill_descendants, ..shell_exec("echo fine") };
        let (exit, out, _) = run_exec(&*bench, &id, exec).await;
        assert_eq!(
            (exit.code, out.as_str()),
            (Some(0), "fine\n"),
            "kill_descendants: {kill_descendants}"
        );
    }
}
