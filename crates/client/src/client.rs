//! The connection to a cluster: to the first manager that responds, and to the next when that one fails.
//!
//! *Flow.* The context's managers are dialled in its order, the next one as soon as the one before fails or is slow;
//! the first whose certificate and first bytes check out is used. Each response carries the managers' addresses;
//! nothing else is remembered between processes.
//!
//! *Guarantees.* A request is sent again, to another manager, only when it is certain that it changed nothing; a write
//! whose outcome is unknown is reported as such. No field is sent to a manager of an earlier release that would ignore it.

mod calls;
mod dial;
mod lists;
mod renew;

use std::any::Any;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use cluster_identity::{Context, TlsClient, TlsIdentity, find_connect_error};
use cluster_model::ClusterVersion;
use cluster_pb::VersionRequirement;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::control::v1::exec_request::Item;
use cluster_wire::error::code_of;
use cluster_wire::{Code, contacts, time, version};
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::clock::Clock;
use crate::contexts::{self, Selection};
use crate::error::{Error, Exit};

type Control = ControlClient<Channel>;
/// A response of any type, which lets all calls share one compiled retry loop.
type AnyMessage = Box<dyn Any + Send>;
/// One attempt to send a request to one manager.
type Attempt = BoxFuture<'static, Result<Response<AnyMessage>, Status>>;

/// Lists are paged, so no response is longer than this.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The first wait before a request is sent again to a busy manager; each further one is twice as long.
const BUSY_PAUSE: Duration = Duration::from_millis(200);
/// How long it may take to learn why a connection broke.
const REFUSAL_WITHIN: Duration = Duration::from_secs(2);
/// Messages to a program in a task that may wait for the connection.
const EXEC_QUEUE: usize = 4;
const LOOK_BEFORE_REPEATING: &str =
    "the change may or may not have happened; look before repeating it";

/// A connection to the managers of one cluster, made at the first request.
///
/// A request that certainly changed nothing is repeated with another manager. A write whose outcome is unknown is
/// never repeated: it returns an [`Error`] whose hint says so.
pub struct Client {
    tls: TlsClient,
    context: Context,
    /// The context's file, if it may be changed automatically.
    file: Option<PathBuf>,
    clock: Clock,
    /// Only grows, so that indexes stay valid.
    managers: Vec<String>,
    timeout: Duration,
    /// The manager in use, by its index in the list.
    current: Option<(usize, Control)>,
    /// How much that manager understands, once it has responded.
    manager_version: Option<ClusterVersion>,
    /// Managers that responded but could not serve.
    useless: Vec<usize>,
    /// Whether the certificate was already checked for renewal.
    checked_expiry: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CallKind {
    Read,
    Write,
}

impl Client {
    /// A client with the selected context. If that is a stored one, its file is kept up to date: with the managers'
    /// addresses, and with a renewed certificate. `timeout` bounds the search for a manager, and each response.
    pub fn open(selection: &Selection, timeout: Duration) -> Result<Self, Error> {
        let file = selection.path()?;
        let client = Self::new(&contexts::load(&file)?, timeout)?;
        Ok(Self { file: contexts::is_kept_here(&file).then_some(file), ..client })
    }

    /// As [`Self::open`], with a context in memory: no file is read or written.
    pub fn new(context: &Context, timeout: Duration) -> Result<Self, Error> {
        let identity = context.identity().map_err(|error| Error::caused(&error))?;
        let identity = TlsIdentity::new(identity).map_err(|error| Error::caused(&error))?;
        Ok(Self {
            tls: TlsClient::manager(&identity),
            context: context.clone(),
            file: None,
            clock: Clock::default(),
            managers: context.contacts(),
            timeout,
            current: None,
            manager_version: None,
            useless: Vec::new(),
            checked_expiry: false,
        })
    }

    /// Lets responses set this clock, so that several clients share one.
    #[must_use]
    pub fn with_clock(self, clock: &Clock) -> Self {
        Self { clock: clock.clone(), ..self }
    }

    /// The context, with the addresses that managers have sent since it was read.
    pub fn context(&self) -> &Context {
        &self.context
    }

