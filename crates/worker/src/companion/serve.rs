//! The server in a companion process. It handles the worker's requests, keeps running when the worker exits, and hands
//! its state and listening sockets over to the process that replaces it.

use std::fs;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use anyhow::Context as _;
use async_trait::async_trait;
use cluster_daemon::lock;
use futures::future::BoxFuture;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{OnceCell, mpsc};
use tokio_util::sync::CancellationToken;

use super::link::{Frame, encode};
use super::messages::{CompanionKind, ControlReply, ControlReplyOf, ControlRequest, ExecutableId};
use super::socket_handover;
use super::start::SocketPaths;

const REPLY_QUEUE_CAPACITY: usize = 64;

/// The behaviour of a companion of kind `K`.
#[async_trait]
pub trait CompanionService<K: CompanionKind>: Sized + Send + Sync + 'static {
    /// Resources that the process sets up before it receives its settings.
    type Context: Send + Sync;

    /// Starts serving. `inherited` is `Some` if a predecessor still has the ports, and holds its listening sockets.
    async fn start(
        context: &Self::Context,
        settings: &K::Settings,
        inherited: Option<Vec<TcpListener>>,
    ) -> anyhow::Result<Self>;

    /// Handles a request, whose effect is already recorded in `desired`. If the request fails, this method must undo
    /// that effect in `desired`.
    async fn handle(&self, request: K::Request, desired: &Mutex<K::DesiredState>) -> K::Reply;

    /// Sets whether another process may listen on the same ports.
    fn set_port_sharing(&self, enabled: bool) -> io::Result<()>;

    /// Returns at most `max` listening sockets, ordered by address and starting after `after`.
    fn listeners(&self, after: Option<SocketAddr>, max: usize) -> io::Result<Vec<TcpListener>>;

    /// Stops accepting. The future resolves when the last connection has closed.
    fn retire(&self) -> BoxFuture<'static, ()>;
}

/// Serves the workers that connect to `socket`, until a worker stops this process or the process has finished retiring.
pub async fn run<K: CompanionKind, S: CompanionService<K>>(
    socket: &Path,
    context: S::Context,
) -> anyhow::Result<()> {
    run_with_socket::<K, S>(ControlSocket::bind(socket)?, context).await
}

/// The bound control socket, and all other data from the host's file system that [`run_with_socket`] needs.
pub struct ControlSocket {
    listener: net::UnixListener,
    run_dir: PathBuf,
    executable: ExecutableId,
}

impl ControlSocket {
    pub fn bind(socket: &Path) -> anyhow::Result<Self> {
        let listener = net::UnixListener::bind(socket)
            .with_context(|| format!("listening on {}", socket.display()))?;
        listener.set_nonblocking(true)?;
        fs::set_permissions(socket, fs::Permissions::from_mode(0o600))?;
        let run_dir = socket.parent().unwrap_or(Path::new(".")).to_owned();
        Ok(Self { listener, run_dir, executable: ExecutableId::current()? })
    }
}

/// Like [`run`], for a process that has dropped its privileges after binding its socket.
pub async fn run_with_socket<K: CompanionKind, S: CompanionService<K>>(
    socket: ControlSocket,
    context: S::Context,
) -> anyhow::Result<()> {
    let listener = UnixListener::from_std(socket.listener)?;
    let server = Arc::new(CompanionServer::<K, S> {
        socket_paths: SocketPaths::new::<K>(&socket.run_dir),
        executable: socket.executable,
        context,
        service: OnceCell::new(),
        desired: Mutex::default(),
        shutdown: CancellationToken::new(),
    });
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let (stream, _) = accepted.context("waiting for the worker")?;
                tokio::spawn(server.clone().serve(stream));
            }
            () = server.shutdown.cancelled() => return Ok(()),
        }
    }
}

struct CompanionServer<K: CompanionKind, S: CompanionService<K>> {
    socket_paths: SocketPaths,
    executable: ExecutableId,
    context: S::Context,
    service: OnceCell<(K::Settings, S)>,
    /// The desired state, which is recorded for a successor.
    desired: Mutex<K::DesiredState>,
    shutdown: CancellationToken,
}

enum IncomingRequest<K: CompanionKind> {
    Control(ControlRequest<K::Settings>),
    Request(K::Request),
    /// A request from a later release, which this one cannot decode.
    Unknown,
}

impl<K: CompanionKind> IncomingRequest<K> {
    fn decode(frame: Frame) -> Option<(u64, Self)> {
        if let Some((request_id, control)) = frame.decode() {
            return Some((request_id, Self::Control(control)));
        }
        match frame.decode() {
            Some((request_id, request)) => Some((request_id, Self::Request(request))),
            None => Some((frame.request_id()?, Self::Unknown)),
        }
    }
}

