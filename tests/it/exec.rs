//! Programs that users run in tasks: through any manager, with streams, codes and ends as if they ran here.

use std::io::{Read as _, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use cluster_lab::Place;
use cluster_tests::cluster::SOON;
use cluster_tests::image::Image;
use cluster_tests::{Cluster, eventually};
use serde_json::Value;

/// An image with busybox and its usual names.
fn box_image(folder: &tempfile::TempDir) -> PathBuf {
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
    let archive = folder.path().join("box.tar");
    Image::native(layer.into_inner().expect("a layer")).archive(&archive, "box:1", |_| {});
    archive
}

/// Two replicas that sleep, on two workers.
fn boxes(name: &str) -> (Cluster, tempfile::TempDir) {
    let folder = tempfile::tempdir().expect("a folder");
    let cluster = Cluster::bare(name, 3, 2, |_| {});
    cluster.lab().load_image(&box_image(&folder)).expect("the image loads");
    let create =
        ["service", "create", "--name", "box", "--replicas", "2", "--env", "GREETING=hello"];
    let command = ["--entrypoint", "/bin/sleep", "box:1", "1000000"];
    cluster.good(&[&create[..], &command[..]].concat());
    cluster.wait_running("box", 2, SOON);
    (cluster, folder)
}

/// `clusterctl exec` with these words, from the client's place.
fn exec(cluster: &Cluster, words: &[&str]) -> Command {
    joined(cluster, line(cluster, &[&["exec"], words].concat()))
}

fn line(cluster: &Cluster, words: &[&str]) -> Vec<String> {
    let program = cluster_tests::install::bin_dir().join("clusterctl");
    let context = cluster.lab().client_context_file();
    let mut argv = vec![program.display().to_string(), "--context-file".to_owned()];
    argv.push(context.display().to_string());
    argv.extend(words.iter().map(|word| (*word).to_owned()));
    argv
}

fn joined(cluster: &Cluster, argv: Vec<String>) -> Command {
    let mut command = cluster.lab().command(Place::Client, &argv).expect("a command");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

/// Whether a process with exactly this command line exists, and no zombie of it.
fn runs(line: &[u8]) -> bool {
    let processes = std::fs::read_dir("/proc").expect("proc").flatten();
    let mut lines = processes.filter_map(|entry| std::fs::read(entry.path().join("cmdline")).ok());
    lines.any(|found| found == line)
}

fn read_line(child: &mut Child) -> String {
    let output = child.stdout.as_mut().expect("its output");
    let mut line = Vec::new();
    let mut byte = [0];
    while !line.ends_with(b"\n") && output.read(&mut byte).expect("read") == 1 {
        line.push(byte[0]);
    }
    String::from_utf8_lossy(&line).into_owned()
}

/// One lab for all: the last part ends the tasks that the others use.
#[test]
fn users_run_programs_in_tasks() {
    let (cluster, folder) = boxes("exec");
    a_toolbox_sees_the_task_beside_which_it_runs(&cluster);
    a_program_has_our_streams_and_ends_with_us(&cluster);
    files_are_copied_both_ways_and_programs_run_once(&cluster, &folder);
    a_program_that_runs_once_can_have_our_streams_or_terminal(&cluster);
    programs_run_in_tasks_through_any_manager(&cluster, &folder);
}

fn programs_run_in_tasks_through_any_manager(cluster: &Cluster, folder: &tempfile::TempDir) {
    let context =
        std::fs::read_to_string(cluster.lab().client_context_file()).expect("the context");
    let context: Value = serde_json::from_str(&context).expect("JSON");
    let says = "echo $GREETING $MORE; id -u >&2; exit 7";
    for manager in context["managers"].as_array().expect("managers") {
        let mut only = context.clone();
        only["managers"] = Value::Array(vec![manager.clone()]);
        let file = folder.path().join("one.json");
        std::fs::write(&file, only.to_string()).expect("a context");
        for slot in ["box.1", "box.2"] {
            let words = ["exec", "-e", "MORE=you", "-u", "web", slot, "sh", "-c", says];
            let ran = cluster.ctl_with(Place::Client, &file, &words);
            let told = (ran.code, ran.stdout.as_str(), ran.stderr.as_str());
            assert_eq!(told, (7, "hello you\n", "33\n"), "{slot} through {manager}");
        }
    }
    cluster.bad(127, &["`nothing`"], &["exec", "box", "--", "nothing"]);
    cluster.bad(126, &["/etc/passwd"], &["exec", "box", "/etc/passwd"]);
    cluster.bad(1, &["no service or task `other`"], &["exec", "other", "sh"]);
    cluster.good(&["service", "scale", "box=0"]);
    eventually("nothing runs", SOON, || {
        cluster.tasks("box").iter().all(|task| task.observed != "running")
    });
    cluster.bad(1, &["no task of `box` runs"], &["exec", "box", "sh"]);
    let nodes = cluster.lab().status().expect("the lab's status");
    let logs = nodes.iter().map(|node| std::fs::read_to_string(cluster.lab().log_path(&node.name)));
    let told: String = logs.map(|log| log.expect("a log")).collect();
    let mut records = told.lines().filter(|line| line.contains("a user runs a program in a task"));
    let record = records.find(|line| line.contains("exit 7")).expect("who ran what is logged");
    assert!(record.contains("id -u") && !record.contains("MORE=you"), "{record}");
}

fn a_program_has_our_streams_and_ends_with_us(cluster: &Cluster) {
    // Every byte, more than any buffer, and the end of input while output still comes.
    let sent: Vec<u8> = (0..3_000_000u32).map(|byte| (byte.wrapping_mul(31) >> 3) as u8).collect();
    let mut child = exec(cluster, &["-i", "box", "sh", "-c", "cat; echo end >&2; exit 3"])
        .spawn()
        .expect("start");
    let mut input = child.stdin.take().expect("its input");
    let bytes = sent.clone();
    let writer = std::thread::spawn(move || input.write_all(&bytes));
    let output = child.wait_with_output().expect("it ends");
    writer.join().expect("a thread").expect("all is taken");
    assert!(output.stdout == sent, "{} bytes came back changed", output.stdout.len());
    assert_eq!((output.status.code(), output.stderr.as_slice()), (Some(3), &b"end\n"[..]));

    // A signal is passed on, and the program may do with it what it likes.
    let waits = "trap 'echo caught; exit 4' TERM; echo up; while :; do sleep 0.1; done";
    let mut child = exec(cluster, &["box", "sh", "-c", waits]).spawn().expect("start");
    assert_eq!(read_line(&mut child), "up\n");
    signal(&child, "TERM");
    assert_eq!(read_line(&mut child), "caught\n");
    assert_eq!(child.wait().expect("it ends").code(), Some(4));

    // A client that is killed takes the program and what it started with it.
    let leaves = "sleep 47110 & echo up; sleep 47111";
    let mut child = exec(cluster, &["box", "sh", "-c", leaves]).spawn().expect("start");
    assert_eq!(read_line(&mut child), "up\n");
    let sleeps = [&b"sleep\x0047110\0"[..], b"sleep\x0047111\0"];
    eventually("both run", SOON, || sleeps.iter().all(|line| runs(line)));
    signal(&child, "KILL");
    assert_eq!(child.wait().expect("it ends").signal(), Some(9));
    eventually("both are gone", SOON, || !sleeps.iter().any(|line| runs(line)));
    let zombies = cluster.good(&["exec", "box", "ps", "-o", "stat,args"]);
    assert!(!zombies.lines().any(|line| line.starts_with('Z')), "{zombies}");
}

fn files_are_copied_both_ways_and_programs_run_once(cluster: &Cluster, folder: &tempfile::TempDir) {
    let here = folder.path().join("here");
    std::fs::create_dir_all(here.join("deep")).expect("mkdir");
    std::fs::write(here.join("deep/file"), "content").expect("write");
    let path = |name: &str| folder.path().join(name).display().to_string();
    // Into a folder that is there, and under a new name; the content alone; and back.
    cluster.good(&["cp", &path("here"), "box.1:/bin"]);
    cluster.good(&["cp", &path("here"), "box.1:/new"]);
    cluster.good(&["cp", &path("here/."), "box.1:/new"]);
    let look = "cat /bin/here/deep/file /new/deep/file; id -u";
    assert_eq!(cluster.good(&["exec", "box.1", "sh", "-c", look]), "contentcontent0\n");
    cluster.good(&["cp", "box.1:/new/deep/file", &path("back")]);
    assert_eq!(std::fs::read_to_string(path("back")).expect("it came back"), "content");
    cluster.good(&["cp", "box.1:/new", folder.path().to_str().expect("text")]);
    assert!(folder.path().join("new/deep/file").is_file());
    cluster.bad(1, &["/none: No such file"], &["cp", "box.1:/none", &path("none")]);
    cluster.bad(1, &["there is no "], &["cp", &path("none"), "box.1:/"]);
    cluster.bad(1, &["/etc/hosts: it is mounted"], &["cp", &path("back"), "box.1:/etc/hosts"]);
    // Onto a link, which stays one.
    let busybox =
        |words: &[&str]| cluster.good(&[&["exec", "box.1", "/bin/busybox"], words].concat());
    busybox(&["ln", "-s", "new/deep/file", "/link"]);
    std::fs::write(path("back"), "changed").expect("write");
    cluster.good(&["cp", &path("back"), "box.1:/link"]);
    assert_eq!(busybox(&["cat", "/new/deep/file"]), "changed");

    // One that breaks off leaves the file as it was, and nothing beside it.
    let into = line(cluster, &["cp", "-", "box.1:/new/deep"]);
    let mut child = joined(cluster, into).spawn().expect("start");
    let mut archive = child.stdin.take().expect("its input");
    let mut header = tar::Header::new_gnu();
    header.set_path("file").expect("a path");
    header.set_size(100_000);
    header.set_mode(0o644);
    header.set_cksum();
    archive.write_all(header.as_bytes()).expect("write");
    archive.write_all(&[7; 50_000]).expect("write");
    let names = || busybox(&["ls", "-A", "/new/deep"]);
    eventually("half of it is there", SOON, || names().contains(".unfinished-copy-"));
    signal(&child, "INT");
    assert_eq!(child.wait().expect("it ends").code(), Some(130));
    eventually("nothing is left of it", SOON, || names() == "file\n");
    assert_eq!(busybox(&["cat", "/new/deep/file"]), "changed");

    let run = ["run", "--rm", "--like", "box", "-e", "MORE=1", "--entrypoint", "/bin/sh", "box:1"];
    let script = ["-c", "echo $GREETING $MORE; echo err >&2; exit 5"];
    let ran = cluster.ctl(&[&run[..], &script].concat());
    assert_eq!((ran.code, ran.stdout.as_str()), (5, "hello 1\n"), "{ran:?}");
    assert!(ran.stderr.contains("err\n"), "{ran:?}");
    let left = cluster.json(&["service", "ls"]);
    assert_eq!(left.as_array().map(Vec::len), Some(1), "{left}");
}

/// What was written from here on until this text came.
fn read_until(child: &mut Child, text: &str) -> String {
    let output = child.stdout.as_mut().expect("its output");
    let (mut seen, mut byte) = (Vec::new(), [0]);
    while !String::from_utf8_lossy(&seen).contains(text) {
        let read = output.read(&mut byte).expect("read");
        assert_eq!(read, 1, "ended before {text:?}: {}", String::from_utf8_lossy(&seen));
        seen.push(byte[0]);
    }
    String::from_utf8_lossy(&seen).into_owned()
}

fn a_program_that_runs_once_can_have_our_streams_or_terminal(cluster: &Cluster) {
    let services = || cluster.json(&["service", "ls"]).as_array().map(Vec::len);
    let run = ["run", "--rm", "-i", "--entrypoint", "/bin/sh", "box:1", "-c"];
    let mut child = joined(cluster, line(cluster, &[&run[..], &["cat; exit 5"]].concat()))
        .spawn()
        .expect("start");
    child.stdin.take().expect("its input").write_all(b"words").expect("write");
    let output = child.wait_with_output().expect("it ends");
    assert_eq!((output.status.code(), output.stdout.as_slice()), (Some(5), &b"words"[..]));
    assert_eq!(services(), Some(1));

    // In a terminal, as people have one: a prompt, keys that are signals, and the shell's own exit code.
    let shell =
        line(cluster, &["run", "--rm", "-it", "--entrypoint", "/bin/sh", "box:1"]).join(" ");
    let script = ["script", "-qefc", &shell, "/dev/null"].map(str::to_owned);
    let mut child = joined(cluster, script.into()).spawn().expect("start");
    let mut keys = child.stdin.take().expect("its input");
    read_until(&mut child, "# ");
    keys.write_all(b"echo $((40 + 2)) of $(id -u)\r").expect("type");
    read_until(&mut child, "42 of 0");
    keys.write_all(b"sleep 47120\r").expect("type");
    eventually("it sleeps", SOON, || runs(b"sleep\x0047120\0"));
    keys.write_all(b"\x03").expect("type");
    eventually("Ctrl-C ends it alone", SOON, || !runs(b"sleep\x0047120\0"));
    keys.write_all(b"exit 7\r").expect("type");
    assert_eq!(child.wait().expect("it ends").code(), Some(7));
    assert_eq!(services(), Some(1));

    // It ends with a client that is killed, and its task with it.
    let waits = [&run[..], &["echo up; sleep 47121"]].concat();
    let mut child = joined(cluster, line(cluster, &waits)).spawn().expect("start");
    assert_eq!(read_line(&mut child), "up\n");
    signal(&child, "KILL");
    child.wait().expect("it ends");
    eventually("nothing of it runs", SOON, || !runs(b"sleep\x0047121\0"));
    eventually("its task has ended", SOON, || {
        let tasks = cluster.json(&["ps"]);
        let tasks = tasks.as_array().expect("tasks").iter();
        tasks.filter(|task| task["observed_state"] == "running").count() == 2
    });
}

fn a_toolbox_sees_the_task_beside_which_it_runs(cluster: &Cluster) {
    let looks = "tr '\\0' ' ' </proc/1/cmdline; echo mark >/proc/1/root/mark; exit 3";
    let ran = cluster.ctl(&["exec", "--toolbox", "box:1", "box.2", "--", "sh", "-c", looks]);
    assert_eq!((ran.code, ran.stdout.as_str()), (3, "/bin/sleep 1000000 "), "{ran:?}");
    assert_eq!(cluster.good(&["exec", "box.2", "cat", "/mark"]), "mark\n");
    cluster.bad(1, &["none:1"], &["exec", "--toolbox", "none:1", "box.2", "sh"]);
    cluster.bad(127, &["`nothing`"], &["exec", "--toolbox", "box:1", "box.2", "nothing"]);
}

fn signal(child: &Child, name: &str) {
    let sent = Command::new("kill").args(["-s", name, &child.id().to_string()]).status();
    assert!(sent.expect("kill").success());
}
