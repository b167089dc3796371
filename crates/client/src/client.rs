//! The connection to a cluster. It uses the first manager that responds, and fails over to the next.
//!
//! *Flow.* A context holds the managers' addresses and the user's certificate. The managers are dialled in order, and
//! the next attempt starts as soon as the previous one fails or is slow. The first manager that presents a valid
//! certificate and speaks the expected protocol is used. Each response carries the managers' current addresses, which
//! are saved in the context for later processes.
//!
//! *Guarantees.* A request is retried on another manager only if it certainly had no effect. A write whose outcome is
//! unknown is reported as such. A field is never sent to an older manager that would ignore it.

mod calls;
mod dial;
mod lists;
mod renew;

use std::any::Any;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_identity::{Context, TlsClient, TlsIdentity, find_connect_error};
use cluster_model::ClusterVersion;
use cluster_model::rights::Rights;
use cluster_pb::VersionRequirement;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::control::v1::exec_request::Item;
use cluster_wire::error::code_of;
use cluster_wire::rights::rights_from_pb;
use cluster_wire::{ApiError, Code, contacts, time, version};
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::clock::Clock;
use crate::contexts::{self, Selection};
use crate::error::{Error, Exit};
use crate::ssh::SshAccess;

type Control = ControlClient<Channel>;
/// A type-erased response, so that all RPCs share one compiled retry loop.
type AnyMessage = Box<dyn Any + Send>;
/// One attempt to send a request to one manager.
type Attempt = BoxFuture<'static, Result<Response<AnyMessage>, Status>>;

/// Maximum size of a response. Lists are paginated, so no response exceeds it.
const MAX_RESPONSE_BYTES: usize = 64 << 20;
/// Initial back-off before a request to a busy manager is retried. It doubles with each retry.
const BUSY_INITIAL_BACKOFF: Duration = Duration::from_millis(200);
/// Timeout for checking whether a connection broke because the user was revoked.
const REVOCATION_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of exec messages that are queued for sending.
const EXEC_QUEUE_CAPACITY: usize = 4;
const UNKNOWN_OUTCOME_HINT: &str =
    "the change may or may not have happened; look before repeating it";

/// A connection to the managers of one cluster. It is established on the first request.
///
/// A request that certainly had no effect is retried on another manager. A write whose outcome is unknown is never
/// retried: it returns an [`Error`] whose hint explains this.
///
/// A clone shares the current connection, so that requests can run concurrently. Each clone fails over by itself.
#[derive(Clone)]
pub struct Client {
    tls: TlsClient,
    context: Context,
    /// Path of the context's file. It is `None` if the client must not update the file automatically.
    context_file: Option<PathBuf>,
    ssh: SshAccess,
    clock: Clock,
    /// Addresses of the managers. The list is append-only, so that indexes stay valid.
    managers: Vec<String>,
    timeout: Duration,
    /// The current manager: its index in `managers`, and its gRPC client.
    current: Option<(usize, Control)>,
    /// Feature version of the current manager, known after its first response.
    manager_version: Option<ClusterVersion>,
    /// Indexes of the managers that accepted a connection but could not serve a request.
    failed_managers: Vec<usize>,
    /// Whether the certificate was already checked for renewal.
    renewal_checked: bool,
    /// Whether new connections are for bulk data; see [`ChannelOptions::TRANSFER_PING_TIMEOUT`].
    ///
    /// [`ChannelOptions::TRANSFER_PING_TIMEOUT`]: cluster_identity::ChannelOptions::TRANSFER_PING_TIMEOUT
    is_transferring: bool,
    /// See [`Self::rejected_field`].
    rejected_field: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallKind {
    Read,
    Write,
}

impl Client {
    /// Creates a client for the selected context. If the context is in the user's store, its file is kept up to date
    /// with the managers' addresses and with renewed certificates, and its [SSH hosts](crate::ssh) are used. `timeout`
    /// applies to finding a manager, and to each response.
    pub fn open(selection: &Selection, timeout: Duration) -> Result<Self, Error> {
        let file = selection.path()?;
        let context = contexts::load(&file)?;
        let client = Self::new(&context, timeout)?.with_ssh(contexts::ssh_access(&file, &context)?);
        Ok(Self { context_file: contexts::is_kept_here(&file).then_some(file), ..client })
    }

