//! Runs commands on another machine, with the user's `ssh` and its configuration.

use std::cell::RefCell;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Seek as _;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use cluster_client::{Error, Exit};
use cluster_input::quote::{one_line, truncate_with_ellipsis};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use super::RESUME_HINT;

/// Timeout for one remote command. It allows for a slow upload, and for an installation that waits for a new server's
/// automatic updates. A dead connection is detected sooner, by SSH keep-alives.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The exit code with which ssh reports its own failures.
const SSH_FAILED: i32 = 255;
/// `ufw limit ssh` rejects a client's connection if five others came within this time.
const RATE_LIMIT_PERIOD: Duration = Duration::from_secs(31);
const RATE_LIMIT_CONNECTIONS: usize = 5;
/// Maximum number of lines of a command's output that are shown.
const MAX_OUTPUT_LINES: usize = 40;
/// Options that override the user's configuration. A terminal would corrupt uploads, and configured port forwardings
/// would collide between concurrent sessions.
const SSH_OPTIONS: [&str; 5] = [
    "ConnectTimeout=15",
    "ServerAliveInterval=15",
    "RequestTTY=no",
    "RemoteCommand=none",
    "ClearAllForwardings=yes",
];

/// A machine that is reached with ssh.
pub struct SshSession {
    program: OsString,
    pub host: String,
    /// The start of each connection within the last [`RATE_LIMIT_PERIOD`].
    recent_connections: RefCell<Vec<Instant>>,
}

/// The standard input of a remote command.
pub enum RemoteInput<'a> {
    Text(&'a str),
    File(File),
}

/// Returns whether ssh itself failed, and not the remote command.
pub fn is_ssh_failure(error: &Error) -> bool {
    error.exit == Exit::Unreachable
}

/// Returns the last lines of a remote command's output, in a form that is safe for a terminal.
pub fn printable_lines(output: &str) -> Vec<String> {
    let lines: Vec<&str> = output.lines().filter(|line| !line.trim().is_empty()).collect();
    let last_lines = &lines[lines.len().saturating_sub(MAX_OUTPUT_LINES)..];
    last_lines.iter().map(|line| truncate_with_ellipsis(&one_line(line.trim_end()), 300)).collect()
}

impl SshSession {
    pub fn new(program: &OsStr, host: &str) -> Self {
        Self {
            program: program.to_owned(),
            host: host.to_owned(),
            recent_connections: RefCell::default(),
        }
    }

    /// Logs in with the terminal attached, so that ssh can ask about an unknown host key. Returns whether that worked.
    pub async fn log_in_interactively(&self) -> bool {
        let status = self.command("BatchMode=no", "true").status().await;
        status.is_ok_and(|status| status.success())
    }

    /// Runs a program as root, and returns its standard output. `on_message` receives each line of its standard error
    /// at once.
    pub async fn run(
        &self,
        argv: &[String],
        input: RemoteInput<'_>,
        on_message: &dyn Fn(&str),
    ) -> Result<String, Error> {
        let name: Vec<&str> = argv.iter().take(2).map(String::as_str).collect();
        let command_line = shell_command(AS_ROOT_SCRIPT, argv)?;
        self.run_command(&format!("`{}`", name.join(" ")), &command_line, input, on_message).await
    }

    /// Runs a shell script as root, with `args` as its arguments. `action` describes the script in an error.
    pub async fn run_script(
        &self,
        action: &str,
        script: &str,
        args: &[&str],
        input: RemoteInput<'_>,
    ) -> Result<String, Error> {
        let argv = ["sh", "-euc", script, "sh"].into_iter().chain(args.iter().copied());
        self.run_command(
            action,
            &shell_command(AS_ROOT_SCRIPT, &argv.map(str::to_owned).collect::<Vec<_>>())?,
            input,
            &|_| {},
        )
        .await
    }

    /// Runs a shell script as the user who logs in.
    pub async fn run_as_user(&self, action: &str, script: &str) -> Result<String, Error> {
        let output = self
            .output(action, &shell_command(script, &[])?, RemoteInput::Text(""), &|_| {})
            .await?;
        self.check_status(action, &output, login_messages(&output))
    }

    async fn run_command(
        &self,
        action: &str,
        command_line: &str,
        input: RemoteInput<'_>,
        on_message: &dyn Fn(&str),
    ) -> Result<String, Error> {
        let output = self.output(action, command_line, input, on_message).await?;
        self.check_status(action, &output, &output.stderr)
    }

    async fn output(
        &self,
        action: &str,
        command_line: &str,
        input: RemoteInput<'_>,
        on_message: &dyn Fn(&str),
    ) -> Result<Output, Error> {
        let host = &self.host;
        let timed_out = |_| {
            let minutes = COMMAND_TIMEOUT.as_secs() / 60;
            Error::timed_out(format!("{host}: {action} did not finish within {minutes} minutes"))
        };
        let run = async {
            let output = self.spawn(command_line, &input, on_message).await?;
            if !self.is_rate_limited(&output) {
                return Ok(output);
            }
            tokio::time::sleep(RATE_LIMIT_PERIOD).await;
            self.spawn(command_line, &input, on_message).await
        };
        tokio::time::timeout(COMMAND_TIMEOUT, run).await.map_err(timed_out)?.map_err(|error| {
            Error::refused(format!("cannot run {}", self.program.to_string_lossy()))
                .cause(error.to_string())
                .hint("install the package openssh-client")
        })
    }

