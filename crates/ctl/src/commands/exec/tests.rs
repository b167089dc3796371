use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use cluster_client::Client;
use cluster_pb::control::v1::exec_response::Item as FromTask;
use cluster_pb::control::v1::{
    ExecEnded, ExecResponse, ExecStart, GetClusterRequest, GetClusterResponse,
};
use cluster_wire::{ApiError, Code};
use tokio::io::AsyncReadExt as _;

use super::streams::ExecStreams;
use crate::testing::fake::{FakeManager, ManagerScript};
use crate::testing::{self, CliOutput, ca, context};

fn run(script: ManagerScript, args: &[&str]) -> (CliOutput, Vec<ExecStart>) {
    let (output, manager) = testing::run(script, args);
    (output, manager.received())
}

fn exit_responses(exit_code: Option<u32>, reason: &str) -> Vec<ExecResponse> {
    let exit = ExecEnded { exit_code, reason: reason.into() };
    vec![ExecResponse { item: Some(FromTask::Ended(exit)) }]
}

#[test]
fn arguments_after_target_go_to_the_program() {
    for separator in [&["--"][..], &[]] {
        let options = ["exec", "-e", "A=1", "-e", "B=", "-u", "web:www", "-w", "/srv", "web.2"];
        let command = ["ls", "-e", "--help", "--", "x"];
        let args = [&options[..], separator, &command[..]].concat();
        let (output, exec_requests) = run(
            ManagerScript { program: exit_responses(Some(7), ""), ..Default::default() },
            &args,
        );
        assert_eq!((output.code, output.err.as_str()), (7, ""));
        let text = str::to_owned;
        let expected = ExecStart {
            target: "web.2".into(),
            args: command.map(text).into(),
            env: ["A=1", "B="].map(text).into(),
            user: "web:www".into(),
            workdir: "/srv".into(),
            input: false,
            ..Default::default()
        };
        assert_eq!(exec_requests, [expected]);
    }
}

#[test]
fn start_failure_reports_reason_and_shell_exit_code() {
    let script = |code, reason| ManagerScript {
        program: exit_responses(code, reason),
        ..Default::default()
    };
    let (output, _) = run(script(Some(127), "`ls` is not in the image"), &["exec", "web", "ls"]);
    assert_eq!((output.code, output.err.as_str()), (127, "error: `ls` is not in the image\n"));
    let (output, _) = run(script(None, "the container is stuck"), &["exec", "web", "ls"]);
    assert_eq!((output.code, output.err.as_str()), (1, "error: the container is stuck\n"));
    let fail = Some(ApiError::new(Code::OlderWorker, "worker w1 is of an older release"));
    let (output, _) = run(ManagerScript { fail, ..Default::default() }, &["exec", "web", "ls"]);
    assert_eq!(output.code, 1);
    assert!(output.err.contains("upgrade that worker"), "{}", output.err);
    let (output, exec_requests) = run(ManagerScript::default(), &["exec", "-e", "=1", "web", "ls"]);
    assert_eq!((output.code, exec_requests.len()), (2, 0));
}

/// Managers close a revoked user's connections, and the connection error does not contain the reason.
#[test]
fn revoked_user_sees_reason_for_broken_exec() {
    let revoked = || ApiError::new(Code::Revoked, "user `anna` was revoked");
    // The stream ends after this output, without an exit status.
    let partial_output = vec![ExecResponse { item: Some(FromTask::Stdout(b"one\n".to_vec())) }];
    let truncated_script =
        || ManagerScript { program: partial_output.clone(), ..Default::default() };
    let script =
        truncated_script().with_failure::<GetClusterRequest, GetClusterResponse>(revoked());
    let (output, _) = run(script, &["exec", "web", "ls"]);
    assert!(
        output.code == 1 && output.err.starts_with("error[E0209]: user `anna` was"),
        "{}",
        output.err
    );
    let (output, _) = run(truncated_script(), &["exec", "web", "ls"]);
    assert!(
        output.code == 3 && output.err.contains("the connection to the program broke"),
        "{}",
        output.err
    );
}

#[test]
fn toolbox_receives_the_command_instead_of_the_task() {
    let args = ["exec", "--toolbox", "busybox", "web", "--", "ls", "/proc/1/root"];
    let (output, exec_requests) =
        run(ManagerScript { program: exit_responses(Some(0), ""), ..Default::default() }, &args);
    assert_eq!((output.code, exec_requests.len()), (0, 1), "{}", output.err);
    assert!(exec_requests[0].args.is_empty(), "an older worker must not run it in the task");
    let toolbox = exec_requests[0].toolbox.clone().expect("a toolbox");
    assert_eq!(
        (toolbox.image.as_str(), toolbox.args.join(" ")),
        ("busybox", "ls /proc/1/root".into())
    );
}

#[test]
fn flow_controlled_input_is_echoed_intact() {
    let ca = ca("c1");
    let manager = FakeManager::start(
        &ca,
        ManagerScript { program: exit_responses(Some(0), ""), ..Default::default() },
    );
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    let sent: Vec<u8> = (0..200_000u32).map(|byte| (byte % 251) as u8).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let echoed = runtime.block_on(async {
        let mut client = Client::new(&context, Duration::from_secs(10)).unwrap();
        let start = ExecStart { input: true, ..Default::default() };
        let (requests, responses) = client.exec(start).await.unwrap();
        let (output, mut reader) = tokio::io::duplex(1000);
        let streams = ExecStreams {
            input: Some(Box::new(Cursor::new(sent.clone()))),
            output: Box::new(output),
            error_output: Box::new(tokio::io::sink()),
            has_terminal: false,
            raw_mode: false,
            aborts_on_signal: false,
            transferred_bytes: Arc::default(),
        };
        let mut echoed = Vec::new();
        let (exit, read) =
            tokio::join!(streams.attach(requests, responses), reader.read_to_end(&mut echoed));
        read.unwrap();
        assert_eq!(exit.unwrap().exit_code, Some(0));
        echoed
    });
    assert!(echoed == sent, "echoed input differs: {} of {} bytes", echoed.len(), sent.len());
}
