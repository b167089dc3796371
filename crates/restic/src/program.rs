//! One run of restic: its environment, what it says, and its end.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use nix::sys::memfd::{MFdFlags, memfd_create};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, ChildStdout, Command};

use crate::child::{Setup, Shown};
use crate::error::{Error, is_first_retry, is_hopeless, is_noise, is_skipped_file, proves_damage};
use crate::progress::{Waiting, stalls};
use crate::repository::Repository;
use crate::target::Access;
use crate::version::check_version;

/// Of this process's environment: how the machine finds programs and reaches others.
const OF_THE_MACHINE: [&str; 9] = [
    "PATH",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
    "HTTPS_PROXY",
    "HTTP_PROXY",
    "NO_PROXY",
    "https_proxy",
    "http_proxy",
    "no_proxy",
];
/// Go collects garbage more often near this limit, and passes it only where restic needs more. With one time zone all
/// machines agree on which day a backup was made.
const FIXED: [(&str, &str); 4] =
    [("GOMEMLIMIT", "512MiB"), ("GOMAXPROCS", "2"), ("TZ", "UTC"), ("LC_ALL", "C")];
/// Before the first answer of a target.
const FIRST_PATIENCE: Duration = Duration::from_secs(45);
const OUTPUT_MAX: u64 = 64 << 20;
const LINE_MAX: usize = 500;
/// The last ones are kept.
const LINES_MAX: usize = 6;

/// What to run.
#[derive(Clone, Default)]
pub struct Call<'a> {
    pub args: Vec<&'a OsStr>,
    /// Somebody waits to learn whether the target is there at all: restic gets no second try.
    pub is_first: bool,
    /// Is seen as [`crate::FOLDER`] in restic's working folder.
    pub folder: Option<&'a Path>,
}

impl<'a> Call<'a> {
    pub fn of(args: &[&'a str]) -> Self {
        Self { args: args.iter().map(|arg| OsStr::new(*arg)).collect(), ..Self::default() }
    }

    pub fn and<T: AsRef<OsStr>>(mut self, args: &'a [T]) -> Self {
        self.args.extend(args.iter().map(AsRef::as_ref));
        self
    }
}

/// Killed when dropped.
pub struct Running<'a> {
    repository: &'a Repository,
    child: Child,
    stderr: ChildStderr,
    is_first: bool,
}

pub struct Ended {
    pub status: ExitStatus,
    /// The end of its error output.
    pub said: String,
    /// It could not read or write a file, other than one that has gone meanwhile.
    pub skipped_files: bool,
}

