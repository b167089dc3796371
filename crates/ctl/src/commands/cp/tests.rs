use std::fs;
use std::path::Path;

use cluster_pb::control::v1::exec_response::Item as FromTask;
use cluster_pb::control::v1::{ExecEnded, ExecResponse};

use crate::testing::fake::{FakeManager, ManagerScript};
use crate::testing::{CliOutput, ca, clusterctl, context};

/// Runs `cp` from a fake container whose copier, the process that packs files there, sends `responses`.
fn run_cp(responses: Vec<FromTask>, to: &Path) -> CliOutput {
    let ca = ca("c1");
    let responses = responses.into_iter().map(|item| ExecResponse { item: Some(item) }).collect();
    let manager =
        FakeManager::start(&ca, ManagerScript { program: responses, ..Default::default() });
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    clusterctl(&context, &["cp", "db:/backup", to.to_str().expect("the path is UTF-8")])
}

fn exited(code: u32) -> FromTask {
    FromTask::Ended(ExecEnded { exit_code: Some(code), reason: String::new() })
}

#[test]
fn interrupted_copy_reports_progress_and_keeps_old_file() {
    let dir = tempfile::tempdir().unwrap();
    let (source, dest) = (dir.path().join("there"), dir.path().join("here"));
    fs::write(&source, vec![7; 50_000]).unwrap();
    fs::write(&dest, "the good one").unwrap();
    let mut archive = Vec::new();
    cluster_copy::pack(&source, Path::new("here"), false, &mut archive).unwrap();
    let partial_archive = || FromTask::Stdout(archive[..20_480].to_vec());

    let output = run_cp(vec![partial_archive()], &dest);
    let expected = "error: the copy broke off after 20KiB: the connection to the program broke; it is \
                    killed\nhint: a file that had not arrived whole is as it was before\n";
    assert_eq!((output.code, output.err.as_str()), (3, expected));
    // The copier is killed in the container and prints no error.
    let output = run_cp(vec![partial_archive(), exited(137)], &dest);
    assert_eq!(output.code, 1);
    assert!(output.err.starts_with("error: the copy broke off after 20KiB: "), "{}", output.err);
    assert_eq!(fs::read(&dest).unwrap(), b"the good one");

    // As in Docker, a copy to a symlink writes the link's target and keeps the link.
    let link = dir.path().join("link");
    std::os::unix::fs::symlink("here", &link).unwrap();
    let output = run_cp(vec![FromTask::Stdout(archive.clone()), exited(0)], &link);
    assert_eq!((output.code, output.err.as_str()), (0, ""));
    assert_eq!(fs::read(&dest).unwrap(), vec![7; 50_000]);
    assert!(link.is_symlink());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 3);

    // Links to open file descriptors are refused as destinations, because the file behind such a link must not be
    // replaced.
    let output = run_cp(Vec::new(), Path::new("/dev/stdin"));
    assert_eq!(output.code, 1, "{}", output.err);

    let missing = dir.path().join("missing/.");
    let output = run_cp(Vec::new(), &missing);
    assert!(output.code == 1 && output.err.contains("there is no directory"), "{}", output.err);
}
