//! A client connection to the shim's control socket.

use std::io::{self, IoSliceMut, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;

use nix::cmsg_space;
use nix::errno::Errno;
use nix::sys::socket::{ControlMessageOwned, MsgFlags, recvmsg};

use crate::shim::exec_cgroup::ExecCgroup;
use crate::shim::protocol::{MAX_LINE_BYTES, ShimReply, ShimRequest};
use crate::shim::sandbox::SandboxedExec;
use crate::spec::Signal;
use crate::sys;

/// Maximum number of descriptors in one request.
const MAX_FDS: usize = 3;

/// A client connection with its partially read request and its current state.
pub struct ClientConnection {
    stream: UnixStream,
    buffer: Vec<u8>,
    fds: Vec<OwnedFd>,
    state: ClientState,
}

enum ClientState {
    Idle,
    WaitingForExit,
    RunningExec(RunningExec),
}

/// The process of an exec, which its connection owns.
pub struct RunningExec {
    /// The shim's child.
    pub pid: u32,
    /// A pidfd of that child.
    pub pidfd: OwnedFd,
    /// The cgroup of the process and its descendants, if they must be killed with it.
    pub exec_cgroup: Option<ExecCgroup>,
    /// Whether the child is a reaper process, which runs the command as its child and reaps the command's orphans.
    pub has_reaper: bool,
    /// The process inside a sandbox, for which the child only waits.
    pub sandboxed: Option<Box<SandboxedExec>>,
}

/// The result of reading from a connection.
pub enum ReadOutcome {
    /// No complete request has arrived yet.
    Incomplete,
    /// The peer closed the connection or sent an invalid request.
    Closed,
    /// A request and the descriptors that came with it.
    Request(ShimRequest, Vec<OwnedFd>),
}

impl ClientConnection {
    /// Wraps an accepted, non-blocking connection.
    pub fn new(stream: UnixStream) -> Self {
        Self { stream, buffer: Vec::new(), fds: Vec::new(), state: ClientState::Idle }
    }

    /// Returns the socket's descriptor, for polling.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Returns whether the client is waiting for the container to exit.
    pub fn is_waiting(&self) -> bool {
        matches!(self.state, ClientState::WaitingForExit)
    }

    /// Returns the PID of the connection's exec process, if it has one.
    pub fn exec_pid(&self) -> Option<u32> {
        match &self.state {
            ClientState::RunningExec(exec) => Some(exec.pid),
            ClientState::Idle | ClientState::WaitingForExit => None,
        }
    }

    /// Marks the client as waiting for the container to exit.
    pub fn set_waiting_for_exit(&mut self) {
        self.state = ClientState::WaitingForExit;
    }

    /// Makes this connection the owner of a started exec process.
    pub fn set_running_exec(&mut self, exec: RunningExec) {
        self.state = ClientState::RunningExec(exec);
    }

    /// Signals the connection's exec process, if it is still running.
    pub fn signal_exec(&self, signal: Signal) {
        match &self.state {
            ClientState::RunningExec(RunningExec { sandboxed: Some(sandboxed), .. }) => {
                sandboxed.signal(signal)
            }
            ClientState::RunningExec(exec) => {
                drop(sys::pidfd_send_signal(exec.pidfd.as_fd(), signal.number()))
            }
            ClientState::Idle | ClientState::WaitingForExit => {}
        }
    }

    /// Handles the exit of the exec process. Dropping its cgroup, if it has one, kills the remaining descendants.
    pub fn on_exec_exit(&mut self) {
        if let ClientState::RunningExec(exec) = &mut self.state {
            (exec.exec_cgroup, exec.sandboxed) = (None, None);
        }
    }

    /// Reads available data without blocking.
    pub fn read(&mut self) -> ReadOutcome {
        let mut chunk = [0; 4096];
        let received_bytes = {
            let mut cmsg_buffer = cmsg_space!([std::os::fd::RawFd; MAX_FDS]);
            let mut iov = [IoSliceMut::new(&mut chunk)];
            let flags = MsgFlags::MSG_CMSG_CLOEXEC | MsgFlags::MSG_DONTWAIT;
            match recvmsg::<()>(self.stream.as_raw_fd(), &mut iov, Some(&mut cmsg_buffer), flags) {
                Ok(message) => {
                    for control in message.cmsgs().into_iter().flatten() {
                        if let ControlMessageOwned::ScmRights(fds) = control {
                            self.fds.extend(fds.into_iter().map(sys::adopt_received_fd));
                        }
                    }
                    message.bytes
                }
                Err(Errno::EAGAIN | Errno::EINTR) => return ReadOutcome::Incomplete,
                Err(_) => return ReadOutcome::Closed,
            }
        };
        if received_bytes == 0 {
            return ReadOutcome::Closed;
        }
        self.buffer.extend_from_slice(&chunk[..received_bytes]);
        if self.buffer.len() > MAX_LINE_BYTES || self.fds.len() > MAX_FDS {
            return ReadOutcome::Closed;
        }
        let Some(end) = self.buffer.iter().position(|byte| *byte == b'\n') else {
            return ReadOutcome::Incomplete;
        };
        let request = serde_json::from_slice(&self.buffer[..end]);
        // Clients send one request at a time. Replace the buffer to free the memory of a large request.
        self.buffer = Vec::new();
        match request {
            Ok(request) => ReadOutcome::Request(request, std::mem::take(&mut self.fds)),
            Err(_) => ReadOutcome::Closed,
        }
    }

    /// Sends one reply. Replies are far smaller than the socket buffer, so a full buffer means that the peer is not
    /// reading. The write then fails and the connection is dropped.
    pub fn write(&mut self, reply: &ShimReply) -> io::Result<()> {
        let mut line = serde_json::to_vec(reply).map_err(io::Error::other)?;
        line.push(b'\n');
        self.stream.write_all(&line)
    }
}

impl Drop for ClientConnection {
    /// Kills the exec process, which must not outlive its connection.
    fn drop(&mut self) {
        let ClientState::RunningExec(exec) = &self.state else { return };
        if let (Some(exec_cgroup), true) = (&exec.exec_cgroup, exec.has_reaper) {
            exec_cgroup.kill_all_except(exec.pid, exec.pidfd.as_fd());
        }
        if let Some(sandboxed) = &exec.sandboxed {
            sandboxed.kill();
        }
        let _ = sys::pidfd_send_signal(exec.pidfd.as_fd(), 9);
    }
}
