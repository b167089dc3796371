//! `exec`, `cp` and `run` through any manager. Streams, exit codes and signals behave as for a local process.

use std::io::{Read as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use cluster_lab::ExecTarget;
use cluster_tests::cluster::SHORT_TIMEOUT;
use cluster_tests::image::TestImage;
use cluster_tests::{Cluster, eventually};
use serde_json::Value;

/// Builds an image archive with busybox and symlinks for its common applets.
pub fn busybox_image(dir: &tempfile::TempDir) -> PathBuf {
    let program = std::fs::read(cluster_test_programs::require("busybox")).expect("busybox");
    let mut layer = tar::Builder::new(Vec::new());
    let header = |kind, mode, size: usize| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_size(size as u64);
        header
    };
    let mut file = header(tar::EntryType::Regular, 0o755, program.len());
    layer.append_data(&mut file, "bin/busybox", program.as_slice()).expect("busybox");
    for name in ["sh", "cat", "sleep", "wc", "stty", "ps", "head", "kill", "id", "touch", "tr"] {
        let mut link = header(tar::EntryType::Symlink, 0o777, 0);
        layer.append_link(&mut link, format!("bin/{name}"), "busybox").expect("a link");
    }
    let users = b"root:x:0:0::/:/bin/sh\nweb:x:33:34::/:/bin/sh\n";
    let mut file = header(tar::EntryType::Regular, 0o644, users.len());
    layer.append_data(&mut file, "etc/passwd", users.as_slice()).expect("users");
    let archive = dir.path().join("box.tar");
    TestImage::native(layer.into_inner().expect("a layer")).write_archive(
        &archive,
        "box:1",
        |_| {},
    );
    archive
}

/// Starts a cluster with two workers and a service with two sleeping replicas.
fn start_cluster(name: &str) -> (Cluster, tempfile::TempDir) {
    let dir = tempfile::tempdir().expect("a directory");
    let cluster = Cluster::without_images(name, 3, 2, |_| {});
    cluster.lab().load_image(&busybox_image(&dir)).expect("the image loads");
    let create =
        ["service", "create", "--name", "box", "--replicas", "2", "--env", "GREETING=hello"];
    let command = ["--entrypoint", "/bin/sleep", "box:1", "1000000"];
    cluster.ctl_ok(&[&create[..], &command[..]].concat());
    cluster.wait_running("box", 2, SHORT_TIMEOUT);
    (cluster, dir)
}

/// Builds a `clusterctl exec` command with these arguments, in the lab's client namespace.
fn exec_command(cluster: &Cluster, args: &[&str]) -> Command {
    piped_command(cluster, ctl_argv(cluster, &[&["exec"], args].concat()))
}

fn ctl_argv(cluster: &Cluster, args: &[&str]) -> Vec<String> {
    let program = cluster_tests::install::bin_dir().join("clusterctl");
    let context = cluster.lab().client_context_file();
    let mut argv = vec![program.display().to_string(), "--context-file".to_owned()];
    argv.push(context.display().to_string());
    argv.extend(args.iter().map(|arg| (*arg).to_owned()));
    argv
}