    /// Like [`Self::open`], but for a context in memory. No file is read or written.
    pub fn new(context: &Context, timeout: Duration) -> Result<Self, Error> {
        let identity = context.identity().map_err(|error| Error::caused(&error))?;
        let identity = TlsIdentity::new(identity).map_err(|error| Error::caused(&error))?;
        Ok(Self {
            tls: TlsClient::for_any_manager(&identity),
            context: context.clone(),
            context_file: None,
            ssh: SshAccess::default(),
            clock: Clock::default(),
            managers: context.contacts(),
            timeout,
            current: None,
            manager_version: None,
            failed_managers: Vec::new(),
            renewal_checked: false,
            is_transferring: false,
            rejected_field: None,
        })
    }

    /// Makes responses update the given clock, so that several clients can share it.
    #[must_use]
    pub fn with_clock(self, clock: &Clock) -> Self {
        Self { clock: clock.clone(), ..self }
    }

    /// Changes the timeout for finding a manager, and for each response.
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Makes the client reach the managers through SSH.
    #[must_use]
    pub fn with_ssh(self, ssh: SshAccess) -> Self {
        Self { ssh, ..self }
    }

    /// Returns the context, including the addresses that managers have sent since it was loaded.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// Returns the cluster's clock, which each response updates.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Returns the path of the field for which the latest request was rejected, such as `ports[0]`. It is not part of
    /// [`Error`], because programs construct that struct, so it cannot gain fields.
    pub fn rejected_field(&self) -> Option<&str> {
        self.rejected_field.as_deref()
    }

    /// Updates the clock, the manager's version and the managers' addresses from the headers of a response.
    fn update_from_headers(&mut self, headers: &MetadataMap) {
        time::from_headers(headers).into_iter().for_each(|now_ms| self.clock.sync_to(now_ms));
        self.manager_version = Some(version::from_headers(headers));
        let header = headers.get(contacts::HEADER).and_then(|header| header.to_str().ok());
        let addresses = contacts::decode(header.unwrap_or_default());
        if !self.context.learn(&addresses) {
            return;
        }
        if let Some(file) = &self.context_file {
            contexts::save_manager_addresses(file, &addresses);
        }
        let new_addresses =
            addresses.into_iter().filter(|address| !self.managers.contains(address));
        self.managers.extend(new_addresses.collect::<Vec<_>>());
    }

    async fn control_client(&mut self) -> Result<Control, Error> {
        if let Some((_, control)) = &self.current {
            return Ok(control.clone());
        }
        let (index, channel) = self.dial().await?;
        let control = ControlClient::new(channel).max_decoding_message_size(MAX_RESPONSE_BYTES);
        self.current = Some((index, control.clone()));
        Ok(control)
    }

    /// Makes all later requests use a connection for bulk data.
    fn prepare_transfer(&mut self) {
        if !std::mem::replace(&mut self.is_transferring, true) {
            self.current = None;
            self.manager_version = None;
        }
    }

    /// Disconnects from the current manager, so that the next request goes to another one.
    pub fn leave_manager(&mut self) {
        if let Some((index, _)) = self.current.take() {
            self.failed_managers.push(index);
        }
        self.manager_version = None;
    }

    /// Rejects fields that the current manager would ignore. If the manager's version is not known yet, an extra
    /// request fetches it.
    async fn check_version(
        &mut self,
        control: &Control,
        requirement: Option<&VersionRequirement>,
    ) -> Result<(), Status> {
        let Some(requirement) = requirement else { return Ok(()) };
        let manager_version = match self.manager_version {
            Some(version) => version,
            None => {
                let request = pb::GetClusterRequest { stale: true, ..Default::default() };
                let response = control.clone().get_cluster(request).await?;
                *self.manager_version.insert(version::from_headers(response.metadata()))
            }
        };
        version::check_supported(requirement, manager_version).map_err(Status::from)
    }

