use std::io::Cursor;
use std::sync::Arc;
use std::time::Duration;

use cluster_client::Client;
use cluster_pb::control::v1::exec_response::Item as FromTask;
use cluster_pb::control::v1::{
    ExecEnded, ExecResponse, ExecStart, GetClusterRequest, GetClusterResponse,
};
use cluster_wire::{Code, Failure};
use tokio::io::AsyncReadExt as _;

use super::streams::Streams;
use crate::testing::fake::{FakeManager, Script};
use crate::testing::{self, Ran, ca, context};

fn run(script: Script, words: &[&str]) -> (Ran, Vec<ExecStart>) {
    let (ran, manager) = testing::run(script, words);
    (ran, manager.sent())
}

fn ends(exit_code: Option<u32>, reason: &str) -> Vec<ExecResponse> {
    let ended = ExecEnded { exit_code, reason: reason.into() };
    vec![ExecResponse { item: Some(FromTask::Ended(ended)) }]
}

#[test]
fn words_after_the_target_belong_to_the_program() {
    for separator in [&["--"][..], &[]] {
        let options = ["exec", "-e", "A=1", "-e", "B=", "-u", "web:www", "-w", "/srv", "web.2"];
        let command = ["ls", "-e", "--help", "--", "x"];
        let words = [&options[..], separator, &command[..]].concat();
        let (ran, execs) = run(Script { program: ends(Some(7), ""), ..Default::default() }, &words);
        assert_eq!((ran.code, ran.err.as_str()), (7, ""));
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
        assert_eq!(execs, [expected]);
    }
}

#[test]
fn what_does_not_run_says_why_and_has_the_code_of_a_shell() {
    let script = |code, reason| Script { program: ends(code, reason), ..Default::default() };
    let (ran, _) = run(script(Some(127), "`ls` is not in the image"), &["exec", "web", "ls"]);
    assert_eq!((ran.code, ran.err.as_str()), (127, "error: `ls` is not in the image\n"));
    let (ran, _) = run(script(None, "the container is stuck"), &["exec", "web", "ls"]);
    assert_eq!((ran.code, ran.err.as_str()), (1, "error: the container is stuck\n"));
    let fail = Some(Failure::new(Code::OlderWorker, "worker w1 is of an older release"));
    let (ran, _) = run(Script { fail, ..Default::default() }, &["exec", "web", "ls"]);
    assert_eq!(ran.code, 1);
    assert!(ran.err.contains("upgrade that worker"), "{}", ran.err);
    let (ran, execs) = run(Script::default(), &["exec", "-e", "=1", "web", "ls"]);
    assert_eq!((ran.code, execs.len()), (2, 0));
}

/// Managers end the connections of a user who is revoked, and what broke says nothing of that.
#[test]
fn a_program_that_a_revoked_user_loses_ends_with_the_reason() {
    let revoked = || Failure::new(Code::Revoked, "user `anna` was revoked");
    // It says no more, and does not end.
    let started = vec![ExecResponse { item: Some(FromTask::Stdout(b"one\n".to_vec())) }];
    let cut = || Script { program: started.clone(), ..Default::default() };
    let script = cut().refuse::<GetClusterRequest, GetClusterResponse>(revoked());
    let (ran, _) = run(script, &["exec", "web", "ls"]);
    assert!(ran.code == 1 && ran.err.starts_with("error[E0209]: user `anna` was"), "{}", ran.err);
    let (ran, _) = run(cut(), &["exec", "web", "ls"]);
    assert!(
        ran.code == 3 && ran.err.contains("the connection to the program broke"),
        "{}",
        ran.err
    );
}

#[test]
fn a_toolbox_has_the_program_instead_of_the_task() {
    let words = ["exec", "--toolbox", "busybox", "web", "--", "ls", "/proc/1/root"];
    let (ran, execs) = run(Script { program: ends(Some(0), ""), ..Default::default() }, &words);
    assert_eq!((ran.code, execs.len()), (0, 1), "{}", ran.err);
    assert!(execs[0].args.is_empty(), "an older worker must not run it in the task");
    let toolbox = execs[0].toolbox.clone().expect("a toolbox");
    assert_eq!(
        (toolbox.image.as_str(), toolbox.args.join(" ")),
        ("busybox", "ls /proc/1/root".into())
    );
}

#[test]
fn input_goes_as_far_as_it_is_allowed_and_comes_back_whole() {
    let ca = ca("c1");
    let manager =
        FakeManager::start(&ca, Script { program: ends(Some(0), ""), ..Default::default() });
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    let sent: Vec<u8> = (0..200_000u32).map(|byte| (byte % 251) as u8).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let back = runtime.block_on(async {
        let mut client = Client::new(&context, Duration::from_secs(10)).unwrap();
        let start = ExecStart { input: true, ..Default::default() };
        let (say, heard) = client.exec(start).await.unwrap();
        let (output, mut reader) = tokio::io::duplex(1000);
        let streams = Streams {
            input: Some(Box::new(Cursor::new(sent.clone()))),
            output: Box::new(output),
            errors: Box::new(tokio::io::sink()),
            terminal: false,
            keys: false,
            own_signals: false,
            passed: Arc::default(),
        };
        let mut back = Vec::new();
        let (ended, read) = tokio::join!(streams.join(say, heard), reader.read_to_end(&mut back));
        read.unwrap();
        assert_eq!(ended.unwrap().exit_code, Some(0));
        back
    });
    assert!(back == sent, "{} of {} bytes came back as they were", back.len(), sent.len());
}