impl Repository {
    pub(crate) async fn start(
        &self,
        call: &Call<'_>,
    ) -> Result<(Running<'_>, ChildStdin, ChildStdout), Error> {
        let check = || async {
            let error = check_version(&self.program).await.err();
            error.filter(|error| matches!(error, Error::TooOld { .. })).map(|it| it.to_string())
        };
        self.version_hint.get_or_init(check).await;
        let mut command = Command::new(&self.program);
        // `_open` stays open until restic has it.
        let _open = self.prepare(&mut command, call).map_err(Error::io("preparing for restic"))?;
        command.args(&call.args).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|source| match source.kind() {
            io::ErrorKind::NotFound if call.folder.is_none_or(Path::exists) => {
                Error::NotInstalled { program: "restic", package: "restic" }
            }
            _ => Error::Io { action: "starting restic", source },
        })?;
        if let Some(process) = child.id() {
            // Best effort: short of memory, the kernel ends a backup rather than what is backed up.
            let _ = fs::write(format!("/proc/{process}/oom_score_adj"), "800");
        }
        let (Some(stdin), Some(stdout), Some(stderr)) =
            (child.stdin.take(), child.stdout.take(), child.stderr.take())
        else {
            unreachable!("all three are pipes");
        };
        Ok((Running { repository: self, child, stderr, is_first: call.is_first }, stdin, stdout))
    }

    fn prepare(&self, command: &mut Command, call: &Call<'_>) -> io::Result<Vec<File>> {
        let own = OF_THE_MACHINE.iter().filter_map(|name| Some((name, std::env::var_os(name)?)));
        command.env_clear().envs(own).envs(FIXED).current_dir("/");
        command.env("RESTIC_REPOSITORY", self.target.address());
        command.env("RESTIC_PASSWORD", &self.password);
        let mut setup = Setup { steps_back: self.steps_back, ..Setup::default() };
        let folder = self.folder.clone().unwrap_or_else(std::env::temp_dir);
        let make = |path: &Path| fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
        make(&folder)?;
        command.env("TMPDIR", &folder);
        match &self.folder {
            Some(folder) => command.arg("--cache-dir").arg(folder.join("cache")),
            None => command.arg("--no-cache"),
        };
        if let Some(limit) = self.limit_kib.filter(|_| self.steps_back) {
            command.args([format!("--limit-upload={limit}"), format!("--limit-download={limit}")]);
        }
        if let Some(shown) = call.folder {
            let at = folder.join(crate::FOLDER);
            make(&at)?;
            setup.shown = Some(Shown::new(shown, &at)?);
            command.current_dir(&folder);
        }
        let mut open = Vec::new();
        match &self.target.access {
            Access::Path => {}
            Access::S3(variables) => _ = command.envs(variables),
            Access::Sftp(sftp) => {
                open = vec![in_memory(&sftp.private_key)?, in_memory(sftp.known_hosts.as_bytes())?];
                setup.inherited = open.iter().map(File::as_raw_fd).collect();
                let ssh = sftp.command(setup.inherited[0], setup.inherited[1]);
                command.arg("--option").arg(format!("sftp.command={ssh}"));
            }
        }
        setup.apply(command);
        Ok(open)
    }

    /// Runs it to its end, whatever that is. Also returns its output.
    pub(crate) async fn attempt(&self, call: &Call<'_>) -> Result<(Ended, String), Error> {
        let (mut running, _, stdout) = self.start(call).await?;
        let waiting = Waiting::default();
        tokio::try_join!(running.end(&waiting), output(stdout))
    }

    /// The output of a run that went well.
    pub(crate) async fn run(&self, call: &Call<'_>) -> Result<String, Error> {
        let (ended, output) = self.attempt(call).await?;
        self.judge(ended).map(|()| output)
    }

    pub(crate) fn judge(&self, ended: Ended) -> Result<(), Error> {
        if ended.status.success() && !ended.skipped_files {
            return Ok(());
        }
        let mut said = if ended.said.is_empty() { ended.status.to_string() } else { ended.said };
        if let Some(Some(hint)) = self.version_hint.get() {
            said = format!("{said}; {hint}");
        }
        Err(Error::from_exit(self.target.address(), ended.status.code(), said))
    }

    /// Servers may repeat what they were sent.
    fn without_secrets(&self, line: &str) -> String {
        let mut secrets = vec![&self.password];
        if let Access::S3(variables) = &self.target.access {
            let keys = variables.iter().filter(|(name, _)| !name.ends_with("REGION"));
            secrets.extend(keys.map(|(_, value)| value));
        }
        // A short one would be found in ordinary words.
        let long = secrets.into_iter().filter(|secret| secret.len() >= 8);
        long.fold(line.to_owned(), |line, secret| line.replace(secret, "…"))
    }
}