    /// Sends a request with retries. `send` must produce a response of type `A`.
    async fn call<Q: Clone + Sync, A: 'static>(
        &mut self,
        kind: CallKind,
        requirement: Option<VersionRequirement>,
        request: Q,
        send: fn(Control, Q) -> Attempt,
    ) -> Result<A, Error> {
        let send = |control| send(control, request.clone());
        let retries: BoxFuture<_> = Box::pin(self.send_with_retries(kind, requirement, &send));
        Ok(*retries.await?.downcast().expect("the call has this response type"))
    }

    async fn send_with_retries(
        &mut self,
        kind: CallKind,
        requirement: Option<VersionRequirement>,
        send: &(dyn Fn(Control) -> Attempt + Sync),
    ) -> Result<AnyMessage, Error> {
        self.rejected_field = None;
        let mut last_error: Option<Error> = None;
        let (start, timeout) = (Instant::now(), self.timeout);
        let mut backoff = BUSY_INITIAL_BACKOFF;
        let mut attempts = 0;
        while attempts < self.managers.len().max(1) {
            let control = match self.control_client().await {
                Ok(control) => control,
                // An error that a manager returned is more useful than the failure to reach the remaining managers.
                Err(error) => return Err(last_error.unwrap_or(error)),
            };
            let attempt = async {
                self.check_version(&control, requirement.as_ref()).await?;
                send(control).await
            };
            let result = tokio::time::timeout(timeout, attempt).await;
            let status = match result {
                Ok(Ok(response)) => {
                    self.update_from_headers(response.metadata());
                    Box::pin(self.renew_if_due()).await;
                    self.rejected_field = None;
                    return Ok(response.into_inner());
                }
                Ok(Err(status)) => status,
                Err(_) => {
                    self.rejected_field = None;
                    return Err(self.timeout_error(kind));
                }
            };
            // The request had no effect. Retry on the same manager, because the other managers are just as busy.
            if code_of(&status) == Some(Code::Busy) && start.elapsed() + backoff < self.timeout {
                tokio::time::sleep(backoff).await;
                backoff *= 2;
                continue;
            }
            attempts += 1;
            let error = self.convert_status(kind, &status);
            self.rejected_field =
                ApiError::from_status(&status).and_then(|error| error.field().map(str::to_owned));
            if !is_safe_to_retry(kind, &status) {
                return Err(error);
            }
            last_error = Some(error);
            self.leave_manager();
        }
        Err(last_error.unwrap_or_else(|| Error::unreachable("the context names no manager")))
    }

    fn current_address(&self) -> &str {
        let index = self.current.as_ref().map(|(index, _)| *index);
        index.and_then(|index| self.managers.get(index)).map_or("the manager", String::as_str)
    }

    fn timeout_error(&self, kind: CallKind) -> Error {
        let message =
            format!("{} did not answer within {:?}", self.current_address(), self.timeout);
        let error = Error::timed_out(message);
        match kind {
            CallKind::Write => error.hint(UNKNOWN_OUTCOME_HINT),
            CallKind::Read => error.hint("allow more time with --timeout, or read with --stale"),
        }
    }

    /// Converts a status to an error. A status without one of our error codes may come from the transport instead of a
    /// manager.
    fn convert_status(&self, kind: CallKind, status: &Status) -> Error {
        if let Some(cause) = find_connect_error(status) {
            return Error { exit: Exit::Unreachable, ..Error::caused(cause) };
        }
        if !is_disconnected(status) {
            return Error::from_status(status);
        }
        let error =
            Error::unreachable(format!("the connection to {} broke", self.current_address()))
                .cause(status.message().to_owned());
        if kind == CallKind::Write { error.hint(UNKNOWN_OUTCOME_HINT) } else { error }
    }
}

fn is_disconnected(status: &Status) -> bool {
    code_of(status).is_none()
        && matches!(status.code(), tonic::Code::Unavailable | tonic::Code::Unknown)
}

/// Returns whether the request can be retried on another manager without being executed twice.
fn is_safe_to_retry(kind: CallKind, status: &Status) -> bool {
    if find_connect_error(status).is_some() {
        return true;
    }
    match code_of(status) {
        // During an upgrade, another manager may already support the request.
        Some(Code::NoLeader | Code::Stopping | Code::OlderManager) => true,
        Some(_) => false,
        None => kind == CallKind::Read && is_disconnected(status),
    }
}

