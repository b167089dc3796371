//! Signals and terminals of one more process in a container.

use std::sync::Arc;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};

use crate::contract::bench::{running, shell, words};
use crate::contract::exec::{output, script, started};
use crate::contract::{Bench, case_list, within};
use crate::exec::{ExecExit, ExecSession, ExecSpec, TerminalSize};
use crate::spec::{ContainerSpec, Options, Signal};

case_list! {
    |caps| caps.exec && caps.real => [
        signals_reach_an_exec, an_exec_has_a_terminal_of_its_own, keys_of_a_terminal_are_signals,
        an_exec_goes_into_cgroups_of_the_container_s_own,
    ],
    |caps| caps.kept_execs => [
        a_kept_exec_leaves_no_zombies, an_attended_command_waits_for_its_user,
        a_container_beside_another_sees_it,
    ],
}

/// Reads on until the output has this text.
async fn read_until(output: &mut (impl AsyncRead + Unpin), text: &str) -> String {
    let mut seen = String::new();
    let reading = async {
        while !seen.contains(text) {
            let mut chunk = [0; 1000];
            let length = output.read(&mut chunk).await.expect("read");
            assert_ne!(length, 0, "the output ended before `{text}`: {seen}");
            seen.push_str(&String::from_utf8_lossy(&chunk[..length]));
        }
    };
    within(text, reading).await;
    seen
}

async fn signals_reach_an_exec(bench: Arc<dyn Bench>) {
    let id = started(&*bench, running(&*bench, "signalled")).await;
    let waits = "trap 'echo caught; exit 4' USR1; echo up; while :; do sleep 0.05; done";
    let mut session = bench.runtime().exec(&id, script(waits)).await.expect("exec");
    read_until(&mut session.stdout, "up").await;
    session.signals.send(Signal::USR1).await.expect("a signal");
    let exit = within("the end", session.exit).await.expect("exit");
    assert_eq!(exit, ExecExit { code: Some(4), signal: None });
    read_until(&mut session.stdout, "caught").await;
}

/// Also where the first process does not collect what it did not start.
async fn a_kept_exec_leaves_no_zombies(bench: Arc<dyn Bench>) {
    let id = started(&*bench, words(&*bench, "zombies", &["sleep", "600"])).await;
    let kept = |text: &str| ExecSpec { whole: true, kept: true, ..script(text) };
    let (exit, _, _) =
        output(&*bench, &id, kept("(sleep 9901 &); setsid sleep 9902 & exit 6")).await;
    assert_eq!(exit.code, Some(6));
    // Does not find itself.
    let runs = "grep -qs '99[0][0-9]' /proc/[0-9]*/cmdline";
    let session = bench.runtime().exec(&id, kept("(sleep 9903 &); sleep 9904; true")).await;
    let mut session = session.expect("exec");
    drop(session.stdin.take());
    let (_, seen, _) =
        output(&*bench, &id, script(&format!("until {runs}; do :; done; echo up"))).await;
    assert_eq!(seen, "up\n");
    drop(session);
    let left = format!("while {runs}; do :; done; grep -s State.*Z /proc/[0-9]*/status");
    let (_, zombies, _) = output(&*bench, &id, script(&left)).await;
    assert_eq!(zombies, "");
}

fn in_terminal(user: &str, text: &str) -> ExecSpec {
    let terminal = Some(TerminalSize { rows: 33, columns: 111 });
    ExecSpec {
        stdin: true,
        terminal,
        whole: true,
        kept: true,
        user: Some(user.into()),
        ..script(text)
    }
}

async fn an_exec_has_a_terminal_of_its_own(bench: Arc<dyn Bench>) {
    let id = started(&*bench, running(&*bench, "terminal")).await;
    for user in ["root", "web"] {
        let looks = "tty; stty size; echo own >$(tty); read a; stty size; ls /proc/self/fd; exit 5";
        let session = bench.runtime().exec(&id, in_terminal(user, looks)).await.expect("exec");
        let ExecSession { stdin, mut stdout, terminal, exit, .. } = session;
        let seen = read_until(&mut stdout, "own\r\n").await;
        assert!(seen.starts_with("/dev/pts/"), "{seen}");
        assert!(seen.contains("\r\n33 111\r\n"), "{seen}");
        let terminal = terminal.expect("a terminal");
        terminal.resize(TerminalSize { rows: 20, columns: 70 }).expect("resize");
        stdin.expect("stdin was asked for").write_all(b"on\n").await.expect("write");
        let mut rest = String::new();
        let read = async { stdout.read_to_string(&mut rest).await };
        let (read, exit) = within("the end", async { tokio::join!(read, exit) }).await;
        read.expect("what was written before the end");
        assert_eq!(exit.expect("exit").code, Some(5));
        // What is typed is shown by the terminal; then the size, and no descriptor of ours.
        let words: Vec<&str> = rest.split_whitespace().collect();
        assert_eq!(words, ["on", "20", "70", "0", "1", "2", "3"]);
    }
}

async fn keys_of_a_terminal_are_signals(bench: Arc<dyn Bench>) {
    let id = started(&*bench, running(&*bench, "keys")).await;
    let waits = "trap 'echo caught; exit 4' INT; echo up; while :; do sleep 0.05; done";
    let session = bench.runtime().exec(&id, in_terminal("root", waits)).await.expect("exec");
    let ExecSession { stdin, mut stdout, exit, .. } = session;
    read_until(&mut stdout, "up").await;
    stdin.expect("stdin was asked for").write_all(b"\x03").await.expect("write");
    let seen = read_until(&mut stdout, "caught").await;
    assert_eq!(seen.matches("caught").count(), 1, "{seen}");
    assert_eq!(within("the end", exit).await.expect("exit").code, Some(4));
}