/// An encoded reply, and the sockets to attach to it.
type OutgoingReply = (Vec<u8>, Vec<TcpListener>);

impl<K: CompanionKind, S: CompanionService<K>> CompanionServer<K, S> {
    /// Serves one worker connection. Requests run concurrently, and each reply is sent as soon as it is ready.
    async fn serve(self: Arc<Self>, stream: UnixStream) {
        let (mut reader, mut writer) = stream.into_split();
        let (replies, mut reply_queue) = mpsc::channel::<OutgoingReply>(REPLY_QUEUE_CAPACITY);
        let write = async {
            while let Some((reply, sockets)) = reply_queue.recv().await {
                if socket_handover::write_with_sockets(&mut writer, &reply, &sockets).await.is_err()
                {
                    return;
                }
            }
        };
        let read = async {
            while let Ok(frame) = Frame::read(&mut reader).await
                && let Some((request_id, incoming)) = IncomingRequest::decode(frame)
            {
                let (server, replies) = (self.clone(), replies.clone());
                tokio::spawn(async move {
                    if let Ok(reply) = server.dispatch(request_id, incoming).await {
                        // The worker may have disconnected.
                        let _ = replies.send(reply).await;
                    }
                });
            }
        };
        tokio::select! {
            () = read => {}
            () = write => {}
        }
    }

    async fn dispatch(
        &self,
        request_id: u64,
        incoming: IncomingRequest<K>,
    ) -> io::Result<OutgoingReply> {
        let mut sockets = Vec::new();
        let reply: ControlReplyOf<K> = match (incoming, self.service.get()) {
            (IncomingRequest::Unknown, _) => {
                ControlReply::Refused("this release does not know that".into())
            }
            (
                IncomingRequest::Control(ControlRequest::Initialize {
                    settings,
                    share_ports: shares,
                }),
                _,
            ) => self.initialize(settings, shares).await.unwrap_or_else(|error| {
                self.shutdown.cancel();
                ControlReply::Refused(format!("{error:#}"))
            }),
            (IncomingRequest::Control(ControlRequest::Stop), _) => {
                self.shutdown.cancel();
                ControlReply::Done
            }
            (_, None) => ControlReply::Refused("it has not begun".into()),
            (IncomingRequest::Request(request), Some((_, service))) => {
                K::record(&mut lock(&self.desired), &request);
                let reply = service.handle(request, &self.desired).await;
                return Ok((encode(request_id, &reply)?, sockets));
            }
            (
                IncomingRequest::Control(ControlRequest::SharePorts { enabled: shares }),
                Some((_, service)),
            ) => match service.set_port_sharing(shares) {
                Ok(()) => ControlReply::Done,
                Err(error) => ControlReply::Refused(error.to_string()),
            },
            (
                IncomingRequest::Control(ControlRequest::GetListeners { after }),
                Some((_, service)),
            ) => {
                sockets =
                    service.listeners(after, socket_handover::SOCKETS_MAX).unwrap_or_default();
                ControlReply::Done
            }
            (IncomingRequest::Control(ControlRequest::GetState), Some((settings, _))) => {
                let desired = lock(&self.desired).clone();
                ControlReply::State { settings: settings.clone(), desired }
            }
            (IncomingRequest::Control(ControlRequest::Retire), Some((_, service))) => {
                // A retired process receives no more changes, so a successor must not start from its state.
                *lock(&self.desired) = K::DesiredState::default();
                let (drained, shutdown) = (service.retire(), self.shutdown.clone());
                tokio::spawn(async move {
                    drained.await;
                    shutdown.cancel();
                });
                ControlReply::Done
            }
        };
        Ok((encode(request_id, &reply)?, sockets))
    }

    async fn initialize(
        &self,
        settings: K::Settings,
        share_ports: bool,
    ) -> anyhow::Result<ControlReplyOf<K>> {
        let start_service = move || async move {
            let inherited =
                if share_ports { Some(inherit_listeners(&self.socket_paths).await) } else { None };
            let service = S::start(&self.context, &settings, inherited).await?;
            anyhow::Ok((settings, service))
        };
        let (settings, _) = self.service.get_or_try_init(start_service).await?;
        Ok(ControlReply::Initialized { settings: settings.clone(), executable: self.executable })
    }
}

/// Fetches the listening sockets of all predecessors.
async fn inherit_listeners(socket_paths: &SocketPaths) -> Vec<TcpListener> {
    let paths = socket_paths.replaced();
    let fetch = move || {
        let results =
            paths.iter().map(|socket| socket_handover::fetch_listeners(socket, usize::MAX));
        // Ignore errors. If a predecessor has exited or cannot hand over its sockets, this process opens its own
        // sockets on the same ports.
        results.flat_map(|result| result.unwrap_or_default()).collect()
    };
    tokio::task::spawn_blocking(fetch).await.unwrap_or_default()
}
