//! Golden tests for the messages between runtime and shim, and for the files that they store. A shim keeps running
//! across upgrades, so each side must read the formats of older and newer releases.
//!
//! `UPDATE_GOLDEN=1 cargo test -p cluster-runtime golden` regenerates the golden file. Lines that shipped in a release
//! must not change.

use std::path::PathBuf;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::OciBackend;
use super::files::StateRecord;
use super::protocol::{ExecRequest, ShimReply, ShimRequest, TerminalRequest};
use crate::exec::{CopyFiles, TerminalSize};
use crate::lease::Lease;
use crate::process::ProcessId;
use crate::spec::{
    ContainerLimits, ContainerSpec, ImageRoot, LogRotation, Mount, RuntimeOptions, Signal, Ulimit,
};
use crate::status::{ContainerExit, ContainerState, ExitSource};

fn sample_exit() -> ContainerExit {
    let source = ExitSource::Replayed;
    ContainerExit { code: Some(3), signal: None, oom: true, at_unix_ms: 1_800_000_000_000, source }
}

fn spec() -> ContainerSpec {
    let image = ImageRoot {
        name: "web:1".into(),
        layers: vec!["/images/a".into(), "/images/b".into()],
        entrypoint: vec!["/web".into()],
        cmd: vec!["--fast".into()],
        env: vec!["A=1".into()],
        workdir: Some("/srv".into()),
        user: Some("web".into()),
        stop_signal: Some(Signal::INT),
        volumes: Vec::new(),
    };
    let mut spec = ContainerSpec::new("task-1".parse().expect("an id"), image);
    spec.entrypoint = Some(vec!["/other".into()]);
    spec.args = Some(vec!["--slow".into()]);
    spec.env = vec![("B".into(), "2".into())];
    spec.hostname = Some("web-1".into());
    spec.mounts = vec![
        Mount::Bind { source: "/host".into(), target: "/here".into(), ro: true },
        Mount::Volume {
            host_path: "/volumes/v".into(),
            target: "/v".into(),
            ro: false,
            no_copy: false,
        },
        Mount::Tmpfs {
            target: "/tmp".into(),
            size: Some(1 << 20),
            mode: None,
            options: Vec::new(),
        },
    ];
    spec.limits = ContainerLimits {
        cpu_nanos: Some(500_000_000),
        memory_bytes: Some(64 << 20),
        pids: Some(100),
    };
    spec.read_only_root = true;
    spec.labels = [("service".to_owned(), "web".to_owned())].into();
    spec.netns = Some("/run/netns/x".into());
    spec.stop_signal = Some(Signal::TERM);
    spec.log = LogRotation { max_bytes: 1 << 20, max_files: 2 };
    spec
}

fn spec_with_options() -> ContainerSpec {
    let mut spec = spec();
    spec.image.volumes = vec!["/data".into()];
    spec.mounts = vec![Mount::Tmpfs {
        target: "/t".into(),
        size: None,
        mode: None,
        options: vec!["noexec".into()],
    }];
    let text = |text: &str| vec![text.to_owned()];
    spec.options = RuntimeOptions {
        owned_dirs: Vec::new(),
        cap_add: text("NET_ADMIN"),
        cap_drop: text("ALL"),
        ulimits: vec![Ulimit { name: "nofile".into(), soft: Some(1024), hard: None }],
        sysctls: [("net.core.somaxconn".to_owned(), "1024".to_owned())].into(),
        init: true,
        secret_env: Vec::new(),
        devices: text("/dev/fuse"),
        groups: text("video"),
        tty: true,
        open_stdin: false,
        oom_score_adj: 500,
        shm_size_bytes: Some(1 << 30),
        no_new_privileges: true,
        seccomp_unconfined: true,
        system_paths_unconfined: true,
        apparmor: Some("mine".into()),
        privileged: true,
        waits_for_attach: false,
        hides_other_netns: false,
        filled_later: false,
        checked_binds: Vec::new(),
        join_namespaces_of: None,
        lease: None,
        ..RuntimeOptions::default()
    };
    spec
}

fn sample_state_record() -> StateRecord {
    StateRecord {
        init: ProcessId { pid: 41, starttime: 1234, boot_id: "boot".into() },
        shim_pid: 40,
        backend: OciBackend::Libcontainer,
        oci_container_id: "task-1-1".into(),
        cgroup: "/cluster/task-1".into(),
        created_unix_ms: 1_800_000_000_000,
        started_unix_ms: Some(1_800_000_000_001),
    }
}

fn sample_exec_request() -> ExecRequest {
    ExecRequest {
        args: vec!["ls".into(), "-l".into()],
        env: vec![("A".into(), "1".into())],
        workdir: Some("/srv".into()),
        user: Some("web".into()),
        kill_descendants: true,
        reap_descendants: false,
    }
}

