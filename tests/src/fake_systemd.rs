//! A host whose systemd is replaced by a script. The script starts the real daemon with the settings that `init` and
//! `join` wrote, and reports the unit's state as systemd would.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;

use crate::cluster::CommandOutput;
use crate::install;

/// A fake `systemctl`. It converts the unit's settings to flags, so that the daemon needs no environment of its own.
const SYSTEMCTL: &str = r##"#!/bin/sh
here=$(dirname "$0")
cd "$here" || exit 9
echo "$*" >> calls
stop() {
    [ -e pid ] || return 0
    kill "$(cat pid)" 2>/dev/null
    n=0; while [ ! -e exit ] && [ $n -lt 200 ]; do sleep 0.05; n=$((n+1)); done
    rm -f pid
}
case "$1" in
show)
    echo "LoadState=loaded"
    if [ ! -e pid ]; then echo "ActiveState=inactive"; echo "SubState=dead"
    elif [ -e exit ]; then echo "ActiveState=activating"; echo "SubState=auto-restart"
    elif grep -q 'manager ready\| ready node_id' log; then
        echo "ActiveState=active"; echo "SubState=running"; echo "MainPID=$(cat pid)"
    else echo "ActiveState=activating"; echo "SubState=start"; echo "MainPID=$(cat pid)"
    fi;;
start)
    [ -e pid ] && [ ! -e exit ] && exit 0
    rm -f exit; : > log
    set -- $(cat extra)
    while IFS='=' read -r name value; do
        case "$name" in
        "#"*) ;;
        CLUSTER_JOIN_TOKEN) CLUSTER_JOIN_TOKEN=$value; export CLUSTER_JOIN_TOKEN;;
        *)  option=--$(echo "$name" | sed 's/^CLUSTER_[A-Z]*_//' | tr 'A-Z_' 'a-z-')
            if [ "$value" = true ]; then set -- "$@" "$option"; else set -- "$@" "$option" "$value"; fi;;
        esac
    done < unit.env
    (setsid "$(cat program)" "$@" > log 2>&1 & echo $! > pid; wait $!; echo $? > exit) \
        < /dev/null > /dev/null 2>&1 &
    while [ ! -s pid ]; do sleep 0.01; done;;
disable) stop;;
esac
"##;
const JOURNALCTL: &str = "#!/bin/sh\ntail -n 20 \"$(dirname \"$0\")/log\"\n";

/// One host with one daemon under the fake systemd.
pub struct FakeSystemdHost {
    root: TempDir,
    program: &'static str,
}

impl FakeSystemdHost {
    /// Creates a host for `program`. `extra` holds daemon flags in addition to the unit's settings.
    pub fn new(program: &'static str, extra: &str) -> Self {
        // Use /var/tmp, because not every file system can hold container layers.
        let root = tempfile::tempdir_in("/var/tmp").expect("a temporary directory");
        let host = Self { root, program };
        for (name, text) in [("systemctl", SYSTEMCTL), ("journalctl", JOURNALCTL)] {
            fs::write(host.path(name), text).expect("a script");
            let mode = fs::Permissions::from_mode(0o755);
            fs::set_permissions(host.path(name), mode).expect("an executable script");
        }
        let binary = install::bin_dir().join(program).display().to_string();
        for (name, text) in [("program", binary.as_str()), ("extra", extra)] {
            fs::write(host.path(name), text).expect("a file");
        }
        host
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    pub fn data(&self) -> PathBuf {
        self.path("data")
    }

    /// Returns the content of the unit's environment file, if it exists.
    pub fn settings(&self) -> Option<String> {
        fs::read_to_string(self.path("unit.env")).ok()
    }

    /// Returns the arguments of all `systemctl` invocations so far, one line each.
    pub fn calls(&self) -> String {
        fs::read_to_string(self.path("calls")).unwrap_or_default()
    }

    /// Builds the command line that runs a subcommand of the daemon's binary on this host.
    pub fn command_line(&self, args: &[&str]) -> Vec<String> {
        let path = std::env::var("PATH").unwrap_or_default();
        let program = install::bin_dir().join(self.program);
        let (verb, rest) = args.split_first().expect("a verb");
        let mut argv = vec![
            "env".to_owned(),
            format!("PATH={}:{path}", self.root.path().display()),
            program.display().to_string(),
            (*verb).to_owned(),
        ];
        let files =
            [("--env-file", "unit.env"), ("--defaults-file", "defaults"), ("--data-dir", "data")];
        for (option, name) in files {
            argv.extend([option.to_owned(), self.path(name).display().to_string()]);
        }
        argv.extend(rest.iter().map(|arg| (*arg).to_owned()));
        argv
    }

    /// Runs a subcommand of the daemon's binary on this host.
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        run_command(&self.command_line(args))
    }

    /// Like [`Self::run`], in a private mount namespace that `script` prepares first.
    pub fn run_after(&self, script: &str, args: &[&str]) -> CommandOutput {
        let script = format!("{script} && exec \"$@\"");
        let prefix = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", &script, "sh"];
        let mut argv: Vec<String> = prefix.iter().map(|arg| (*arg).to_owned()).collect();
        argv.extend(self.command_line(args));
        run_command(&argv)
    }

    /// Kills the daemon with SIGKILL, to simulate a power loss.
    pub fn kill(&self) {
        let Ok(pid) = fs::read_to_string(self.path("pid")) else { return };
        let _ = Command::new("kill").args(["-9", pid.trim()]).status();
        let proc_dir = Path::new("/proc").join(pid.trim());
        for _ in 0..200 {
            if !proc_dir.exists() {
                break;
            }
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
        let _ = fs::remove_file(self.path("pid"));
    }
}

impl Drop for FakeSystemdHost {
    fn drop(&mut self) {
        self.kill();
    }
}

fn run_command(argv: &[String]) -> CommandOutput {
    let output = Command::new(&argv[0]).args(&argv[1..]).env_remove("CLUSTER_JOIN_TOKEN").output();
    CommandOutput::from(output.expect("the command starts"))
}
