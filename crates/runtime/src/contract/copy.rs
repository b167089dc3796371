//! Contract cases for copying files into and out of a container.

use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::contract::bench::running_spec;
use crate::contract::exec::{run_exec, shell_exec, start_container};
use crate::contract::{RuntimeFixture, case_list, uses_host_kernel, within};
use crate::exec::{CopyFiles, ExecSpec};
use crate::spec::ContainerId;

case_list! {
    uses_host_kernel => [files_are_copied_in_and_out, copy_cannot_escape_the_container],
}

fn copy_exec_spec(operation: CopyFiles) -> ExecSpec {
    ExecSpec { attach_stdin: true, copy_files: Some(operation), ..ExecSpec::default() }
}

/// Runs a copy operation with the given stdin, and returns its exit code, stdout and stderr.
async fn run_copy(
    bench: &dyn RuntimeFixture,
    id: &ContainerId,
    operation: CopyFiles,
    input: &[u8],
) -> (Option<u8>, Vec<u8>, String) {
    let mut session = bench.runtime().exec(id, copy_exec_spec(operation)).await.expect("exec");
    let mut stdin = session.stdin.take().expect("stdin was requested");
    let (mut out, mut err) = (Vec::new(), String::new());
    let streams = async {
        let write = async {
            // A failing copy may have stopped reading its stdin.
            let _ = stdin.write_all(input).await;
            drop(stdin);
        };
        tokio::join!(
            write,
            session.stdout.read_to_end(&mut out),
            session.stderr.read_to_string(&mut err)
        )
    };
    let ((), out_read, err_read) = within("EOF on stdout and stderr", streams).await;
    out_read.expect("stdout");
    err_read.expect("stderr");
    let exit = within("exit", session.exit).await.expect("exit");
    (exit.code, out, err)
}

fn pack_operation(path: &str, name: &str) -> CopyFiles {
    CopyFiles::Pack { path: path.into(), name: name.into(), follow: false }
}

async fn files_are_copied_in_and_out(bench: Arc<dyn RuntimeFixture>) {
    let mut spec = running_spec(&*bench, "files");
    spec.user = Some("web".to_owned());
    let id = start_container(&*bench, spec).await;
    let setup = "mkdir -p /tmp/a/b; seq 50000 >/tmp/a/b/numbers; ln -s /etc /tmp/a/link; chmod 750 /tmp/a/b";
    run_exec(&*bench, &id, shell_exec(setup)).await;
    let (code, archive, err) = run_copy(&*bench, &id, pack_operation("/tmp/a", "new"), &[]).await;
    assert_eq!((code, err.as_str()), (Some(0), ""));
    for (owners, owner) in [(false, "0:0"), (true, "33:34")] {
        let unpack = CopyFiles::Unpack { folder: "/root".into(), owners };
        assert_eq!(
            run_copy(&*bench, &id, unpack, &archive).await,
            (Some(0), Vec::new(), String::new())
        );
        let check =
            "cd /root/new; wc -l <b/numbers; readlink link; stat -c '%a %u:%g' b; rm -r /root/new";
        let check_as_root = ExecSpec { user: Some("0".into()), ..shell_exec(check) };
        let (_, out, err) = run_exec(&*bench, &id, check_as_root).await;
        assert_eq!(out, format!("50000\n/etc\n750 {owner}\n"), "{err}");
    }
    // `Stat` prints the file type of a path. For a dangling symlink, it also prints the link's target on stderr.
    for (path, kind) in [("/tmp/a", "folder"), ("/etc/passwd", "file"), ("/none", "nothing")] {
        let (_, stdout, _) =
            run_copy(&*bench, &id, CopyFiles::Stat { path: path.into(), list: false }, &[]).await;
        assert_eq!(stdout, kind.as_bytes(), "{path}");
    }
    run_exec(&*bench, &id, shell_exec("ln -s a/later /tmp/soon")).await;
    let probe = CopyFiles::Stat { path: "/tmp/soon".into(), list: false };
    let (_, stdout, link_target) = run_copy(&*bench, &id, probe, &[]).await;
    assert_eq!((stdout.as_slice(), link_target.as_str()), (&b"nothing"[..], "/tmp/a/later"));
    let (code, _, err) = run_copy(&*bench, &id, pack_operation("/none", "x"), &[]).await;
    assert_eq!(code, Some(1));
    assert!(err.contains("/none: No such file"), "{err}");
}

/// A file that exists only on the host must not be reachable through a symlink or a path with `..`.
async fn copy_cannot_escape_the_container(bench: Arc<dyn RuntimeFixture>) {
    let id = start_container(&*bench, running_spec(&*bench, "inside")).await;
    let host_file = bench.scratch_dir().join("secret");
    std::fs::write(&host_file, "of the machine").expect("write");
    let create_links = format!("ln -s {} /tmp/file; ln -s / /tmp/root", host_file.display());
    run_exec(&*bench, &id, shell_exec(&create_links)).await;
    for path in [
        host_file.display().to_string(),
        format!("/tmp/root/../../../..{}", host_file.display()),
        format!("/proc/1/root{}", host_file.display()),
    ] {
        let (code, _, err) = run_copy(&*bench, &id, pack_operation(&path, "x"), &[]).await;
        assert_eq!(code, Some(1), "{path}: {err}");
    }
    let pack_symlink = CopyFiles::Pack { path: "/tmp/file".into(), name: "x".into(), follow: true };
    assert_eq!(run_copy(&*bench, &id, pack_symlink, &[]).await.0, Some(1));
}
