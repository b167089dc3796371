//! Contract cases for container options, such as capabilities, ulimits, sysctls and devices.

use std::fs;
use std::sync::Arc;

use crate::contract::bench::{command_spec, shell_spec};
use crate::contract::exec::run_exec;
use crate::contract::isolation::PRINT_CONFINEMENT;
use crate::contract::process::run_container;
use crate::contract::{RuntimeFixture, case_list, uses_host_kernel, uses_host_root, within};
use crate::error::RuntimeError;
use crate::exec::ExecSpec;
use crate::spec::{ContainerSpec, Mount, RuntimeOptions, Signal, Ulimit};

case_list! {
    |caps| caps.real_processes => [
        capabilities_are_added_and_dropped, ulimits_apply_to_command_and_execs, groups_shm_size_and_oom_score_apply,
        seccomp_and_path_masking_can_be_disabled, init_reaps_zombies_and_forwards_signals, tmpfs_mount_options_apply,
        open_stdin_never_reaches_eof, secret_variables_stay_out_of_the_container_directory,
    ],
    uses_host_kernel => [
        sysctls_apply_only_to_container, no_new_privileges_is_set_on_request, terminal_output_is_logged,
    ],
    uses_host_root => [device_is_added_by_path, cdi_device_is_added_by_name, privileged_container_has_host_root_access],
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn spec_with_options(
    bench: &dyn RuntimeFixture,
    id: &str,
    script: &str,
    options: RuntimeOptions,
) -> ContainerSpec {
    ContainerSpec { options, ..shell_spec(bench, id, script) }
}

async fn expect_create_error(bench: &dyn RuntimeFixture, spec: &ContainerSpec) -> String {
    match bench.runtime().create(spec).await.expect_err("refused") {
        RuntimeError::Refused { reason, .. } => reason,
        RuntimeError::Invalid { source, .. } => source.to_string(),
        other => panic!("{other}"),
    }
}

async fn capabilities_are_added_and_dropped(bench: Arc<dyn RuntimeFixture>) {
    let adjusted = RuntimeOptions {
        cap_add: strings(&["SYS_NICE"]),
        cap_drop: strings(&["CHOWN"]),
        ..RuntimeOptions::default()
    };
    let (_, output) =
        run_container(&*bench, &spec_with_options(&*bench, "more", PRINT_CONFINEMENT, adjusted))
            .await;
    let is_sandbox = bench.runtime().capabilities().sandboxes;
    // gVisor grants NET_RAW only if it was started with `--net-raw`.
    let expected = if is_sandbox {
        ["00000000a88405fa", "00000000a08405fa"]
    } else {
        ["00000000a88425fa", "00000000a08425fa"]
    };
    assert!(
        expected.iter().any(|set| output.contains(&format!("CapEff:{set}\nCapBnd:{set}\n"))),
        "{output}"
    );
    let only_kill = RuntimeOptions {
        cap_add: strings(&["KILL"]),
        cap_drop: strings(&["ALL"]),
        ..RuntimeOptions::default()
    };
    let (_, output) =
        run_container(&*bench, &spec_with_options(&*bench, "one", PRINT_CONFINEMENT, only_kill))
            .await;
    assert!(output.contains("CapEff:0000000000000020\nCapBnd:0000000000000020\n"), "{output}");
    // The seccomp filter allows more system calls when capabilities are added.
    let admin = RuntimeOptions { cap_add: strings(&["SYS_ADMIN"]), ..RuntimeOptions::default() };
    let (_, output) = run_container(
        &*bench,
        &spec_with_options(
            &*bench,
            "admin",
            "mount -t tmpfs none /tmp && unshare -u true && echo mounted",
            admin,
        ),
    )
    .await;
    assert_eq!(output, "mounted\n");
    let unknown = RuntimeOptions { cap_add: strings(&["FLY"]), ..RuntimeOptions::default() };
    assert!(
        expect_create_error(&*bench, &spec_with_options(&*bench, "wrong", "true", unknown))
            .await
            .contains("`FLY`")
    );
}

async fn ulimits_apply_to_command_and_execs(bench: Arc<dyn RuntimeFixture>) {
    let limit = |name: &str, soft, hard| Ulimit { name: name.into(), soft, hard };
    let ulimits = vec![limit("nofile", Some(100), Some(200)), limit("core", Some(0), Some(0))];
    let script = "ulimit -n; ulimit -Hn; ulimit -c; sleep 600";
    let spec = spec_with_options(
        &*bench,
        "ulimits",
        script,
        RuntimeOptions { ulimits, ..RuntimeOptions::default() },
    );
    bench.runtime().create(&spec).await.expect("create");
    bench.runtime().start(&spec.id).await.expect("start");
    // Retry, because runc is a Go program that raises its own soft `nofile` limit at startup, sometimes after the
    // container's limit was applied. On a busy host, that happens many times in a row.
    let out = within("an exec keeps the soft limit", async {
        loop {
            let exec = ExecSpec::new(["sh", "-c", "ulimit -n; ulimit -Hn; ulimit -c"]);
            let out = run_exec(&*bench, &spec.id, exec).await.1;
            if !out.starts_with("200\n") {
                break out;
            }
        }
    })
    .await;
    assert_eq!(out, "100\n200\n0\n");
    within("the command logs the same limits", async {
        while crate::contract::logs::read_log_text(&*bench, &spec.id).await != out {}
    })
    .await;
}

async fn sysctls_apply_only_to_container(bench: Arc<dyn RuntimeFixture>) {
    let sysctl = |name: &str, value: &str| [(name.to_owned(), value.to_owned())].into();
    let script = "cat /proc/sys/kernel/msgmax";
    let options =
        RuntimeOptions { sysctls: sysctl("kernel.msgmax", "4321"), ..RuntimeOptions::default() };
    assert_eq!(
        run_container(&*bench, &spec_with_options(&*bench, "sysctl", script, options)).await.1,
        "4321\n"
    );
    assert_ne!(fs::read_to_string("/proc/sys/kernel/msgmax").expect("host value"), "4321\n");
    let options = RuntimeOptions {
        sysctls: sysctl("net.ipv4.no_such_thing", "1"),
        ..RuntimeOptions::default()
    };
    let reason =
        expect_create_error(&*bench, &spec_with_options(&*bench, "unknown", "true", options)).await;
    assert!(reason.contains("net.ipv4.no_such_thing"), "{reason}");
}

async fn groups_shm_size_and_oom_score_apply(bench: Arc<dyn RuntimeFixture>) {
    let options = RuntimeOptions {
        groups: strings(&["logs", "77"]),
        shm_size_bytes: Some(128 << 20),
        oom_score_adj: 321,
        ..RuntimeOptions::default()
    };
    let script =
        "id -G; df -k /dev/shm | tail -n 1 | awk '{print $2}'; cat /proc/self/oom_score_adj";
    let (_, output) =
        run_container(&*bench, &spec_with_options(&*bench, "groups", script, options)).await;
    // The score applies to a sandbox as a whole, and is not visible inside it.
    let score = if bench.runtime().capabilities().sandboxes { 0 } else { 321 };
    assert_eq!(output, format!("0 44 77\n131072\n{score}\n"));
    let options = RuntimeOptions { groups: strings(&["strangers"]), ..RuntimeOptions::default() };
    let reason =
        expect_create_error(&*bench, &spec_with_options(&*bench, "strangers", "true", options))
            .await;
    assert!(reason.contains("`strangers`"), "{reason}");
}

async fn no_new_privileges_is_set_on_request(bench: Arc<dyn RuntimeFixture>) {
    let options = RuntimeOptions { no_new_privileges: true, ..RuntimeOptions::default() };
    let (_, output) =
        run_container(&*bench, &spec_with_options(&*bench, "nnp", PRINT_CONFINEMENT, options))
            .await;
    assert!(output.contains("NoNewPrivs:1\n") && output.contains("Seccomp:2\n"), "{output}");
}

async fn seccomp_and_path_masking_can_be_disabled(bench: Arc<dyn RuntimeFixture>) {
    let options = RuntimeOptions { seccomp_unconfined: true, ..RuntimeOptions::default() };
    let script = format!("{PRINT_CONFINEMENT}; unshare -U true && echo unshared");
    let (_, output) =
        run_container(&*bench, &spec_with_options(&*bench, "unfiltered", &script, options)).await;
    assert!(output.contains("Seccomp:0\n") && output.contains("unshared\n"), "{output}");
    let options = RuntimeOptions { system_paths_unconfined: true, ..RuntimeOptions::default() };
    let script = "grep -c ' /proc/' /proc/self/mounts";
    let (_, output) =
        run_container(&*bench, &spec_with_options(&*bench, "paths", script, options)).await;
    assert_eq!(output, "0\n", "no path in /proc is masked");
}

async fn device_is_added_by_path(bench: Arc<dyn RuntimeFixture>) {
    let options = RuntimeOptions {
        devices: strings(&["/dev/zero:/dev/mine/zero"]),
        ..RuntimeOptions::default()
    };
    let script = "head -c 5 /dev/mine/zero | wc -c; stat -c '%t %T' /dev/mine/zero";
    let (_, output) =
        run_container(&*bench, &spec_with_options(&*bench, "device", script, options)).await;
    assert_eq!(output, "5\n1 5\n");
    // A container can create a node for any device, as unpacking archives requires, but can use only the devices that
    // it was granted, with the granted permissions.
    let options =
        RuntimeOptions { devices: strings(&["/dev/kmsg:/dev/log:w"]), ..RuntimeOptions::default() };
    let script = "mknod /null c 1 3 && echo x > /null && echo made; mknod /disk b 7 0 && cat /disk; \
                  cat /dev/null > /dev/log && echo written; cat < /dev/log";
    let (_, output) =
        run_container(&*bench, &spec_with_options(&*bench, "rules", script, options)).await;
    assert!(output.contains("made\n") && output.contains("written\n"), "{output}");
    assert_eq!(output.matches("not permitted").count(), 2, "{output}");
    let options =
        RuntimeOptions { devices: strings(&["/dev/no-such-device"]), ..RuntimeOptions::default() };
    let reason =
        expect_create_error(&*bench, &spec_with_options(&*bench, "absent", "true", options)).await;
    assert!(reason.contains("/dev/no-such-device does not exist on this node"), "{reason}");
}

/// Vendors of accelerators describe their devices in CDI files.
async fn cdi_device_is_added_by_name(bench: Arc<dyn RuntimeFixture>) {
    let dir = bench.scratch_dir().join("cdi");
    fs::create_dir(&dir).expect("mkdir");
    fs::write(bench.scratch_dir().join("library"), "driver\n").expect("write");
    let cdi_spec = format!(
        "cdiVersion: 0.6.0\nkind: vendor.com/gpu\ncontainerEdits:\n  env: [DRIVER=yes]\n  mounts:\n  \
         - hostPath: {}\n    containerPath: /lib/driver\n    options: [ro, nosuid]\ndevices:\n- name: \"0\"\n  \
         containerEdits:\n    deviceNodes:\n    - path: /dev/gpu0\n      hostPath: /dev/zero\n",
        bench.scratch_dir().join("library").display()
    );
    fs::write(dir.join("vendor.yaml"), cdi_spec).expect("write");
    let with_device =
        |name: &str| RuntimeOptions { devices: strings(&[name]), ..RuntimeOptions::default() };
    let script = "echo $DRIVER; cat /lib/driver; head -c 3 /dev/gpu0 | wc -c";
    let (_, output) = run_container(
        &*bench,
        &spec_with_options(&*bench, "gpu", script, with_device("vendor.com/gpu=0")),
    )
    .await;
    assert_eq!(output, "yes\ndriver\n3\n");
    let reason = expect_create_error(
        &*bench,
        &spec_with_options(&*bench, "gpu-7", "true", with_device("vendor.com/gpu=7")),
    )
    .await;
    assert!(
        reason.contains("vendor.com/gpu=7") && reason.contains("there are: vendor.com/gpu=0"),
        "{reason}"
    );
}

async fn terminal_output_is_logged(bench: Arc<dyn RuntimeFixture>) {
    let options = RuntimeOptions { tty: true, ..RuntimeOptions::default() };
    let script =
        "test -t 0 && test -t 1 && tty; echo to the console > /dev/console; echo $TERM; exit 3";
    let (exit, output) =
        run_container(&*bench, &spec_with_options(&*bench, "tty", script, options)).await;
    assert_eq!((exit.code, output.as_str()), (Some(3), "/dev/pts/0\nto the console\nxterm\n"));
}

/// Covers Docker's `stdin_open` without a terminal.
async fn open_stdin_never_reaches_eof(bench: Arc<dyn RuntimeFixture>) {
    // `timeout` exits with 143 if it had to terminate the program.
    let script = "exec 2> /dev/null; test -t 0 || test -t 1 || echo plain; timeout 0.1 cat /dev/stdin; echo $?";
    for (id, open_stdin, expected) in
        [("open", true, "plain\n143\n"), ("closed", false, "plain\n0\n")]
    {
        let options = RuntimeOptions { open_stdin, ..RuntimeOptions::default() };
        let spec = ContainerSpec {
            user: Some("web".into()),
            ..spec_with_options(&*bench, id, script, options)
        };
        assert_eq!(run_container(&*bench, &spec).await.1, expected);
    }
}

async fn privileged_container_has_host_root_access(bench: Arc<dyn RuntimeFixture>) {
    let options = RuntimeOptions { privileged: true, ..RuntimeOptions::default() };
    let script = format!(
        "{PRINT_CONFINEMENT}; stat -c '%t %T' /dev/kmsg; grep -c 'sysfs ro' /proc/self/mounts"
    );
    let (_, output) =
        run_container(&*bench, &spec_with_options(&*bench, "privileged", &script, options)).await;
    let own_status = fs::read_to_string("/proc/self/status").expect("status");
    let bounding =
        own_status.lines().find_map(|line| line.strip_prefix("CapBnd:")).expect("CapBnd").trim();
    assert!(output.contains(&format!("CapEff:{bounding}\n")), "{output}");
    assert!(output.contains("Seccomp:0\n") && output.ends_with("1 b\n0\n"), "{output}");
}

async fn init_reaps_zombies_and_forwards_signals(bench: Arc<dyn RuntimeFixture>) {
    let options = RuntimeOptions { init: true, ..RuntimeOptions::default() };
    let script =
        "trap 'echo asked; exit 7' TERM; (sleep 0.01 &); echo $$; while :; do sleep 0.02; done";
    let spec = spec_with_options(&*bench, "init", script, options);
    if let Err(error) = bench.runtime().create(&spec).await {
        assert!(
            !bench.runtime().capabilities().exec_reaper
                && error.to_string().contains("has no init process"),
            "only external runtimes lack an init process: {error}"
        );
        return;
    }
    bench.runtime().start(&spec.id).await.expect("start");
    let logs = async || crate::contract::logs::read_log_text(&*bench, &spec.id).await;
    within("the command logs its pid", async { while logs().await.is_empty() {} }).await;
    assert_ne!(logs().await, "1\n");
    let count_fds_and_zombies =
        "ls /proc/1/fd | wc -l; grep -l '^State:.Z' /proc/[0-9]*/status | wc -l";
    within("no zombies and no host descriptors", async {
        while run_exec(&*bench, &spec.id, ExecSpec::new(["sh", "-c", count_fds_and_zombies]))
            .await
            .1
            != "3\n0\n"
        {}
    })
    .await;
    bench.runtime().signal(&spec.id, Signal::TERM).await.expect("signal");
    let exit = within("exit", bench.runtime().wait(&spec.id)).await.expect("wait");
    assert_eq!(exit.code, Some(7));
    assert!(logs().await.ends_with("asked\n"));
    // If a signal kills the command, the exit code is 128 plus the signal number, as in a shell.
    let options = RuntimeOptions { init: true, ..RuntimeOptions::default() };
    let (exit, _) =
        run_container(&*bench, &spec_with_options(&*bench, "init-9", "kill -9 $$", options)).await;
    assert_eq!(exit.code, Some(137));
}

async fn tmpfs_mount_options_apply(bench: Arc<dyn RuntimeFixture>) {
    let tmpfs = |target: &str, options: &[&str]| Mount::Tmpfs {
        target: target.into(),
        size: None,
        mode: None,
        options: strings(options),
    };
    let script = "for t in /a /b; do cp /bin/busybox $t/true; $t/true 2>/dev/null && echo $t runs; done; stat -c %a /b";
    let mut spec = command_spec(&*bench, "tmpfs", &["sh", "-c", script]);
    spec.mounts =
        vec![tmpfs("/a", &["noexec"]), tmpfs("/b", &["noexec", "exec", "mode=700", "size=8m"])];
    assert_eq!(run_container(&*bench, &spec).await.1, "/b runs\n700\n");
}

async fn secret_variables_stay_out_of_the_container_directory(bench: Arc<dyn RuntimeFixture>) {
    let file = bench.scratch_dir().join("value");
    fs::write(&file, "swordfish").expect("write");
    let options = RuntimeOptions {
        secret_env: vec![("TOKEN".to_owned(), file)],
        ..RuntimeOptions::default()
    };
    let spec = spec_with_options(&*bench, "secret", "echo ${#TOKEN}; sleep 600", options);
    let id = crate::contract::exec::start_container(&*bench, spec).await;
    assert_eq!(
        run_exec(&*bench, &id, ExecSpec::new(["sh", "-c", "echo $TOKEN"])).await.1,
        "swordfish\n"
    );
    within("the command logs the length", async {
        while crate::contract::logs::read_log_text(&*bench, &id).await != "9\n" {}
    })
    .await;
    let mut grep = std::process::Command::new("grep");
    let found = grep
        .args(["-rlF", "-D", "skip", "swordfish"])
        .arg(bench.container_dir(&id))
        .output()
        .expect("grep");
    assert_eq!(
        (found.status.code(), String::from_utf8_lossy(&found.stdout).as_ref()),
        (Some(1), "")
    );
}