fn attended(spec: ContainerSpec) -> ContainerSpec {
    let options = Options { attended: true, ..spec.options.clone() };
    ContainerSpec { options, ..spec }
}

/// The container's command, for who comes.
fn its_command() -> ExecSpec {
    ExecSpec { whole: true, kept: true, ..ExecSpec::default() }
}

async fn an_attended_command_waits_for_its_user(bench: Arc<dyn Bench>) {
    let id = started(&*bench, attended(shell(&*bench, "attended", "echo $$ $0; exit 6"))).await;
    // Others may look around before, but not at our program, which waits there.
    let looks = script("readlink /proc/1/exe || echo here");
    assert_eq!(output(&*bench, &id, looks).await.1, "here\n");
    let (exit, out, _) = output(&*bench, &id, its_command()).await;
    assert_eq!(exit.code, Some(6));
    assert!(out.ends_with(" sh\n") && !out.starts_with("1 "), "{out}");
    let exit = within("its end", bench.runtime().wait(&id)).await.expect("exit");
    assert_eq!((exit.code, exit.signal), (Some(6), None));

    // Its command is what is asked to end, and what ends with its user.
    let waits = "trap 'exit 4' TERM; echo up; while :; do sleep 0.05; done";
    let id = started(&*bench, attended(shell(&*bench, "asked", waits))).await;
    let mut session = bench.runtime().exec(&id, its_command()).await.expect("exec");
    read_until(&mut session.stdout, "up").await;
    let second = bench.runtime().exec(&id, its_command()).await.err().expect("one is enough");
    assert!(second.to_string().contains("runs already"), "{second}");
    bench.runtime().signal(&id, Signal::TERM).await.expect("signal");
    assert_eq!(within("its end", session.exit).await.expect("exit").code, Some(4));
    assert_eq!(bench.runtime().wait(&id).await.expect("exit").code, Some(4));

    let id = started(&*bench, attended(shell(&*bench, "left", waits))).await;
    let mut session = bench.runtime().exec(&id, its_command()).await.expect("exec");
    read_until(&mut session.stdout, "up").await;
    drop(session);
    let exit = within("its end", bench.runtime().wait(&id)).await.expect("exit");
    assert_eq!(exit.shell_code(), Some(137));

    // One without a command of its own has none.
    let id = started(&*bench, running(&*bench, "usual")).await;
    let refused = bench.runtime().exec(&id, its_command()).await.err().expect("there is none");
    assert!(refused.to_string().contains("there is no command"), "{refused}");
    // Nobody comes: it can be stopped all the same.
    let id = started(&*bench, attended(running(&*bench, "alone"))).await;
    bench.runtime().signal(&id, Signal::TERM).await.expect("signal");
    assert_eq!(within("its end", bench.runtime().wait(&id)).await.expect("exit").code, Some(143));
}

async fn a_container_beside_another_sees_it(bench: Arc<dyn Bench>) {
    let id = started(&*bench, running(&*bench, "seen")).await;
    let seen = bench.runtime().inspect(&id).await.expect("inspect").expect("it runs");
    let looks = "echo mark >/proc/1/root/mark; \
                 for kind in net ipc; do \
                 (readlink /proc/1/ns/$kind; readlink /proc/self/ns/$kind) | uniq | wc -l; done; \
                 cat /proc/1/comm";
    let mut spec = attended(shell(&*bench, "beside", looks));
    spec.options.beside = seen.pid;
    spec.options.cap_add = vec!["SYS_PTRACE".into()];
    let beside = started(&*bench, spec).await;
    let (exit, out, err) = output(&*bench, &beside, its_command()).await;
    assert_eq!((exit.code, out.as_str(), err.as_str()), (Some(0), "1\n1\nsh\n", ""));
    within("its end", bench.runtime().wait(&beside)).await.expect("exit");
    // The other one lives on, and has what was written.
    assert_eq!(output(&*bench, &id, script("cat /mark")).await.1, "mark\n");
}

/// As systemd and Docker do in a container: with version 2 its own cgroup takes no process then.
async fn an_exec_goes_into_cgroups_of_the_container_s_own(bench: Arc<dyn Bench>) {
    let command = "cd /sys/fs/cgroup; if [ -e cgroup.controllers ]; then mkdir inner; echo 1 > inner/cgroup.procs; \
                  for name in $(cat cgroup.controllers); do echo +$name > cgroup.subtree_control; done; fi; \
                  echo up; while :; do sleep 0.05; done";
    let options = Options { privileged: true, ..Options::default() };
    let id = started(&*bench, ContainerSpec { options, ..shell(&*bench, "inner", command) }).await;
    let said = async || crate::contract::logs::text(&*bench, &id).await;
    within("its cgroups", async { while !said().await.contains("up") {} }).await;
    for whole in [false, true] {
        let exec = ExecSpec { whole, ..script("echo fine") };
        let (exit, out, _) = output(&*bench, &id, exec).await;
        assert_eq!((exit.code, out.as_str()), (Some(0), "fine\n"), "whole: {whole}");
    }
}
