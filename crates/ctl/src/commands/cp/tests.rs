use std::fs;
use std::path::Path;

use cluster_pb::control::v1::exec_response::Item as FromTask;
use cluster_pb::control::v1::{ExecEnded, ExecResponse};

use crate::testing::fake::{FakeManager, Script};
use crate::testing::{Ran, ca, clusterctl, context};

/// Copies from a container that says these things.
fn copied(program: Vec<FromTask>, to: &Path) -> Ran {
    let ca = ca("c1");
    let program = program.into_iter().map(|item| ExecResponse { item: Some(item) }).collect();
    let manager = FakeManager::start(&ca, Script { program, ..Default::default() });
    let context = context(&ca, "test", vec![manager.address.to_string()]);
    clusterctl(&context, &["cp", "db:/backup", to.to_str().expect("text")])
}

fn ended(code: u32) -> FromTask {
    FromTask::Ended(ExecEnded { exit_code: Some(code), reason: String::new() })
}

#[test]
fn a_copy_that_breaks_off_says_how_far_it_came_and_leaves_the_old_file() {
    let folder = tempfile::tempdir().unwrap();
    let (there, here) = (folder.path().join("there"), folder.path().join("here"));
    fs::write(&there, vec![7; 50_000]).unwrap();
    fs::write(&here, "the good one").unwrap();
    let mut archive = Vec::new();
    cluster_copy::pack(&there, Path::new("here"), false, &mut archive).unwrap();
    let part = || FromTask::Stdout(archive[..20_480].to_vec());

    let ran = copied(vec![part()], &here);
    let expected = "error: the copy broke off after 20KiB: the connection to the program broke; it is \
                    killed\nhint: a file that had not arrived whole is as it was before\n";
    assert_eq!((ran.code, ran.err.as_str()), (3, expected));
    // Killed in the container, which leaves no words.
    let ran = copied(vec![part(), ended(137)], &here);
    assert_eq!(ran.code, 1);
    assert!(ran.err.starts_with("error: the copy broke off after 20KiB: "), "{}", ran.err);
    assert_eq!(fs::read(&here).unwrap(), b"the good one");

    // By a link, as Docker does it: the link stays one.
    let link = folder.path().join("link");
    std::os::unix::fs::symlink("here", &link).unwrap();
    let ran = copied(vec![FromTask::Stdout(archive.clone()), ended(0)], &link);
    assert_eq!((ran.code, ran.err.as_str()), (0, ""));
    assert_eq!(fs::read(&here).unwrap(), vec![7; 50_000]);
    assert!(link.is_symlink());
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 3);

    // A user who redirects standard output to a file does not want that file replaced.
    let ran = copied(Vec::new(), Path::new("/dev/stdin"));
    assert_eq!(ran.code, 1, "{}", ran.err);

    let missing = folder.path().join("missing/.");
    let ran = copied(Vec::new(), &missing);
    assert!(ran.code == 1 && ran.err.contains("there is no folder"), "{}", ran.err);
}
