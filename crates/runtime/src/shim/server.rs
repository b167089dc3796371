//! The shim's event loop, which reaps children, copies output and handles requests.
//!
//! The loop is single-threaded. It blocks only in one `poll` and while it waits for helpers (short-lived forks of the
//! shim), which have timeouts. It ends once the container has exited and the exit is recorded.

mod client;
mod exec;
mod guards;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::time::{Duration, Instant};

use cluster_daemon::unix_time_ms;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signalfd::SignalFd;

use crate::shim::backend::ContainerHandle;
use crate::shim::files::{StateRecord, write_json};
use crate::shim::output::OutputCollector;
use crate::shim::protocol::{ShimReply, ShimRequest};
use crate::shim::server::client::{ClientConnection, ReadOutcome};
use crate::shim::server::exec::ExecKind;
use crate::shim::server::guards::ActiveGuards;
use crate::shim::terminal;
use crate::spec::Signal;
use crate::status::{ContainerExit, ContainerState, ExitSource};
use crate::sys;

/// Maximum number of concurrent connections. Further connections are closed immediately.
const MAX_CLIENTS: usize = 256;
/// Maximum time to wait for the exit status of a container that this shim adopted from a previous shim. The status is
/// available only after the init process's new parent has reaped it.
const EXIT_STATUS_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum time to wait for the container's last processes to leave its cgroup.
const CGROUP_REMOVAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The shim's view of the container's init process.
pub struct InitProcess {
    /// A pidfd of the process, which is unaffected by PID reuse.
    pub pidfd: OwnedFd,
    /// Whether the process is this shim's child, so that `waitpid` returns its status. False after adoption.
    pub is_child: bool,
    /// The container's lifecycle state.
    pub state: ContainerState,
}

/// The state of the shim's event loop.
pub struct ShimServer {
    container: ContainerHandle,
    state_record: StateRecord,
    init: InitProcess,
    output: OutputCollector,
    listener: UnixListener,
    signals: SignalFd,
    clients: BTreeMap<u64, ClientConnection>,
    next_client_id: u64,
    next_exec_cgroup_id: u64,
    /// The state of the container's command. Used only for attached containers.
    attached_command: AttachedCommand,
    guards: ActiveGuards,
}

/// The state of an attached container's command. The command of such a container is started by a client's exec instead
/// of by the init process, so that it uses the client's streams.
enum AttachedCommand {
    NotStarted,
    Running(u32),
    Exited(TerminationStatus),
}

/// The descriptors that one `poll` call reported as ready.
struct PollEvents {
    child_exited: bool,
    has_new_connections: bool,
    /// Whether the container's stdout and stderr are readable, in this order.
    output: [bool; 2],
    init_exited: bool,
    clients: Vec<u64>,
}

impl ShimServer {
    /// Creates a server for a container that was just created or adopted.
    pub fn new(
        container: ContainerHandle,
        state_record: StateRecord,
        init: InitProcess,
        output: OutputCollector,
        listener: UnixListener,
        signals: SignalFd,
    ) -> Self {
        Self {
            container,
            state_record,
            init,
            output,
            listener,
            signals,
            clients: BTreeMap::new(),
            next_client_id: 0,
            next_exec_cgroup_id: 0,
            attached_command: AttachedCommand::NotStarted,
            guards: ActiveGuards::default(),
        }
    }

    /// Runs the event loop until the container exits.
    pub fn serve(mut self) -> io::Result<()> {
        self.start_guards();
        // Begin by reaping, because a child may have exited before SIGCHLD was blocked.
        let mut ready = PollEvents {
            child_exited: true,
            has_new_connections: false,
            output: [false; 2],
            init_exited: false,
            clients: Vec::new(),
        };
        loop {
            for (index, is_ready) in ready.output.into_iter().enumerate() {
                if is_ready {
                    self.output.copy_chunk(index)?;
                }
            }
            let mut init_status = None;
            if ready.child_exited {
                init_status = self.reap();
            }
            if ready.init_exited && !self.init.is_child {
                init_status = Some(self.adopted_exit_status());
            }
            if let Some(status) = init_status {
                return self.handle_container_exit(status);
            }
            if ready.has_new_connections {
                self.accept();
            }
            for client_id in std::mem::take(&mut ready.clients) {
                self.read_client(client_id);
            }
            ready = self.poll()?;
        }
    }