impl Client {
    /// Replaces a broken-connection error with the revocation error, if the user was revoked. Managers close the
    /// connections of a revoked user, and report the reason only on the next request.
    pub async fn or_refusal<T>(&mut self, result: Result<T, Error>) -> Result<T, Error> {
        let Err(original) = result else { return result };
        if original.exit != Exit::Unreachable || original.code.is_some() {
            return Err(original);
        }
        self.leave_manager();
        // A lagging manager still accepts the user until it has applied the revocation. The first read is linearizable,
        // so it forces the manager to catch up. The manager then rejects the second read.
        let probe = async {
            self.get_cluster(pb::GetClusterRequest::default()).await?;
            self.get_cluster(pb::GetClusterRequest::default()).await
        };
        let outcome = tokio::time::timeout(REVOCATION_CHECK_TIMEOUT, probe).await;
        let probe_error = outcome.ok().and_then(Result::err);
        Err(probe_error.filter(|error| error.code == Some(Code::Revoked)).unwrap_or(original))
    }

    /// Returns the user's name and rights. Managers before 0.4.0 have only admins, and do not report the name.
    #[doc(hidden)]
    pub async fn caller(&mut self) -> Result<(String, Rights), Error> {
        if self.manager_version.is_some_and(|version| version < ClusterVersion::V0_4) {
            return Ok((String::new(), Rights::ADMIN));
        }
        match self.get_caller(pb::GetCallerRequest {}).await {
            Ok(pb::GetCallerResponse { name, rights: Some(rights), .. }) => {
                Ok((name, rights_from_pb(rights).map_err(|error| Error::caused(&error))?))
            }
            Err(error) if error.code != Some(Code::OlderManager) => Err(error),
            _ => Ok((String::new(), Rights::ADMIN)),
        }
    }

    /// Starts a program in a task, and returns its input and output streams. The streams do not fail over to another
    /// manager.
    pub async fn exec(
        &mut self,
        start: pb::ExecStart,
    ) -> Result<(mpsc::Sender<pb::ExecRequest>, Streaming<pb::ExecResponse>), Error> {
        fn send_start(mut control: Control, start: pb::ExecStart) -> Attempt {
            let (input, input_receiver) = mpsc::channel(EXEC_QUEUE_CAPACITY);
            // The queue is still empty, so this cannot fail.
            let _ = input.try_send(pb::ExecRequest { item: Some(Item::Start(start)) });
            Box::pin(async move {
                let output = control.exec(ReceiverStream::new(input_receiver)).await?;
                Ok(output.map(|output| Box::new((input, output)) as AnyMessage))
            })
        }
        let is_diagnostic = start.list_processes || start.try_name.is_some();
        if !is_diagnostic {
            self.prepare_transfer();
        }
        let requirement = cluster_pb::min_version(&start);
        let result = Box::pin(self.call(CallKind::Write, requirement, start, send_start)).await;
        self.or_refusal(result).await
    }

    /// Uploads an image archive. The archive can be read only once, so the request is not retried on another manager.
    /// No timeout applies.
    pub async fn load_images(
        &mut self,
        chunks: mpsc::Receiver<pb::LoadImagesRequest>,
    ) -> Result<Streaming<pb::LoadImagesResponse>, Error> {
        self.prepare_transfer();
        let mut control = self.control_client().await?;
        let responses = control.load_images(ReceiverStream::new(chunks)).await;
        let responses = responses.map_err(|status| self.convert_status(CallKind::Write, &status));
        self.or_refusal(responses.map(Response::into_inner)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ca, context};

    /// Programs use a client in spawned tasks, which requires its futures to be `Send`.
    #[tokio::test]
    async fn client_works_in_spawned_task() {
        let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let context =
            context(&ca("c1"), "test", vec![unresponsive.local_addr().unwrap().to_string()]);
        let mut client = Client::new(&context, Duration::from_millis(100)).unwrap();
        let listed = tokio::spawn(async move { client.all_services(false).await }).await.unwrap();
        assert_eq!(listed.unwrap_err().exit, Exit::Unreachable);
    }
}