    /// The cluster's time, as of the last response.
    pub fn clock(&self) -> &Clock {
        &self.clock
    }

    /// Takes the time and the managers' addresses from the headers of a response.
    fn learn(&mut self, headers: &MetadataMap) {
        time::told(headers).into_iter().for_each(|now_ms| self.clock.set(now_ms));
        self.manager_version = Some(version::of_manager(headers));
        let header = headers.get(contacts::KEY).and_then(|header| header.to_str().ok());
        let addresses = contacts::decode(header.unwrap_or_default());
        if !self.context.learn(&addresses) {
            return;
        }
        if let Some(file) = &self.file {
            contexts::keep_managers(file, &addresses);
        }
        let new = addresses.into_iter().filter(|address| !self.managers.contains(address));
        self.managers.extend(new.collect::<Vec<_>>());
    }

    async fn control(&mut self) -> Result<Control, Error> {
        if let Some((_, control)) = &self.current {
            return Ok(control.clone());
        }
        let (place, channel) = self.dial().await?;
        let control = ControlClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
        self.current = Some((place, control.clone()));
        Ok(control)
    }

    /// Forgets the manager in use, so that the next request goes to another.
    pub fn leave_manager(&mut self) {
        if let Some((place, _)) = self.current.take() {
            self.useless.push(place);
        }
        self.manager_version = None;
    }

    /// Refuses fields that the manager in use would ignore. If it has not yet reported how much it understands, another
    /// request finds that out.
    async fn check(
        &mut self,
        control: &Control,
        requirement: Option<&VersionRequirement>,
    ) -> Result<(), Status> {
        let Some(requirement) = requirement else { return Ok(()) };
        let manager = match self.manager_version {
            Some(known) => known,
            None => {
                let request = pb::GetClusterRequest { stale: true, ..Default::default() };
                let response = control.clone().get_cluster(request).await?;
                *self.manager_version.insert(version::of_manager(response.metadata()))
            }
        };
        version::check(requirement, manager).map_err(Status::from)
    }

    /// The attempts of `send` must return an `A`.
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
        let mut last: Option<Error> = None;
        let (begun, limit) = (Instant::now(), self.timeout);
        let mut pause = BUSY_PAUSE;
        let mut asked = 0;
        while asked < self.managers.len().max(1) {
            let control = match self.control().await {
                Ok(control) => control,
                // A manager's own error is more useful than that the others cannot be reached.
                Err(error) => return Err(last.unwrap_or(error)),
            };
            let sent = async {
                self.check(&control, requirement.as_ref()).await?;
                send(control).await
            };
            let sent = tokio::time::timeout(limit, sent).await;
            let status = match sent {
                Ok(Ok(response)) => {
                    self.learn(response.metadata());
                    Box::pin(self.keep_fresh()).await;
                    return Ok(response.into_inner());
                }
                Ok(Err(status)) => status,
                Err(_) => return Err(self.no_response(kind)),
            };
            // Nothing was done, and the other managers are just as busy.
            if code_of(&status) == Some(Code::Busy) && begun.elapsed() + pause < self.timeout {
                tokio::time::sleep(pause).await;
                pause *= 2;
                continue;
            }
            asked += 1;
            let error = self.describe(kind, &status);
            if !changed_nothing(kind, &status) {
                return Err(error);
            }
            last = Some(error);
            self.leave_manager();
        }
        Err(last.unwrap_or_else(|| Error::unreachable("the context names no manager")))
    }

    fn address(&self) -> &str {
        let place = self.current.as_ref().map(|(place, _)| *place);
        place.and_then(|place| self.managers.get(place)).map_or("the manager", String::as_str)
    }

    fn no_response(&self, kind: CallKind) -> Error {
        let message = format!("{} did not answer within {:?}", self.address(), self.timeout);
        let error = Error::timed_out(message);
        match kind {
            CallKind::Write => error.hint(LOOK_BEFORE_REPEATING),
            CallKind::Read => error.hint("allow more time with --timeout, or read with --stale"),
        }
    }

