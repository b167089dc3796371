//! Runs single managers on the loopback interface, without a lab, for tests of their data directory and their flags.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::cluster::{CommandOutput, SHORT_TIMEOUT};
use crate::{install, until};

/// The data directory of a manager, and a port that the kernel chose for it. The directory may be on its own file
/// system, which only the managers that are started from it can see.
pub struct ManagerDir {
    root: TempDir,
    port: u16,
    mounts: Option<MountNamespace>,
}

/// A process that keeps a private mount namespace alive until its stdin is closed.
struct MountNamespace(Child);

impl MountNamespace {
    fn run(&self, script: &str, path: &Path) {
        let status = Command::new("nsenter")
            .args(["-t", &self.0.id().to_string(), "-m", "sh", "-ec", script, "sh"])
            .arg(path)
            .status();
        assert!(status.expect("nsenter runs").success(), "{script}");
    }
}

impl Drop for MountNamespace {
    fn drop(&mut self) {
        drop(self.0.stdin.take());
        let _ = self.0.wait();
    }
}

impl ManagerDir {
    #[expect(clippy::new_without_default, reason = "it allocates a port")]
    pub fn new() -> Self {
        let root = tempfile::tempdir().expect("a temporary directory");
        fs::create_dir(root.path().join("data")).expect("the data directory is created");
        // The port is released again. Nothing else in the tests requests it before the manager binds it.
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("the port").port();
        Self { root, port, mounts: None }
    }

    /// Creates the directory on a tmpfs of this size.
    pub fn with_size(size: &str) -> Self {
        let mut dir = Self::new();
        let script = "mount -t tmpfs -o size=\"$2\" tmpfs \"$1\" && echo mounted && exec cat";
        let mut holder = Command::new("unshare")
            .args(["--mount", "--propagation", "private", "sh", "-ec", script, "sh"])
            .arg(dir.data())
            .arg(size)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("unshare runs");
        let mut line = String::new();
        let out = holder.stdout.take().expect("stdout is piped");
        BufReader::new(out).read_line(&mut line).expect("the script prints a line");
        dir.mounts = Some(MountNamespace(holder));
        assert_eq!(line.trim(), "mounted");
        dir
    }

    /// Changes the mount options of the directory's tmpfs, such as `size=64m` or `ro`.
    pub fn remount(&self, options: &str) {
        let mounts = self.mounts.as_ref().expect("the directory has its own tmpfs");
        mounts.run(&format!("mount -o remount,{options} \"$1\""), &self.data());
    }

    /// Returns the path of the data directory as the manager sees it.
    pub fn data(&self) -> PathBuf {
        self.root.path().join("data")
    }

    /// Returns the path through which this process reaches a file in the data directory.
    pub fn file(&self, name: &str) -> PathBuf {
        let path = self.data().join(name);
        match &self.mounts {
            Some(MountNamespace(holder)) => {
                let inside = path.strip_prefix("/").expect("an absolute path");
                Path::new("/proc").join(holder.id().to_string()).join("root").join(inside)
            }
            None => path,
        }
    }

    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Returns a different loopback address, to simulate a manager whose address has changed.
    pub fn moved_address(&self) -> String {
        format!("127.0.0.2:{}", self.port)
    }

    /// Returns a loopback address on which nothing listens.
    pub fn unused_address(&self) -> String {
        format!("127.0.0.3:{}", self.port)
    }

    /// Returns the path of the first segment of the Raft log.
    pub fn segment(&self) -> PathBuf {
        self.file("raft/log/00000000000000000001.log")
    }

    fn command(&self, args: &[&str]) -> Command {
        let program = install::bin_dir().join("cluster-manager");
        let mut command = match &self.mounts {
            Some(MountNamespace(holder)) => {
                let mut command = Command::new("nsenter");
                command.args(["-t", &holder.id().to_string(), "-m"]).arg(program);
                command
            }
            None => Command::new(program),
        };
        if !args.contains(&"--data-dir") {
            command.arg("--data-dir").arg(self.data());
        }
        if !args.contains(&"--listen") {
            command.args(["--listen", &self.address()]);
        }
        if !args.contains(&"--name") {
            command.args(["--name", "m1"]);
        }
        command.args(args);
        command
    }

    /// Starts a manager without checking that it stays up.
    pub fn spawn(&self, args: &[&str]) -> ManagerProcess<'_> {
        let log = self.root.path().join("stderr");
        let stderr = File::create(&log).expect("the log file is created");
        let mut command = self.command(args);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr).spawn();
        ManagerProcess { dir: self, child: child.expect("the manager starts"), log }
    }

    /// Starts the only manager of a cluster, and waits until it responds.
    pub fn start(&self, args: &[&str]) -> ManagerProcess<'_> {
        let mut manager = self.spawn(args);
        until("the manager responds", SHORT_TIMEOUT, || {
            assert!(!manager.has_exited(), "the manager exited: {}", manager.read_log());
            let output = manager.ctl(&["cluster", "info"]);
            if output.code == 0 {
                Ok(())
            } else {
                Err(format!("{output:?}\n{}", manager.read_log()))
            }
        });
        manager
    }

    /// Runs a subcommand of `cluster-manager` to completion.
    pub fn run(&self, args: &[&str]) -> CommandOutput {
        let program = install::bin_dir().join("cluster-manager");
        let mut command = Command::new(program);
        command.args(args).stdin(Stdio::null()).output().expect("cluster-manager runs").into()
    }

    /// Starts a manager that joins the manager of `first`, and waits until it is a member.
    pub fn join(&self, first: &ManagerDir, name: &str, extra_args: &[&str]) -> ManagerProcess<'_> {
        let context = first.file("admin.json");
        let output = ctl(&context, &["cluster", "token", "--role", "manager", "--quiet"]);
        assert_eq!(output.code, 0, "{output:?}");
        let (address, token) = (first.address(), output.stdout.trim().to_owned());
        let args = ["--join", &address, "--token", &token, "--name", name];
        let mut manager = self.spawn(&[&args, extra_args].concat());
        until("the manager is a member", SHORT_TIMEOUT, || {
            assert!(!manager.has_exited(), "the manager exited: {}", manager.read_log());
            let log = manager.read_log();
            if log.contains("manager ready") { Ok(()) } else { Err(log) }
        });
        manager
    }

    /// Starts a manager, and asserts that it exits with an error that contains each of `messages`.
    pub fn assert_start_fails(&self, args: &[&str], messages: &[&str]) {
        let output = self.spawn(args).wait_for_exit();
        let short_args: Vec<String> =
            args.iter().map(|arg| arg.chars().take(80).collect()).collect();
        assert!(matches!(output.code, 1 | 2 | 4), "{short_args:?}: {output:?}");
        let error = output.stderr.find("error: ").map_or("", |index| &output.stderr[index..]);
        for text in messages {
            assert!(
                error.contains(text),
                "{short_args:?} did not print `{text}`: {}",
                output.stderr
            );
        }
    }
}