fn piped_command(cluster: &Cluster, argv: Vec<String>) -> Command {
    let mut command = cluster.lab().command(ExecTarget::Client, &argv).expect("a command");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Returns whether a process with exactly this command line exists. Zombies do not count.
fn process_exists(cmdline: &[u8]) -> bool {
    let processes = std::fs::read_dir("/proc").expect("proc").flatten();
    let mut cmdlines =
        processes.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
    cmdlines.any(|found| found == cmdline)
}

fn read_line(child: &mut Child) -> String {
    let output = child.stdout.as_mut().expect("piped stdout");
    let mut line = Vec::new();
    let mut byte = [0];
    while !line.ends_with(b"\n") && output.read(&mut byte).expect("read") == 1 {
        line.push(byte[0]);
    }
    String::from_utf8_lossy(&line).into_owned()
}

/// All checks share one lab. The last one stops the tasks that the others use.
#[test]
fn exec_cp_and_run_work_in_tasks() {
    let (cluster, dir) = start_cluster("exec");
    toolbox_sees_the_target_task(&cluster);
    exec_forwards_streams_and_signals(&cluster);
    cp_and_run_work(&cluster, &dir);
    run_attaches_streams_or_terminal(&cluster);
    exec_works_through_any_manager(&cluster, &dir);
}

fn exec_works_through_any_manager(cluster: &Cluster, dir: &tempfile::TempDir) {
    let context =
        std::fs::read_to_string(cluster.lab().client_context_file()).expect("the context");
    let context: Value = serde_json::from_str(&context).expect("JSON");
    let script = "echo $GREETING $MORE; id -u >&2; exit 7";
    for manager in context["managers"].as_array().expect("managers") {
        let mut single_manager = context.clone();
        single_manager["managers"] = Value::Array(vec![manager.clone()]);
        let file = dir.path().join("one.json");
        std::fs::write(&file, single_manager.to_string()).expect("a context");
        for slot in ["box.1", "box.2"] {
            let args = ["exec", "-e", "MORE=you", "-u", "web", slot, "sh", "-c", script];
            let result = cluster.ctl_with(ExecTarget::Client, &file, &args);
            let actual = (result.code, result.stdout.as_str(), result.stderr.as_str());
            assert_eq!(actual, (7, "hello you\n", "33\n"), "{slot} through {manager}");
        }
    }
    cluster.ctl_fails(127, &["`nothing`"], &["exec", "box", "--", "nothing"]);
    cluster.ctl_fails(126, &["/etc/passwd"], &["exec", "box", "/etc/passwd"]);
    cluster.ctl_fails(1, &["no service or task `other`"], &["exec", "other", "sh"]);
    cluster.ctl_ok(&["service", "scale", "box=0"]);
    eventually("nothing runs", SHORT_TIMEOUT, || {
        cluster.tasks("box").iter().all(|task| task.observed != "running")
    });
    cluster.ctl_fails(1, &["no task of `box` runs"], &["exec", "box", "sh"]);
    let nodes = cluster.lab().status().expect("the lab's status");
    let logs = nodes.iter().map(|node| std::fs::read_to_string(cluster.lab().log_path(&node.name)));
    let all_logs: String = logs.map(|log| log.expect("a log")).collect();
    let mut records =
        all_logs.lines().filter(|line| line.contains("a user runs a program in a task"));
    let record =
        records.find(|line| line.contains("exit 7")).expect("the exec is in the audit log");
    assert!(record.contains("id -u") && !record.contains("MORE=you"), "{record}");
}

fn exec_forwards_streams_and_signals(cluster: &Cluster) {
    // All byte values pass through, in more than any buffer holds, and output continues after stdin is closed.
    let sent: Vec<u8> = (0..3_000_000u32).map(|byte| (byte.wrapping_mul(31) >> 3) as u8).collect();
    let mut child = exec_command(cluster, &["-i", "box", "sh", "-c", "cat; echo end >&2; exit 3"])
        .spawn()
        .expect("the process starts");
    let mut input = child.stdin.take().expect("piped stdin");
    let bytes = sent.clone();
    let writer = std::thread::spawn(move || input.write_all(&bytes));
    let output = child.wait_with_output().expect("the process exits");
    writer.join().expect("a thread").expect("all input is written");
    assert!(output.stdout == sent, "{} bytes came back changed", output.stdout.len());
    assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(3), &b"end\n"[..]));

    // Signals are forwarded, and the process may handle them.
    let trap_script = "trap 'echo caught; exit 4' TERM; echo up; while :; do sleep 0.1; done";
    let mut child = exec_command(cluster, &["box", "sh", "-c", trap_script])
        .spawn()
        .expect("the process starts");
    assert_eq!(read_line(&mut child), "up\n");
    send_signal(&child, "TERM");
    assert_eq!(read_line(&mut child), "caught\n");
    assert_eq!(child.wait().expect("the process exits").code(), Some(4));

    // Killing the client terminates the process and its children.
    let fork_script = "sleep 47110 & echo up; sleep 47111";
    let mut child = exec_command(cluster, &["box", "sh", "-c", fork_script])
        .spawn()
        .expect("the process starts");
    assert_eq!(read_line(&mut child), "up\n");
    let cmdlines = [&b"sleep\x0047110\0"[..], b"sleep\x0047111\0"];
    eventually("both run", SHORT_TIMEOUT, || cmdlines.iter().all(|line| process_exists(line)));
    send_signal(&child, "KILL");
    assert_eq!(child.wait().expect("the process exits").signal(), Some(9));
    eventually("both are gone", SHORT_TIMEOUT, || {
        !cmdlines.iter().any(|line| process_exists(line))
    });
    let zombies = cluster.ctl_ok(&["exec", "box", "ps", "-o", "stat,args"]);
    assert!(!zombies.lines().any(|line| line.starts_with('Z')), "{zombies}");
}

