//! Handles requests that start an additional process in the container: execs and file copies.

use std::io;
use std::os::fd::OwnedFd;

use cluster_daemon::unix_time_ms;

use crate::exec::CopyFiles;
use crate::shim::exec_cgroup::ExecCgroup;
use crate::shim::external::ExecPids;
use crate::shim::protocol::{ExecRequest, ShimReply, TerminalRequest};
use crate::shim::sandbox::SandboxedExec;
use crate::shim::server::client::RunningExec;
use crate::shim::server::{AttachedCommand, ShimServer};
use crate::shim::youki::StdioFds;
use crate::shim::{OciBackend, copier};
use crate::status::ContainerState;
use crate::sys;

const NO_COPY_IN_SANDBOX: &str = "files cannot be copied into or out of a runsc sandbox; use the image's tar instead: \
                                  `clusterctl exec -i SERVICE tar -x -C DIR <FILE.tar` or \
                                  `clusterctl exec SERVICE tar -c DIR >FILE.tar`";

/// The kind of process that an exec request starts.
pub enum ExecKind {
    /// A program, optionally in a terminal.
    Program(ExecRequest, Option<TerminalRequest>),
    /// A file copy.
    Copy(CopyFiles),
}

impl ExecKind {
    /// Returns whether the exec needs its own cgroup. A program needs one if its descendants must be killed when it
    /// exits.
    fn needs_cgroup(&self) -> bool {
        match self {
            Self::Program(request, _) => request.kill_descendants,
            Self::Copy(_) => true,
        }
    }

    /// Returns whether this exec starts the container's own command, which an attached container runs only when a
    /// client sends an exec without arguments.
    fn starts_attached_command(&self) -> bool {
        matches!(self, Self::Program(request, _) if request.args.is_empty())
    }

    /// Returns whether the program should run below a reaper process, which reaps its orphans.
    fn needs_reaper(&self) -> bool {
        matches!(self, Self::Program(request, _) if request.reap_descendants)
    }
}

impl ShimServer {
    /// Starts the process for the connection `client_id`, with `fds` as its standard streams.
    pub fn exec(&mut self, client_id: u64, kind: &ExecKind, fds: Vec<OwnedFd>) -> ShimReply {
        if self.init.state != ContainerState::Running {
            return ShimReply::WrongState(self.init.state);
        }
        if kind.starts_attached_command() {
            if !self.container.spec.options.waits_for_attach {
                return ShimReply::Failed("there is no command".to_owned());
            }
            if !matches!(self.attached_command, AttachedCommand::NotStarted) {
                return ShimReply::Failed("its command runs already for another client".to_owned());
            }
        }
        let Ok([stdin, stdout, stderr]) = <[OwnedFd; 3]>::try_from(fds) else {
            return ShimReply::Failed("an exec needs three descriptors".to_owned());
        };
        let is_sandbox = self.container.backend() == OciBackend::Sandbox;
        if is_sandbox && matches!(kind, ExecKind::Copy(_)) {
            return ShimReply::Failed(NO_COPY_IN_SANDBOX.to_owned());
        }
        let exec_cgroup = match self.create_exec_cgroup(kind.needs_cgroup() && !is_sandbox) {
            Ok(exec_cgroup) => exec_cgroup,
            Err(error) => {
                return ShimReply::Failed(format!("create the cgroup of the exec: {error}"));
            }
        };
        let stdio = StdioFds { stdin, stdout, stderr };
        let init = &self.state_record.init;
        let started = match (kind, &exec_cgroup) {
            (ExecKind::Program(request, terminal), exec_cgroup) => {
                self.container.exec(init, request, terminal.as_ref(), stdio, exec_cgroup.as_ref())
            }
            (ExecKind::Copy(copy), Some(exec_cgroup)) => copier::start(
                init,
                copy,
                &stdio,
                exec_cgroup,
                self.container.first_host_id.is_some(),
            )
            .map(|host| ExecPids { host, sandboxed: None }),
            (ExecKind::Copy(_), None) => {
                return ShimReply::Failed("a copy needs a cgroup".to_owned());
            }
        };
        let ExecPids { host: pid, sandboxed } = match started {
            Ok(pids) => pids,
            Err(reason) => return ShimReply::Failed(reason.to_string()),
        };
        // The process has not been reaped, so its PID cannot have been reused even if it has already exited.
        let pidfd = match sys::pidfd_open(pid) {
            Ok(pidfd) => pidfd,
            Err(error) => return ShimReply::Failed(format!("watch the process: {error}")),
        };
        if kind.starts_attached_command() {
            self.attached_command = AttachedCommand::Running(pid);
        }
        if let Some(client) = self.clients.get_mut(&client_id) {
            let has_reaper = kind.needs_reaper() && self.container.external.is_none();
            let sandboxed =
                sandboxed.zip(self.container.external.clone()).map(|(pid, container)| {
                    Box::new(SandboxedExec {
                        container,
                        pid,
                        kills_descendants: kind.needs_cgroup(),
                    })
                });
            client.set_running_exec(RunningExec { pid, pidfd, exec_cgroup, has_reaper, sandboxed });
        }
        ShimReply::Pid { pid, at_unix_ms: unix_time_ms() }
    }

    fn create_exec_cgroup(&mut self, needed: bool) -> io::Result<Option<ExecCgroup>> {
        if !needed {
            return Ok(None);
        }
        self.next_exec_cgroup_id += 1;
        let cgroup = self.container.hierarchies.cgroup(&self.container.cgroup_path);
        ExecCgroup::create(&cgroup, self.next_exec_cgroup_id).map(Some)
    }
}
