//! What a container gets when it asks for it.

use std::fs;
use std::sync::Arc;

use crate::contract::bench::{shell, words};
use crate::contract::exec::output;
use crate::contract::isolation::CONFINEMENT;
use crate::contract::process::run;
use crate::contract::{Bench, case_list, within};
use crate::error::Error;
use crate::exec::ExecSpec;
use crate::spec::{ContainerSpec, Mount, Options, Signal, Ulimit};

case_list! {
    |caps| caps.real => [
        capabilities_are_added_and_dropped, limits_of_processes_hold, kernel_settings_are_its_own,
        groups_memory_and_score, nothing_is_gained_if_so_asked, filters_can_be_left_out,
        a_device_by_path, a_device_by_name, a_terminal_that_is_logged, privileged_is_the_machine_s_root,
        a_small_first_process, temporary_folders_take_options, an_open_input_has_no_end,
    ],
}

fn texts(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn with(bench: &dyn Bench, id: &str, script: &str, options: Options) -> ContainerSpec {
    ContainerSpec { options, ..shell(bench, id, script) }
}

async fn refusal(bench: &dyn Bench, spec: &ContainerSpec) -> String {
    match bench.runtime().create(spec).await.expect_err("refused") {
        Error::Refused { reason, .. } => reason,
        Error::Invalid { source, .. } => source.to_string(),
        other => panic!("{other}"),
    }
}

async fn capabilities_are_added_and_dropped(bench: Arc<dyn Bench>) {
    let more = Options {
        cap_add: texts(&["SYS_NICE"]),
        cap_drop: texts(&["CHOWN"]),
        ..Options::default()
    };
    let (_, output) = run(&*bench, &with(&*bench, "more", CONFINEMENT, more)).await;
    let expected = ["00000000a88425fa", "00000000a08425fa"];
    assert!(
        expected.iter().any(|set| output.contains(&format!("CapEff:{set}\nCapBnd:{set}\n"))),
        "{output}"
    );
    let one =
        Options { cap_add: texts(&["NET_RAW"]), cap_drop: texts(&["ALL"]), ..Options::default() };
    let (_, output) = run(&*bench, &with(&*bench, "one", CONFINEMENT, one)).await;
    assert!(output.contains("CapEff:0000000000002000\nCapBnd:0000000000002000\n"), "{output}");
    // What the filter allows follows the capabilities.
    let admin = Options { cap_add: texts(&["SYS_ADMIN"]), ..Options::default() };
    let (_, output) = run(
        &*bench,
        &with(
            &*bench,
            "admin",
            "mount -t tmpfs none /tmp && unshare -n true && echo mounted",
            admin,
        ),
    )
    .await;
    assert_eq!(output, "mounted\n");
    let wrong = Options { cap_add: texts(&["FLY"]), ..Options::default() };
    assert!(refusal(&*bench, &with(&*bench, "wrong", "true", wrong)).await.contains("`FLY`"));
}

async fn limits_of_processes_hold(bench: Arc<dyn Bench>) {
    let limit = |name: &str, soft, hard| Ulimit { name: name.into(), soft, hard };
    let ulimits = vec![limit("nofile", Some(100), Some(200)), limit("core", Some(0), Some(0))];
    let script = "ulimit -n; ulimit -Hn; ulimit -c; sleep 600";
    let spec = with(&*bench, "ulimits", script, Options { ulimits, ..Options::default() });
    bench.runtime().create(&spec).await.expect("create");
    bench.runtime().start(&spec.id).await.expect("start");
    // runc is a Go program, which raises the first limit for itself while it starts, now and then after it was set.
    let mut out = String::new();
    for _ in 0..5 {
        let exec = ExecSpec::new(["sh", "-c", "ulimit -n; ulimit -Hn; ulimit -c"]);
        out = output(&*bench, &spec.id, exec).await.1;
        if out.starts_with("100") {
            break;
        }
    }
    assert_eq!(out, "100\n200\n0\n");
    within("the same", async {
        while crate::contract::logs::text(&*bench, &spec.id).await != out {}
    })
    .await;
}

async fn kernel_settings_are_its_own(bench: Arc<dyn Bench>) {
    let set = |name: &str, value: &str| [(name.to_owned(), value.to_owned())].into();
    let script = "cat /proc/sys/kernel/msgmax";
    let options = Options { sysctls: set("kernel.msgmax", "4321"), ..Options::default() };
    assert_eq!(run(&*bench, &with(&*bench, "sysctl", script, options)).await.1, "4321\n");
    assert_ne!(fs::read_to_string("/proc/sys/kernel/msgmax").expect("ours"), "4321\n");
    let options = Options { sysctls: set("net.ipv4.no_such_thing", "1"), ..Options::default() };
    let reason = refusal(&*bench, &with(&*bench, "unknown", "true", options)).await;
    assert!(reason.contains("net.ipv4.no_such_thing"), "{reason}");
}

async fn groups_memory_and_score(bench: Arc<dyn Bench>) {
    let options = Options {
        groups: texts(&["logs", "77"]),
        shm_size_bytes: Some(128 << 20),
        oom_score_adj: 321,
        ..Options::default()
    };
    let script =
        "id -G; df -k /dev/shm | tail -n 1 | awk '{print $2}'; cat /proc/self/oom_score_adj";
    let (_, output) = run(&*bench, &with(&*bench, "groups", script, options)).await;
    assert_eq!(output, "0 44 77\n131072\n321\n");
    let options = Options { groups: texts(&["strangers"]), ..Options::default() };
    let reason = refusal(&*bench, &with(&*bench, "strangers", "true", options)).await;
    assert!(reason.contains("`strangers`"), "{reason}");
}

async fn nothing_is_gained_if_so_asked(bench: Arc<dyn Bench>) {
    let options = Options { no_new_privileges: true, ..Options::default() };
    let (_, output) = run(&*bench, &with(&*bench, "nnp", CONFINEMENT, options)).await;
    assert!(output.contains("NoNewPrivs:1\n") && output.contains("Seccomp:2\n"), "{output}");
}

async fn filters_can_be_left_out(bench: Arc<dyn Bench>) {
    let options = Options { seccomp_unconfined: true, ..Options::default() };
    let script = format!("{CONFINEMENT}; unshare -U true && echo unshared");
    let (_, output) = run(&*bench, &with(&*bench, "unfiltered", &script, options)).await;
    assert!(output.contains("Seccomp:0\n") && output.contains("unshared\n"), "{output}");
    let options = Options { system_paths_unconfined: true, ..Options::default() };
    let script = "grep -c ' /proc/' /proc/self/mounts";
    let (_, output) = run(&*bench, &with(&*bench, "paths", script, options)).await;
    assert_eq!(output, "0\n", "nothing is mounted over");
}

async fn a_device_by_path(bench: Arc<dyn Bench>) {
    let options = Options { devices: texts(&["/dev/zero:/dev/mine/zero"]), ..Options::default() };
    let script = "head -c 5 /dev/mine/zero | wc -c; stat -c '%t %T' /dev/mine/zero";
    let (_, output) = run(&*bench, &with(&*bench, "device", script, options)).await;
    assert_eq!(output, "5\n1 5\n");
    // One that nobody gave it can be made, as archives want it, but not used, and others for what they were given.
    let options = Options { devices: texts(&["/dev/kmsg:/dev/log:w"]), ..Options::default() };
    let script = "mknod /null c 1 3 && echo x > /null && echo made; mknod /disk b 7 0 && cat /disk; \
                  cat /dev/null > /dev/log && echo written; cat < /dev/log";
    let (_, output) = run(&*bench, &with(&*bench, "rules", script, options)).await;
    assert!(output.contains("made\n") && output.contains("written\n"), "{output}");
    assert_eq!(output.matches("not permitted").count(), 2, "{output}");
    let options = Options { devices: texts(&["/dev/no-such-device"]), ..Options::default() };
    let reason = refusal(&*bench, &with(&*bench, "absent", "true", options)).await;
    assert!(reason.contains("/dev/no-such-device does not exist on this node"), "{reason}");
}

/// As vendors of accelerators describe theirs.
async fn a_device_by_name(bench: Arc<dyn Bench>) {
    let folder = bench.scratch().join("cdi");
    fs::create_dir(&folder).expect("mkdir");
    fs::write(bench.scratch().join("library"), "driver\n").expect("write");
    let description = format!(
        "cdiVersion: 0.6.0\nkind: vendor.com/gpu\ncontainerEdits:\n  env: [DRIVER=yes]\n  mounts:\n  \
         - hostPath: {}\n    containerPath: /lib/driver\n    options: [ro, nosuid]\ndevices:\n- name: \"0\"\n  \
         containerEdits:\n    deviceNodes:\n    - path: /dev/gpu0\n      hostPath: /dev/zero\n",
        bench.scratch().join("library").display()
    );
    fs::write(folder.join("vendor.yaml"), description).expect("write");
    let device = |name: &str| Options { devices: texts(&[name]), ..Options::default() };
    let script = "echo $DRIVER; cat /lib/driver; head -c 3 /dev/gpu0 | wc -c";
    let (_, output) = run(&*bench, &with(&*bench, "gpu", script, device("vendor.com/gpu=0"))).await;
    assert_eq!(output, "yes\ndriver\n3\n");
    let reason =
        refusal(&*bench, &with(&*bench, "gpu-7", "true", device("vendor.com/gpu=7"))).await;
    assert!(
        reason.contains("vendor.com/gpu=7") && reason.contains("there are: vendor.com/gpu=0"),
        "{reason}"
    );
}

async fn a_terminal_that_is_logged(bench: Arc<dyn Bench>) {
    let options = Options { tty: true, ..Options::default() };
    let script =
        "test -t 0 && test -t 1 && tty; echo to the console > /dev/console; echo $TERM; exit 3";
    let (exit, output) = run(&*bench, &with(&*bench, "tty", script, options)).await;
    assert_eq!((exit.code, output.as_str()), (Some(3), "/dev/pts/0\nto the console\nxterm\n"));
}

/// Docker's `stdin_open` without a terminal.
async fn an_open_input_has_no_end(bench: Arc<dyn Bench>) {
    // `timeout` answers 143 if it had to end the program.
    let script = "exec 2> /dev/null; test -t 0 || test -t 1 || echo plain; timeout 0.1 cat /dev/stdin; echo $?";
    for (id, open_stdin, expected) in
        [("open", true, "plain\n143\n"), ("closed", false, "plain\n0\n")]
    {
        let options = Options { open_stdin, ..Options::default() };
        let spec = ContainerSpec { user: Some("web".into()), ..with(&*bench, id, script, options) };
        assert_eq!(run(&*bench, &spec).await.1, expected);
    }
}

async fn privileged_is_the_machine_s_root(bench: Arc<dyn Bench>) {
    let options = Options { privileged: true, ..Options::default() };
    let script =
        format!("{CONFINEMENT}; stat -c '%t %T' /dev/kmsg; grep -c 'sysfs ro' /proc/self/mounts");
    let (_, output) = run(&*bench, &with(&*bench, "privileged", &script, options)).await;
    let ours = fs::read_to_string("/proc/self/status").expect("status");
    let bounding = ours.lines().find_map(|line| line.strip_prefix("CapBnd:")).expect("ours").trim();
    assert!(output.contains(&format!("CapEff:{bounding}\n")), "{output}");
    assert!(output.contains("Seccomp:0\n") && output.ends_with("1 b\n0\n"), "{output}");
}

async fn a_small_first_process(bench: Arc<dyn Bench>) {
    let options = Options { init: true, ..Options::default() };
    let script =
        "trap 'echo asked; exit 7' TERM; (sleep 0.01 &); echo $$; while :; do sleep 0.02; done";
    let spec = with(&*bench, "init", script, options);
    if let Err(error) = bench.runtime().create(&spec).await {
        assert!(error.to_string().contains("libcontainer"), "only runc has none: {error}");
        return;
    }
    bench.runtime().start(&spec.id).await.expect("start");
    let text = async || crate::contract::logs::text(&*bench, &spec.id).await;
    within("its number", async { while text().await.is_empty() {} }).await;
    assert_ne!(text().await, "1\n");
    let listing = "ls /proc/1/fd | wc -l; grep -l '^State:.Z' /proc/[0-9]*/status | wc -l";
    within("no zombie, no descriptor of the machine", async {
        while output(&*bench, &spec.id, ExecSpec::new(["sh", "-c", listing])).await.1 != "3\n0\n" {}
    })
    .await;
    bench.runtime().signal(&spec.id, Signal::TERM).await.expect("signal");
    let exit = within("exit", bench.runtime().wait(&spec.id)).await.expect("wait");
    assert_eq!(exit.code, Some(7));
    assert!(text().await.ends_with("asked\n"));
    // A signal that ends the command reads as in a shell.
    let killed = Options { init: true, ..Options::default() };
    let (exit, _) = run(&*bench, &with(&*bench, "init-9", "kill -9 $$", killed)).await;
    assert_eq!(exit.code, Some(137));
}

async fn temporary_folders_take_options(bench: Arc<dyn Bench>) {
    let tmpfs = |target: &str, options: &[&str]| Mount::Tmpfs {
        target: target.into(),
        size: None,
        mode: None,
        options: texts(options),
    };
    let script = "for t in /a /b; do cp /bin/busybox $t/true; $t/true 2>/dev/null && echo $t runs; done; stat -c %a /b";
    let mut spec = words(&*bench, "tmpfs", &["sh", "-c", script]);
    spec.mounts =
        vec![tmpfs("/a", &["noexec"]), tmpfs("/b", &["noexec", "exec", "mode=700", "size=8m"])];
    assert_eq!(run(&*bench, &spec).await.1, "/b runs\n700\n");
}