fn cp_and_run_work(cluster: &Cluster, dir: &tempfile::TempDir) {
    let local_dir = dir.path().join("here");
    std::fs::create_dir_all(local_dir.join("deep")).expect("mkdir");
    std::fs::write(local_dir.join("deep/file"), "content").expect("write");
    let path = |name: &str| dir.path().join(name).display().to_string();
    // Copy into an existing directory, to a new name, and only the directory's content. Then copy back.
    cluster.ctl_ok(&["cp", &path("here"), "box.1:/bin"]);
    cluster.ctl_ok(&["cp", &path("here"), "box.1:/new"]);
    cluster.ctl_ok(&["cp", &path("here/."), "box.1:/new"]);
    let script = "cat /bin/here/deep/file /new/deep/file; id -u";
    assert_eq!(cluster.ctl_ok(&["exec", "box.1", "sh", "-c", script]), "contentcontent0\n");
    cluster.ctl_ok(&["cp", "box.1:/new/deep/file", &path("back")]);
    assert_eq!(std::fs::read_to_string(path("back")).expect("the file was copied back"), "content");
    cluster.ctl_ok(&["cp", "box.1:/new", dir.path().to_str().expect("a string")]);
    assert!(dir.path().join("new/deep/file").is_file());
    cluster.ctl_fails(1, &["/none: No such file"], &["cp", "box.1:/none", &path("none")]);
    cluster.ctl_fails(1, &["there is no such file"], &["cp", &path("none"), "box.1:/"]);
    cluster.ctl_fails(1, &["Not a directory"], &["cp", &path("back/file"), "box.1:/"]);
    cluster.ctl_fails(
        1,
        &["/etc/hosts: it is mounted"],
        &["cp", &path("back"), "box.1:/etc/hosts"],
    );
    // Copying onto a symlink writes to its target and keeps the link.
    let busybox =
        |args: &[&str]| cluster.ctl_ok(&[&["exec", "box.1", "/bin/busybox"], args].concat());
    busybox(&["ln", "-s", "new/deep/file", "/link"]);
    std::fs::write(path("back"), "changed").expect("write");
    cluster.ctl_ok(&["cp", &path("back"), "box.1:/link"]);
    assert_eq!(busybox(&["cat", "/new/deep/file"]), "changed");

    // An interrupted copy leaves the target unchanged, and no temporary file behind.
    let argv = ctl_argv(cluster, &["cp", "-", "box.1:/new/deep"]);
    let mut child = piped_command(cluster, argv).spawn().expect("the process starts");
    let mut archive = child.stdin.take().expect("piped stdin");
    let mut header = tar::Header::new_gnu();
    header.set_path("file").expect("a path");
    header.set_size(100_000);
    header.set_mode(0o644);
    header.set_cksum();
    archive.write_all(header.as_bytes()).expect("write");
    archive.write_all(&[7; 50_000]).expect("write");
    let names = || busybox(&["ls", "-A", "/new/deep"]);
    eventually("the partial copy exists", SHORT_TIMEOUT, || names().contains(".unfinished-copy-"));
    send_signal(&child, "INT");
    assert_eq!(child.wait().expect("the process exits").code(), Some(130));
    eventually("the partial copy is removed", SHORT_TIMEOUT, || names() == "file\n");
    assert_eq!(busybox(&["cat", "/new/deep/file"]), "changed");

    let run = ["run", "--rm", "--like", "box", "-e", "MORE=1", "--entrypoint", "/bin/sh", "box:1"];
    let script = ["-c", "echo $GREETING $MORE; echo err >&2; exit 5"];
    let result = cluster.ctl(&[&run[..], &script].concat());
    assert_eq!((result.code, result.stdout.as_str()), (5, "hello 1\n"), "{result:?}");
    assert!(result.stderr.contains("err\n"), "{result:?}");
    let sleeper =
        ["run", "--entrypoint", "/bin/sh", "box:1", "-c", "echo started; /bin/busybox sleep 600"];
    let mut child =
        piped_command(cluster, ctl_argv(cluster, &sleeper)).spawn().expect("the process starts");
    read_until(&mut child, "started");
    send_signal(&child, "TERM");
    assert_eq!(child.wait().expect("the process exits").code(), Some(143));
    let services = cluster.json(&["service", "ls"]);
    assert_eq!(services.as_array().map(Vec::len), Some(1), "{services}");
}