    /// A status from a manager, or from the connection when it carries none of our codes.
    fn describe(&self, kind: CallKind, status: &Status) -> Error {
        let broken = code_of(status).is_none()
            && matches!(status.code(), tonic::Code::Unavailable | tonic::Code::Unknown);
        if let Some(cause) = find_connect_error(status) {
            return Error { exit: Exit::Unreachable, ..Error::caused(cause) };
        }
        if !broken {
            return Error::from_status(status);
        }
        let error = Error::unreachable(format!("the connection to {} broke", self.address()))
            .cause(status.message().to_owned());
        if kind == CallKind::Write { error.hint(LOOK_BEFORE_REPEATING) } else { error }
    }
}

/// Whether the request can be sent to another manager without doing anything twice.
fn changed_nothing(kind: CallKind, status: &Status) -> bool {
    if find_connect_error(status).is_some() {
        return true;
    }
    match code_of(status) {
        // While managers are being upgraded, another one may know it.
        Some(Code::NoLeader | Code::Stopping | Code::OlderManager) => true,
        Some(_) => false,
        None => kind == CallKind::Read && status.code() == tonic::Code::Unavailable,
    }
}

impl Client {
    /// Replaces the error of a broken connection by its reason, if the user was revoked: managers close such a user's
    /// connections, and return the reason at the next request.
    pub async fn or_refusal<T>(&mut self, done: Result<T, Error>) -> Result<T, Error> {
        let Err(broken) = done else { return done };
        if broken.exit != Exit::Unreachable || broken.code.is_some() {
            return Err(broken);
        }
        self.leave_manager();
        // A manager may admit a user before it has applied the revocation, but not after an up-to-date read.
        let ask = async {
            self.get_cluster(pb::GetClusterRequest::default()).await?;
            self.get_cluster(pb::GetClusterRequest::default()).await
        };
        let asked = tokio::time::timeout(REFUSAL_WITHIN, ask).await;
        let refusal = asked.ok().and_then(Result::err);
        Err(refusal.filter(|error| error.code == Some(Code::Revoked)).unwrap_or(broken))
    }

    /// Starts a program in a task, and returns the streams to it and from it. Both stay with this one manager.
    pub async fn exec(
        &mut self,
        start: pb::ExecStart,
    ) -> Result<(mpsc::Sender<pb::ExecRequest>, Streaming<pb::ExecResponse>), Error> {
        fn begin(mut control: Control, start: pb::ExecStart) -> Attempt {
            let (input, queued) = mpsc::channel(EXEC_QUEUE);
            // The queue is still empty, so this cannot fail.
            let _ = input.try_send(pb::ExecRequest { item: Some(Item::Start(start)) });
            Box::pin(async move {
                let output = control.exec(ReceiverStream::new(queued)).await?;
                Ok(output.map(|output| Box::new((input, output)) as AnyMessage))
            })
        }
        let begun = Box::pin(self.call(CallKind::Write, None, start, begin)).await;
        self.or_refusal(begun).await
    }

    /// Sends an archive of images. It can be read only once, so no other manager is tried. No timeout applies.
    pub async fn load_images(
        &mut self,
        parts: mpsc::Receiver<pb::LoadImagesRequest>,
    ) -> Result<Streaming<pb::LoadImagesResponse>, Error> {
        let mut control = self.control().await?;
        let responses = control.load_images(ReceiverStream::new(parts)).await;
        let responses = responses.map_err(|status| self.describe(CallKind::Write, &status));
        self.or_refusal(responses.map(Response::into_inner)).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ca, context};

    /// Programs want to use a client in tasks of their own, which needs futures that are `Send`.
    #[tokio::test]
    async fn a_client_works_in_a_spawned_task() {
        let frozen = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let context = context(&ca("c1"), "test", vec![frozen.local_addr().unwrap().to_string()]);
        let mut client = Client::new(&context, Duration::from_millis(100)).unwrap();
        let listed = tokio::spawn(async move { client.all_services(false).await }).await.unwrap();
        assert_eq!(listed.unwrap_err().exit, Exit::Unreachable);
    }
}
