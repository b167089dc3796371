//! A shell like that of a user who follows the manual. It has its own contexts and network namespace, and starts in a
//! directory that looks like a built checkout.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::symlink;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use cluster_tests::install;
use tempfile::TempDir;

/// The marker that is printed with the exit code after each command's output.
const EXIT_MARKER: &str = "-- ended with ";

pub struct UserShell {
    bash: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    _checkout: TempDir,
}

impl UserShell {
    pub fn new() -> Self {
        let checkout = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(checkout.path().join("target")).expect("a directory");
        let bin_dir = checkout.path().join("target/release");
        symlink(install::bin_dir(), bin_dir).expect("a link to the programs");
        let mut bash = Command::new("unshare")
            .args(["--net", "bash"])
            .current_dir(checkout.path())
            .env("CLUSTERCTL_CONFIG", checkout.path().join("contexts"))
            .env("CLUSTER_LAB_DIR", install::lab_base())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a shell");
        let input = bash.stdin.take().expect("piped stdin");
        let output = BufReader::new(bash.stdout.take().expect("piped stdout"));
        let mut shell = Self { bash, input, output, _checkout: checkout };
        // Without pipefail, `pg_dump | gzip` would succeed with an empty backup.
        shell.run_ok("exec 2>&1; set -o pipefail; ip link set lo up");
        shell.run_ok("cargo() { echo \"built already: $*\"; }");
        shell
    }

    /// Runs a command, and returns its exit code and its combined output.
    pub fn run(&mut self, command: &str) -> (i32, String) {
        // Redirect stdin, so that a command cannot consume the commands after it.
        let script = format!("{{ {command}\n}} < /dev/null; echo \"{EXIT_MARKER}$?\"\n");
        self.input.write_all(script.as_bytes()).expect("the shell reads");
        let mut output = String::new();
        loop {
            let read = self.output.read_line(&mut output).expect("the shell's output");
            assert!(read > 0, "the shell ended after `{command}`: {output}");
            if let Some((output, code)) = output.rsplit_once(EXIT_MARKER) {
                return (code.trim_end().parse().expect("an exit code"), output.to_owned());
            }
        }
    }

    /// Runs a command that must succeed, and returns its output.
    pub fn run_ok(&mut self, command: &str) -> String {
        let (code, output) = self.run(command);
        assert_eq!(code, 0, "`{command}`: {output}");
        output
    }
}

impl Drop for UserShell {
    fn drop(&mut self) {
        let _ = self.bash.kill();
        let _ = self.bash.wait();
    }
}
