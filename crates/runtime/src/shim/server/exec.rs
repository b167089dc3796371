//! Starting what connections ask for beside the container's own process.

use std::io;
use std::os::fd::OwnedFd;

use cluster_daemon::date_ms;

use crate::exec::CopyFiles;
use crate::observe::State;
use crate::shim::group::Group;
use crate::shim::protocol::{ExecRequest, Reply, TerminalRequest};
use crate::shim::server::{Command, Server};
use crate::shim::youki::Stdio;
use crate::shim::{Backend, copier};
use crate::sys;

/// What an exec is for.
pub enum Work {
    /// A program, in a terminal if there is one.
    Program(ExecRequest, Option<TerminalRequest>),
    /// Copying files.
    Copy(CopyFiles),
}

impl Work {
    fn is_whole(&self) -> bool {
        match self {
            Self::Program(request, _) => request.whole,
            Self::Copy(_) => true,
        }
    }

    /// It is the command that an attended container waits for.
    fn is_command(&self) -> bool {
        matches!(self, Self::Program(request, _) if request.args.is_empty())
    }

    fn is_kept(&self) -> bool {
        matches!(self, Self::Program(request, _) if request.kept)
    }
}

impl Server {
    /// Starts it for the connection `key`, with the streams in `fds`.
    pub fn exec(&mut self, key: u64, work: &Work, fds: Vec<OwnedFd>) -> Reply {
        if self.init.state != State::Running {
            return Reply::WrongState(self.init.state);
        }
        if work.is_command() {
            if !self.handle.spec.options.attended {
                return Reply::Failed("there is no command".to_owned());
            }
            if !matches!(self.command, Command::Awaited) {
                return Reply::Failed("its command runs already, for somebody else".to_owned());
            }
        }
        let Ok([stdin, stdout, stderr]) = <[OwnedFd; 3]>::try_from(fds) else {
            return Reply::Failed("an exec needs three descriptors".to_owned());
        };
        let group = match self.group(work.is_whole()) {
            Ok(group) => group,
            Err(error) => return Reply::Failed(format!("make the cgroup of the exec: {error}")),
        };
        let stdio = Stdio { stdin, stdout, stderr };
        let init = &self.record.init;
        let started = match (work, &group) {
            (Work::Program(request, terminal), group) => {
                self.handle.exec(init, request, terminal.as_ref(), stdio, group.as_ref())
            }
            (Work::Copy(copy), Some(group)) => copier::start(init, copy, &stdio, group),
            (Work::Copy(_), None) => return Reply::Failed("a copy needs a cgroup".to_owned()),
        };
        let pid = match started {
            Ok(pid) => pid,
            Err(reason) => return Reply::Failed(reason.to_string()),
        };
        // Not collected yet, so the number still stands for it even if it already ended.
        let pidfd = match sys::pidfd_open(pid) {
            Ok(pidfd) => pidfd,
            Err(error) => return Reply::Failed(format!("watch the process: {error}")),
        };
        if work.is_command() {
            self.command = Command::Runs(pid);
        }
        if let Some(client) = self.clients.get_mut(&key) {
            let kept = work.is_kept() && self.handle.backend == Backend::Libcontainer;
            client.run(pid, pidfd, group, kept);
        }
        Reply::Pid { pid, at_unix_ms: date_ms() }
    }

    fn group(&mut self, whole: bool) -> io::Result<Option<Group>> {
        if !whole {
            return Ok(None);
        }
        self.next_group += 1;
        let cgroup = self.handle.hierarchies.at(&self.handle.cgroup);
        Group::make(&cgroup, self.next_group).map(Some)
    }
}