/// Reads the child's stdout until `text` appears, and returns everything that was read.
fn read_until(child: &mut Child, text: &str) -> String {
    let output = child.stdout.as_mut().expect("piped stdout");
    let (mut seen, mut byte) = (Vec::new(), [0]);
    while !String::from_utf8_lossy(&seen).contains(text) {
        let read = output.read(&mut byte).expect("read");
        assert_eq!(read, 1, "ended before {text:?}: {}", String::from_utf8_lossy(&seen));
        seen.push(byte[0]);
    }
    String::from_utf8_lossy(&seen).into_owned()
}

fn run_attaches_streams_or_terminal(cluster: &Cluster) {
    let services = || cluster.json(&["service", "ls"]).as_array().map(Vec::len);
    let run = ["run", "--rm", "-i", "--entrypoint", "/bin/sh", "box:1", "-c"];
    let mut child =
        piped_command(cluster, ctl_argv(cluster, &[&run[..], &["cat; exit 5"]].concat()))
            .spawn()
            .expect("the process starts");
    child.stdin.take().expect("piped stdin").write_all(b"words").expect("write");
    let output = child.wait_with_output().expect("the process exits");
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(5), &b"words"[..]));
    assert_eq!(services(), Some(1));

    // In a real terminal: the prompt appears, control keys send signals, and the shell's exit code is returned.
    let shell = "clusterctl run --rm -it --entrypoint /bin/sh box:1";
    let script = ["script", "-qefc", shell, "/dev/null"].map(str::to_owned);
    let mut child = piped_command(cluster, script.into()).spawn().expect("the process starts");
    let mut keys = child.stdin.take().expect("piped stdin");
    read_until(&mut child, "# ");
    keys.write_all(b"echo $((40 + 2)) of $(id -u)\r").expect("the keys are sent");
    read_until(&mut child, "42 of 0");
    keys.write_all(b"sleep 47120\r").expect("the keys are sent");
    eventually("sleep runs", SHORT_TIMEOUT, || process_exists(b"sleep\x0047120\0"));
    keys.write_all(b"\x03").expect("the keys are sent");
    eventually("Ctrl-C terminates only sleep", SHORT_TIMEOUT, || {
        !process_exists(b"sleep\x0047120\0")
    });
    keys.write_all(b"exit 7\r").expect("the keys are sent");
    assert_eq!(child.wait().expect("the process exits").code(), Some(7));
    assert_eq!(services(), Some(1));

    // Killing the client terminates the process and its task.
    let args = [&run[..], &["echo up; sleep 47121"]].concat();
    let mut child =
        piped_command(cluster, ctl_argv(cluster, &args)).spawn().expect("the process starts");
    assert_eq!(read_line(&mut child), "up\n");
    send_signal(&child, "KILL");
    child.wait().expect("the process exits");
    eventually("the process is gone", SHORT_TIMEOUT, || !process_exists(b"sleep\x0047121\0"));
    eventually("the task has stopped", SHORT_TIMEOUT, || {
        let tasks = cluster.json(&["ps"]);
        let tasks = tasks.as_array().expect("tasks").iter();
        tasks.filter(|task| task["observed_state"] == "running").count() == 2
    });
}

fn toolbox_sees_the_target_task(cluster: &Cluster) {
    let script = "tr '\\0' ' ' </proc/1/cmdline; echo mark >/proc/1/root/mark; exit 3";
    let result = cluster.ctl(&["exec", "--toolbox", "box:1", "box.2", "--", "sh", "-c", script]);
    assert_eq!((result.code, result.stdout.as_str()), (3, "/bin/sleep 1000000 "), "{result:?}");
    assert_eq!(cluster.ctl_ok(&["exec", "box.2", "cat", "/mark"]), "mark\n");
    cluster.ctl_fails(1, &["none:1"], &["exec", "--toolbox", "none:1", "box.2", "sh"]);
    cluster.ctl_fails(127, &["`nothing`"], &["exec", "--toolbox", "box:1", "box.2", "nothing"]);
}

fn send_signal(child: &Child, name: &str) {
    let sent = Command::new("kill").args(["-s", name, &child.id().to_string()]).status();
    assert!(sent.expect("kill").success());
}