/// A running manager. It is killed on drop.
pub struct ManagerProcess<'a> {
    dir: &'a ManagerDir,
    child: Child,
    log: PathBuf,
}

impl ManagerProcess<'_> {
    /// Returns the manager's log output so far.
    pub fn read_log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    pub fn has_exited(&mut self) -> bool {
        self.child.try_wait().expect("the exit status is polled").is_some()
    }

    /// Waits until the manager exits on its own.
    pub fn wait_for_exit(mut self) -> CommandOutput {
        let status = until("the manager exits", SHORT_TIMEOUT, || {
            self.child.try_wait().expect("the exit status is polled").ok_or_else(|| self.read_log())
        });
        CommandOutput {
            code: status.0.code().unwrap_or(-1),
            stdout: String::new(),
            stderr: self.read_log(),
        }
    }

    /// Sends SIGTERM, and asserts that the manager exits promptly with code 0.
    pub fn stop(self) {
        let pid = self.child.id().to_string();
        let status = Command::new("kill").arg(pid).status();
        assert!(status.expect("kill runs").success());
        let output = self.wait_for_exit();
        assert_eq!(output.code, 0, "{output:?}");
    }

    /// Runs `clusterctl` with the manager's admin context.
    pub fn ctl(&self, args: &[&str]) -> CommandOutput {
        ctl(&self.dir.file("admin.json"), args)
    }

    pub fn ctl_ok(&self, args: &[&str]) -> String {
        let output = self.ctl(args);
        assert_eq!(output.code, 0, "clusterctl {args:?}: {output:?}\n{}", self.read_log());
        output.stdout
    }

    /// Creates a service without replicas, as a write whose persistence a test can check later.
    pub fn create_service(&self, name: &str) {
        self.ctl_ok(&["service", "create", "--detach", "--name", name, "--replicas", "0", "web:1"]);
    }

    /// Returns the names of all services.
    pub fn services(&self) -> Vec<String> {
        self.names("service")
    }

    /// Returns the names of all nodes. A substring search in the table would also match short names inside random IDs.
    pub fn nodes(&self) -> Vec<String> {
        self.names("node")
    }

    fn names(&self, kind: &str) -> Vec<String> {
        let text = self.ctl_ok(&[kind, "ls", "--output", "json"]);
        let listed: Vec<serde_json::Value> = serde_json::from_str(&text).expect("JSON");
        listed.iter().map(|object| object["name"].as_str().unwrap_or_default().to_owned()).collect()
    }
}

impl Drop for ManagerProcess<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A user of `clusterctl` with a separate configuration directory, and therefore separate contexts.
pub struct CliUser(TempDir);

impl CliUser {
    #[expect(clippy::new_without_default, reason = "it creates a directory")]
    pub fn new() -> Self {
        Self(tempfile::tempdir().expect("a temporary directory"))
    }

    /// Returns the path of the context file with this name.
    pub fn context(&self, name: &str) -> PathBuf {
        self.0.path().join("contexts").join(format!("{name}.json"))
    }

    /// Builds a `clusterctl` command that uses the user's current context.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(install::bin_dir().join("clusterctl"));
        command.env("CLUSTERCTL_CONFIG", self.0.path()).args(args).stdin(Stdio::null());
        command
    }

    pub fn ctl(&self, args: &[&str]) -> CommandOutput {
        self.command(args).output().expect("clusterctl runs").into()
    }

    pub fn ctl_ok(&self, args: &[&str]) -> String {
        let output = self.ctl(args);
        assert_eq!(output.code, 0, "clusterctl {args:?}: {output:?}");
        output.stdout
    }
}

/// Writes a copy of the admin context of `first` that lists the addresses of `all`, and returns its path.
pub fn context_for_all(first: &ManagerDir, all: &[&ManagerDir]) -> PathBuf {
    let text = fs::read(first.file("admin.json")).expect("the context");
    let mut context: serde_json::Value = serde_json::from_slice(&text).expect("JSON");
    context["managers"] = all.iter().map(|dir| dir.address()).collect();
    let path = first.root.path().join("all.json");
    fs::write(&path, context.to_string()).expect("the context is written");
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    fs::set_permissions(&path, private).expect("the mode is set");
    path
}

/// Runs `clusterctl` with a context file.
pub fn ctl(context: &Path, args: &[&str]) -> CommandOutput {
    let mut command = Command::new(install::bin_dir().join("clusterctl"));
    command.arg("--context-file").arg(context).args(args).stdin(Stdio::null());
    command.output().expect("clusterctl runs").into()
}