    fn poll(&self) -> io::Result<PollEvents> {
        let readable = PollFlags::POLLIN;
        let [out, err] = self.output.readers();
        let mut poll_fds = vec![
            PollFd::new(self.signals.as_fd(), readable),
            PollFd::new(self.listener.as_fd(), readable),
            PollFd::new(out, readable),
            PollFd::new(err, readable),
            PollFd::new(
                self.init.pidfd.as_fd(),
                if self.init.is_child { PollFlags::empty() } else { readable },
            ),
        ];
        let first_client_index = poll_fds.len();
        poll_fds.extend(self.clients.values().map(|client| PollFd::new(client.as_fd(), readable)));
        loop {
            match poll(&mut poll_fds, PollTimeout::NONE) {
                Ok(_) => break,
                Err(Errno::EINTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        let is_ready =
            |index: usize| poll_fds[index].revents().is_some_and(|events| !events.is_empty());
        if is_ready(0) {
            while matches!(self.signals.read_signal(), Ok(Some(_))) {}
        }
        Ok(PollEvents {
            child_exited: is_ready(0),
            has_new_connections: is_ready(1),
            output: [is_ready(2), is_ready(3)],
            init_exited: is_ready(4),
            clients: self
                .clients
                .keys()
                .copied()
                .enumerate()
                .filter(|(index, _)| is_ready(first_client_index + index))
                .map(|(_, client_id)| client_id)
                .collect(),
        })
    }

    /// Reaps all exited children. Returns the status of the container's init process if it is among them.
    fn reap(&mut self) -> Option<TerminationStatus> {
        let mut init_status = None;
        while let Some((pid, status)) = sys::reap_child() {
            let status = TerminationStatus::from_child_exit(status);
            self.on_child_reaped(pid, status.signal.is_some());
            if pid == self.state_record.init.pid && self.init.is_child {
                init_status = Some(status);
            }
            if matches!(self.attached_command, AttachedCommand::Running(command_pid) if command_pid == pid)
            {
                self.attached_command = AttachedCommand::Exited(status);
                // The command has exited, so kill the init process. The signal fails harmlessly if the init process has
                // just exited too.
                let _ = sys::pidfd_send_signal(self.init.pidfd.as_fd(), 9);
            }
            let exec_client = self
                .clients
                .iter()
                .find(|(_, client)| client.exec_pid() == Some(pid))
                .map(|(client_id, _)| *client_id);
            if let Some(client_id) = exec_client {
                // Kill the exec's descendants first, so that none are left when the client learns of the exit.
                if let Some(client) = self.clients.get_mut(&client_id) {
                    client.on_exec_exit();
                }
                self.send_reply(
                    client_id,
                    &ShimReply::ExecExited { code: status.code, signal: status.signal },
                );
                self.clients.remove(&client_id);
            }
        }
        init_status
    }

    /// Returns the exit status of an adopted init process. Another process reaps it, but the kernel may still report
    /// the status through the pidfd.
    fn adopted_exit_status(&self) -> TerminationStatus {
        let deadline = Instant::now() + EXIT_STATUS_TIMEOUT;
        loop {
            let status = sys::pidfd_exit_status(self.init.pidfd.as_fd());
            if let Some(exit) = status.and_then(sys::ChildExit::from_wait_status) {
                return TerminationStatus::from_child_exit(exit);
            }
            if Instant::now() > deadline {
                return TerminationStatus { code: None, signal: None };
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Handles the container's exit in this order: flushes the log, writes the exit record, replies to waiting clients
    /// and removes the cgroup.
    fn handle_container_exit(mut self, status: TerminationStatus) -> io::Result<()> {
        let status = if let AttachedCommand::Exited(status) = self.attached_command {
            status
        } else {
            status
        };
        let at_unix_ms = unix_time_ms();
        self.stop_guards();
        if self.container.spec.options.tty {
            self.output.drain_until(|| terminal::has_copier_exited(&self.container.dir))?;
        }
        self.output.finish()?;
        let cgroup = self.container.hierarchies.cgroup(&self.container.cgroup_path);
        let source = if self.init.is_child { ExitSource::Observed } else { ExitSource::ShimLost };
        let exit = ContainerExit {
            code: status.code,
            signal: status.signal,
            oom: cgroup.oom_kills() > 0,
            at_unix_ms,
            source,
        };
        if let Err(error) = write_json(&self.container.dir.exit_path(), &exit, true) {
            // Continue, so that waiting clients still receive the exit status. Without the record, a runtime that
            // inspects the container later reports an unknown exit code.
            let _ = writeln!(io::stderr(), "failed to write the exit record: {error}");
        }
        self.init.state = ContainerState::Exited(exit);
        let client_ids: Vec<u64> = self
            .clients
            .iter()
            .filter(|(_, client)| client.is_waiting())
            .map(|(client_id, _)| *client_id)
            .collect();
        for client_id in client_ids {
            self.send_reply(client_id, &ShimReply::Exited(exit));
        }
        // Clients that were not waiting read the exit record after the shim has exited.
        self.clients.clear();
        if let Err(error) = self.container.release() {
            let _ = writeln!(io::stderr(), "failed to release the container: {error}");
        }
        cgroup.remove(CGROUP_REMOVAL_TIMEOUT)
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if self.clients.len() < MAX_CLIENTS && stream.set_nonblocking(true).is_ok() {
                self.clients.insert(self.next_client_id, ClientConnection::new(stream));
                self.next_client_id += 1;
            }
        }
    }

    fn read_client(&mut self, client_id: u64) {
        let Some(client) = self.clients.get_mut(&client_id) else { return };
        match client.read() {
            ReadOutcome::Incomplete => {}
            ReadOutcome::Closed => {
                self.clients.remove(&client_id);
            }
            ReadOutcome::Request(request, fds) => self.handle_request(client_id, request, fds),
        }
    }

    fn handle_request(&mut self, client_id: u64, request: ShimRequest, fds: Vec<OwnedFd>) {
        // If the container's cgroup is frozen, signals and new processes do not wait for it to thaw. They thaw it at
        // once, and the client that froze it learns that the freeze ended early.
        let needs_thawing = !matches!(request, ShimRequest::State | ShimRequest::Wait);
        let was_frozen = needs_thawing && self.thaw();
        let reply = match request {
            ShimRequest::Freeze { at_most_ms } => {
                self.freeze(Duration::from_millis(at_most_ms.into()))
            }
            ShimRequest::Thaw => ShimReply::Thawed { was_frozen },
            ShimRequest::Start => self.start(),
            ShimRequest::Kill(signal) => {
                if self.signal_command(signal) {
                    return self.send_reply(client_id, &ShimReply::Done);
                }
                match sys::pidfd_send_signal(self.init.pidfd.as_fd(), signal.number()) {
                    Ok(()) => ShimReply::Done,
                    // The process has just exited, and its exit is about to be reported.
                    Err(error) if error.raw_os_error() == Some(Errno::ESRCH as i32) => {
                        ShimReply::Done
                    }
                    Err(error) => ShimReply::Failed(format!("send {signal}: {error}")),
                }
            }
            ShimRequest::State => ShimReply::State {
                state: self.init.state,
                pid: self.state_record.init.pid,
                created_unix_ms: self.state_record.created_unix_ms,
                started_unix_ms: self.state_record.started_unix_ms,
            },
            ShimRequest::Wait => {
                if let Some(client) = self.clients.get_mut(&client_id) {
                    client.set_waiting_for_exit();
                }
                return;
            }
            ShimRequest::Exec(request) => {
                self.exec(client_id, &ExecKind::Program(request, None), fds)
            }
            ShimRequest::ExecInTerminal(request, terminal) => {
                self.exec(client_id, &ExecKind::Program(request, Some(terminal)), fds)
            }
            ShimRequest::Copy(copy) => self.exec(client_id, &ExecKind::Copy(copy), fds),
            ShimRequest::SignalExec(signal) => {
                if let Some(client) = self.clients.get(&client_id) {
                    client.signal_exec(signal);
                }
                return;
            }
        };
        self.send_reply(client_id, &reply);
    }

    /// Forwards a signal other than SIGKILL to the running command of an attached container, so that the command can
    /// handle it. Returns whether the signal was forwarded.
    fn signal_command(&self, signal: Signal) -> bool {
        let AttachedCommand::Running(pid) = self.attached_command else { return false };
        let exec_client = self.clients.values().find(|client| client.exec_pid() == Some(pid));
        match exec_client {
            Some(client) if signal != Signal::KILL => {
                client.signal_exec(signal);
                true
            }
            _ => false,
        }
    }

    fn start(&mut self) -> ShimReply {
        if self.init.state == ContainerState::Created {
            if let Err(reason) = self.container.start() {
                return ShimReply::Failed(reason.to_string());
            }
            self.init.state = ContainerState::Running;
            self.state_record.started_unix_ms = Some(unix_time_ms());
            if let Err(error) =
                write_json(&self.container.dir.state_path(), &self.state_record, false)
            {
                return ShimReply::Failed(format!("write the state: {error}"));
            }
        }
        ShimReply::Pid {
            pid: self.state_record.init.pid,
            at_unix_ms: self.state_record.started_unix_ms.unwrap_or_default(),
        }
    }

    fn send_reply(&mut self, client_id: u64, reply: &ShimReply) {
        if let Some(client) = self.clients.get_mut(&client_id)
            && client.write(reply).is_err()
        {
            self.clients.remove(&client_id);
        }
    }
}

/// The exit code or terminating signal of a process. Both are `None` if the status is unknown.
#[derive(Clone, Copy)]
struct TerminationStatus {
    code: Option<u8>,
    signal: Option<u8>,
}

impl TerminationStatus {
    fn from_child_exit(exit: sys::ChildExit) -> Self {
        match exit {
            sys::ChildExit::Code(code) => Self { code: Some(code), signal: None },
            sys::ChildExit::Signal(signal) => Self { code: None, signal: Some(signal) },
        }
    }
}