/// A case's name, its current encoding, and a function that decodes a golden line and encodes it again.
type GoldenCase = (&'static str, String, fn(&str) -> String);

fn case<T: Serialize + DeserializeOwned>(name: &'static str, value: &T) -> GoldenCase {
    let text = serde_json::to_string(value).expect("the value is serializable");
    (name, text, |golden| {
        let decoded: T = serde_json::from_str(golden).unwrap_or_else(|e| panic!("{golden}: {e}"));
        serde_json::to_string(&decoded).expect("the value is serializable")
    })
}

fn cases() -> Vec<GoldenCase> {
    let lease = Lease { files: vec!["/run/leases/a".into()], kill_after_ms: 25_000 };
    vec![
        case("spec.json", &spec()),
        case("spec-options.json", &spec_with_options()),
        case("state.json", &sample_state_record()),
        case("exit.json", &sample_exit()),
        case("request-start", &ShimRequest::Start),
        case("request-kill", &ShimRequest::Kill(Signal::TERM)),
        case("request-state", &ShimRequest::State),
        case("request-wait", &ShimRequest::Wait),
        case("request-exec", &ShimRequest::Exec(sample_exec_request())),
        case(
            "request-exec-kept",
            &ShimRequest::Exec(ExecRequest { reap_descendants: true, ..sample_exec_request() }),
        ),
        case(
            "request-exec-in-terminal",
            &ShimRequest::ExecInTerminal(
                sample_exec_request(),
                TerminalRequest {
                    console: "/run/c.t1".into(),
                    size: TerminalSize { rows: 24, columns: 80 },
                },
            ),
        ),
        case(
            "request-copy-look",
            &ShimRequest::Copy(CopyFiles::Stat { path: "/srv".into(), list: false }),
        ),
        case(
            "request-copy-pack",
            &ShimRequest::Copy(CopyFiles::Pack {
                path: "/srv".into(),
                name: ".".into(),
                follow: true,
            }),
        ),
        case(
            "request-copy-unpack",
            &ShimRequest::Copy(CopyFiles::Unpack { folder: "/srv".into(), owners: false }),
        ),
        case("request-signal-exec", &ShimRequest::SignalExec(Signal::INT)),
        case("reply-done", &ShimReply::Done),
        case("reply-pid", &ShimReply::Pid { pid: 41, at_unix_ms: 5 }),
        case(
            "reply-state",
            &ShimReply::State {
                state: ContainerState::Exited(sample_exit()),
                pid: 41,
                created_unix_ms: 5,
                started_unix_ms: None,
            },
        ),
        case("reply-exited", &ShimReply::Exited(sample_exit())),
        case("reply-exec-exited", &ShimReply::ExecExited { code: None, signal: Some(9) }),
        case("reply-wrong-state", &ShimReply::WrongState(ContainerState::Running)),
        case("reply-failed", &ShimReply::Failed("no such program".into())),
        case("options-lease", &RuntimeOptions { lease: Some(lease), ..RuntimeOptions::default() }),
        case("request-freeze", &ShimRequest::Freeze { at_most_ms: 100 }),
        case("request-thaw", &ShimRequest::Thaw),
        case("reply-thawed", &ShimReply::Thawed { was_frozen: true }),
    ]
}

#[test]
fn shim_formats_match_the_golden_file() {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden/shim.lines");
    let current_cases = cases();
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        let text: String =
            current_cases.iter().map(|(name, text, _)| format!("{name} {text}\n")).collect();
        std::fs::write(&path, text).expect("the golden file");
    }
    let text = std::fs::read_to_string(&path).expect("the golden file");
    let golden: Vec<(&str, &str)> = text.lines().filter_map(|line| line.split_once(' ')).collect();
    let names = |lines: &[(&str, &str)]| lines.iter().map(|l| l.0.to_owned()).collect::<Vec<_>>();
    let current: Vec<(&str, &str)> =
        current_cases.iter().map(|(name, text, _)| (*name, &**text)).collect();
    assert_eq!(names(&golden), names(&current), "run again with UPDATE_GOLDEN=1 for new lines");
    for ((name, expected), (_, current, round_trip)) in golden.iter().zip(&current_cases) {
        assert_eq!(current, expected, "{name} is encoded differently");
        assert_eq!(round_trip(expected), *expected, "{name} does not survive a round trip");
    }
}

/// An older worker omits some fields, and a newer worker sends additional ones.
#[test]
fn missing_and_unknown_request_fields_are_tolerated() {
    let older = r#"{"exec":{"args":["ls"],"env":[],"workdir":null,"user":null}}"#;
    let Ok(ShimRequest::Exec(request)) = serde_json::from_str(older) else { panic!("{older}") };
    assert!(!request.kill_descendants);
    let newer = r#"{"exec":{"args":["ls"],"env":[],"workdir":null,"user":null,"tty":true}}"#;
    assert!(matches!(serde_json::from_str(newer), Ok(ShimRequest::Exec(_))));
}