impl Running<'_> {
    /// Waits for its end, and ends it if that is of no use.
    pub async fn end(&mut self, waiting: &Waiting) -> Result<Ended, Error> {
        let Self { repository, child, stderr, is_first } = self;
        let patience = repository.patience;
        let patience = if *is_first { patience.min(FIRST_PATIENCE) } else { patience };
        let stalled = stalls(child.id().unwrap_or_default(), patience, waiting);
        let mut said = Said::default();
        let ending = async {
            if !said.read(stderr, repository, *is_first).await {
                child.start_kill()?;
            }
            child.wait().await
        };
        let status = tokio::select! {
            status = ending => Some(status.map_err(Error::io("waiting for restic"))?),
            () = stalled => None,
        };
        let Said { lines, skipped_files } = said;
        let said = Vec::from(lines).join("; ");
        match status {
            Some(status) => Ok(Ended { status, said, skipped_files }),
            None => {
                self.kill().await;
                let said = if said.is_empty() { said } else { format!(": {said}") };
                let address = self.repository.target.address().to_owned();
                Err(Error::Stalled { address, time: patience, said })
            }
        }
    }

    /// Returns once it is gone. Its lock stays, and is stale for the next restic of this machine.
    pub async fn kill(&mut self) {
        // It has ended already otherwise.
        let _ = self.child.kill().await;
    }
}

#[derive(Default)]
struct Said {
    lines: VecDeque<String>,
    skipped_files: bool,
}

impl Said {
    /// False: there is no use in waiting for more.
    async fn read(&mut self, stderr: &mut ChildStderr, of: &Repository, is_first: bool) -> bool {
        let mut stderr = BufReader::new(stderr);
        loop {
            // Paths may be long, and the reason follows them.
            let mut line = Vec::new();
            let Ok(1..) = (&mut stderr).take(16 << 10).read_until(b'\n', &mut line).await else {
                return true;
            };
            let line = of.without_secrets(String::from_utf8_lossy(&line).trim());
            self.skipped_files |= is_skipped_file(&line);
            let gives_up = is_hopeless(&line) || is_first && is_first_retry(&line);
            self.keep(&line);
            if gives_up {
                return false;
            }
        }
    }

    fn keep(&mut self, line: &str) {
        let message = serde_json::from_str::<serde_json::Value>(line).ok();
        let message = message.as_ref().and_then(|json| json.get("message")?.as_str());
        for line in message.unwrap_or(line).lines().filter(|line| !is_noise(line)) {
            let line: String = line.replace("Fatal: ", "").chars().take(LINE_MAX).collect();
            if !self.lines.contains(&line) {
                self.lines.push_back(line);
            }
            if self.lines.len() > LINES_MAX {
                // Each damaged file causes a second, unspecific error, which must not displace the proof of damage.
                let keeps_first = self.lines.front().is_some_and(|first| proves_damage(first));
                self.lines.remove(usize::from(keeps_first));
            }
        }
    }
}

pub async fn output(stdout: impl AsyncRead + Unpin) -> Result<String, Error> {
    let mut bytes = Vec::new();
    let read = stdout.take(OUTPUT_MAX).read_to_end(&mut bytes).await;
    read.map_err(Error::io("reading what restic says"))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// A file that is on no disk.
fn in_memory(content: &[u8]) -> io::Result<File> {
    let mut file = File::from(memfd_create("ssh", MFdFlags::MFD_CLOEXEC)?);
    file.set_permissions(fs::Permissions::from_mode(0o600))?;
    file.write_all(content)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The lines are those of restic 0.14 for a modified and for a missing pack file.
    #[test]
    fn later_errors_do_not_displace_the_proof_of_damage() {
        let missing = "StreamPack: open /backups/data/7c/7cb73707: no such file or directory";
        for damage in ["ciphertext verification failed", missing] {
            for name in ["table", "timeout", "Re: timeout", "a; forbidden"] {
                let mut said = Said::default();
                for cause in [damage, "UtimesNano: no such file or directory"] {
                    for file in 0..LINES_MAX {
                        said.keep(&format!("ignoring error for /data/{name}{file}: {cause}"));
                    }
                }
                said.keep("Fatal: There were 12 errors");
                assert_eq!(said.lines.len(), LINES_MAX);
                let error = Error::from_exit("/backups", Some(1), Vec::from(said.lines).join("; "));
                assert!(matches!(error, Error::Damaged { .. }), "{error:?}");
            }
        }
    }
}