    /// Returns whether a firewall may have refused the connection because it followed too many others. ssh has the same exit
    /// code for a connection that broke while the command ran, so only its message shows that a retry is safe.
    fn is_rate_limited(&self, output: &Output) -> bool {
        let stderr = String::from_utf8_lossy(&output.stderr);
        output.status.code() == Some(SSH_FAILED)
            && self.recent_connections.borrow().len() > RATE_LIMIT_CONNECTIONS
            && stderr.lines().any(|line| {
                line.starts_with("ssh: connect to host") && line.ends_with("Connection refused")
            })
    }

    /// Returns the standard output of a command that succeeded. `messages` become the causes of an error.
    fn check_status(
        &self,
        action: &str,
        output: &Output,
        messages: &[u8],
    ) -> Result<String, Error> {
        let host = &self.host;
        let error = match output.status.code().unwrap_or(SSH_FAILED) {
            0 => return Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
            // The command has printed something, so the login had worked.
            SSH_FAILED if !output.stdout.is_empty() => {
                Error::unreachable(format!("{host}: the SSH connection broke, so {action} did not finish"))
                    .hint(RESUME_HINT)
            }
            SSH_FAILED => Error::unreachable(format!("{host}: ssh failed")).hint(format!(
                "`ssh {host} true` must work without a prompt: set up a key or an agent, and accept the host's key \
                 once; then run the same command again"
            )),
            _ => Error::refused(format!("{host}: {action} failed")).hint(RESUME_HINT),
        };
        Err(Error { causes: printable_lines(&String::from_utf8_lossy(messages)), ..error })
    }

    async fn spawn(
        &self,
        script: &str,
        input: &RemoteInput<'_>,
        on_message: &dyn Fn(&str),
    ) -> std::io::Result<Output> {
        let (stdin, text) = match input {
            RemoteInput::Text(text) => (Stdio::piped(), *text),
            RemoteInput::File(file) => {
                let mut file = file.try_clone()?;
                file.rewind()?;
                (file.into(), "")
            }
        };
        let mut command = self.command("BatchMode=yes", script);
        let mut child =
            command.stdin(stdin).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // If the command exits before reading its input, its output explains why.
            let _ = stdin.write_all(text.as_bytes()).await;
        }
        let mut messages =
            BufReader::new(child.stderr.take().ok_or(std::io::ErrorKind::BrokenPipe)?).split(b'\n');
        let read_messages = async {
            let mut stderr = Vec::new();
            while let Some(line) = messages.next_segment().await? {
                printable_lines(&String::from_utf8_lossy(&line))
                    .iter()
                    .for_each(|line| on_message(line));
                stderr.extend(line.into_iter().chain(*b"\n"));
            }
            Ok(stderr)
        };
        let (output, stderr) = tokio::try_join!(child.wait_with_output(), read_messages)?;
        Ok(Output { stderr, ..output })
    }

    fn command(&self, batch_mode: &str, script: &str) -> Command {
        let mut connections = self.recent_connections.borrow_mut();
        connections.retain(|start| start.elapsed() < RATE_LIMIT_PERIOD);
        connections.push(Instant::now());
        let mut command = Command::new(&self.program);
        command.args(SSH_OPTIONS.into_iter().chain([batch_mode]).flat_map(|option| ["-o", option]));
        command.args(["--", &self.host, script]).kill_on_drop(true);
        command
    }
}

/// Returns the output that explains a failed login. Cloud images refuse root with a message on standard output. That output is
/// not shown for other commands, where it may be secret, or after a broken connection, where it is the script's own.
fn login_messages(output: &Output) -> &[u8] {
    let has_exited = output.status.code().is_some_and(|code| code != SSH_FAILED);
    if output.stderr.is_empty() && has_exited { &output.stdout } else { &output.stderr }
}

/// Runs its arguments as root.
const AS_ROOT_SCRIPT: &str = r#"[ "$(id -u)" = 0 ] && exec "$@"; exec sudo -n "$@""#;

/// Returns the command line that runs a script with `sh`, because the login shell may have another syntax.
fn shell_command(script: &str, args: &[String]) -> Result<String, Error> {
    // The sbin directories are not in every user's `PATH`.
    let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
    shlex::try_join(["sh", "-c", &script, "sh"].into_iter().chain(args.iter().map(String::as_str)))
        .map_err(|error| Error::usage("an argument cannot be quoted").cause(error.to_string()))
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn standard_output_explains_a_refused_login_but_not_a_broken_connection() {
        for (exit_code, stderr, expected) in
            [(142, "", "output"), (142, "error", "error"), (SSH_FAILED, "", "")]
        {
            let status = ExitStatus::from_raw(exit_code << 8);
            let output = Output { status, stdout: "output".into(), stderr: stderr.into() };
            assert_eq!(login_messages(&output), expected.as_bytes());
        }
    }

    #[test]
    fn connection_that_breaks_after_the_login_gets_no_hint_about_keys() {
        let session = SshSession::new("ssh".as_ref(), "root@a");
        for (stdout, blames_keys) in [("", true), ("root=yes", false)] {
            let status = ExitStatus::from_raw(SSH_FAILED << 8);
            let output = Output { status, stdout: stdout.into(), stderr: Vec::new() };
            let error = session.check_status("inspecting the machine", &output, &[]).unwrap_err();
            assert!(is_ssh_failure(&error));
            assert_eq!(error.hint.unwrap().contains("set up a key"), blames_keys);
        }
    }
}
