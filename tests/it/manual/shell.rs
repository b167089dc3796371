//! A reader's shell: it has its own contexts and network, and starts in a folder where everything is built.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::fs::symlink;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

use cluster_tests::install;
use tempfile::TempDir;

/// Follows the output of each command.
const ENDED: &str = "-- ended with ";

pub struct Shell {
    bash: Child,
    input: ChildStdin,
    output: BufReader<ChildStdout>,
    _clone: TempDir,
}

impl Shell {
    pub fn new() -> Self {
        let clone = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(clone.path().join("target")).expect("a folder");
        let programs = clone.path().join("target/release");
        symlink(install::bin_dir(), programs).expect("a link to the programs");
        let mut bash = Command::new("unshare")
            .args(["--net", "bash"])
            .current_dir(clone.path())
            .env("CLUSTERCTL_CONFIG", clone.path().join("contexts"))
            .env("CLUSTER_LAB_DIR", install::lab_base())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("a shell");
        let input = bash.stdin.take().expect("its input");
        let output = BufReader::new(bash.stdout.take().expect("its output"));
        let mut shell = Self { bash, input, output, _clone: clone };
        // Without pipefail, `pg_dump | gzip` would succeed with an empty backup.
        shell.succeed("exec 2>&1; set -o pipefail; ip link set lo up");
        shell.succeed("cargo() { echo \"built already: $*\"; }");
        shell
    }

    /// Types a command; returns its exit code and all its output.
    pub fn run(&mut self, command: &str) -> (i32, String) {
        // No command may read the following ones as its input.
        let typed = format!("{{ {command}\n}} < /dev/null; echo \"{ENDED}$?\"\n");
        self.input.write_all(typed.as_bytes()).expect("the shell reads");
        let mut output = String::new();
        loop {
            let read = self.output.read_line(&mut output).expect("the shell's output");
            assert!(read > 0, "the shell ended after `{command}`: {output}");
            if let Some((output, code)) = output.rsplit_once(ENDED) {
                return (code.trim_end().parse().expect("an exit code"), output.to_owned());
            }
        }
    }

    /// Types a command that must succeed; returns its output.
    pub fn succeed(&mut self, command: &str) -> String {
        let (code, output) = self.run(command);
        assert_eq!(code, 0, "`{command}`: {output}");
        output
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.bash.kill();
        let _ = self.bash.wait();
    }
}
