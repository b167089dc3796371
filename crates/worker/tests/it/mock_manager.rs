//! A mock manager. Its CA, join protocol and sessions are real, but the test decides which messages it sends.

use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_identity::{
    AlpnProtocol, ClusterCa, DEFAULT_VALIDITY, Identity, JoinSecret, JoinToken, KeyAndCsr,
    LeafCertificate, PeerInfo, Role, Subject, TlsIdentity, TlsServer, now_unix, serve_tls,
};
use cluster_pb::ca::v1 as ca;
use cluster_pb::control::v1::ExecRequest;
use cluster_pb::dispatcher::v1 as pb;
use cluster_pb::dispatcher::v1::manager_message::Item as ToWorker;
use cluster_pb::dispatcher::v1::worker_message::Item as FromWorker;
use cluster_wire::{ApiError, Code};
use futures::{Stream, StreamExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

/// A generous timeout whose only purpose is to stop a hung test.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(60);
pub const CLUSTER_ID: &str = "0000000000001";

/// The manager's side of one worker session.
pub struct MockSession {
    pub from_worker: mpsc::Receiver<FromWorker>,
    to_worker: mpsc::Sender<Result<pb::ManagerMessage, Status>>,
    assignment_sequence: u64,
    pub term: u64,
    /// Task reports that were received while the test was waiting for other reports.
    buffered_reports: Vec<pb::TaskReport>,
    /// The sequence number of the last report message, or 0 if it was acknowledged.
    unacked_sequence: u64,
    /// The latest ingress error, recorded even if the test was waiting for another message.
    pub ingress_error: Option<String>,
}

impl MockSession {
    pub async fn send(&self, item: ToWorker) {
        self.to_worker.send(Ok(pb::ManagerMessage { item: Some(item) })).await.unwrap();
    }

    /// Closes the session with an error.
    pub async fn close_with_error(&self, status: Status) {
        self.to_worker.send(Err(status)).await.unwrap();
    }

    /// Waits for the first message for which `pick` returns a value, and discards the messages before it.
    pub async fn expect_message<T>(&mut self, mut pick: impl FnMut(FromWorker) -> Option<T>) -> T {
        let next = async {
            loop {
                let message = self.from_worker.recv().await.expect("the worker closed the session");
                if let FromWorker::IngressStatus(status) = &message {
                    self.ingress_error = Some(status.trouble.clone());
                }
                if let Some(value) = pick(message) {
                    return value;
                }
            }
        };
        tokio::time::timeout(HANG_TIMEOUT, next)
            .await
            .expect("timed out waiting for the worker's message")
    }

    /// Waits until the task is reported in `state`, without acknowledging any report.
    pub async fn await_state_unacked(&mut self, task: &str, state: &str) -> pb::TaskReport {
        self.receive_report(task, state, false).await
    }

    /// Waits until the task is reported in `state`, and acknowledges all reports that arrive.
    pub async fn await_state(&mut self, task: &str, state: &str) -> pb::TaskReport {
        self.receive_report(task, state, true).await
    }

    async fn receive_report(
        &mut self,
        task: &str,
        state: &str,
        acknowledge: bool,
    ) -> pb::TaskReport {
        loop {
            if acknowledge && self.unacked_sequence > 0 {
                let sequence = std::mem::take(&mut self.unacked_sequence);
                self.send(ToWorker::Reported(pb::Reported { sequence })).await;
            }
            let is_match =
                |report: &pb::TaskReport| report.task_id == task && report.state == state;
            if let Some(index) = self.buffered_reports.iter().position(is_match) {
                return self.buffered_reports.remove(index);
            }
            let batch = self
                .expect_message(|message| match message {
                    FromWorker::Report(report) => Some(report),
                    _ => None,
                })
                .await;
            self.unacked_sequence = batch.sequence;
            self.buffered_reports.extend(batch.tasks);
        }
    }

    pub async fn await_endpoints_ack(&mut self, version: u64) {
        self.expect_message(|message| match message {
            FromWorker::Acknowledge(ack) if ack.endpoints_version >= version => Some(()),
            _ => None,
        })
        .await
    }

    /// Sends assignments. With `full`, they replace all earlier assignments; otherwise they are an incremental update.
    pub async fn assign(&mut self, version: u64, full: bool, tasks: Vec<pb::Assignment>) {
        self.send_assignments(version, full, tasks, Vec::new()).await;
    }

    pub async fn send_assignments(
        &mut self,
        version: u64,
        full: bool,
        tasks: Vec<pb::Assignment>,
        removed: Vec<String>,
    ) {
        self.assignment_sequence += 1;
        let sequence = self.assignment_sequence;
        let message = pb::Assignments {
            term: self.term,
            version,
            sequence,
            full,
            tasks,
            removed,
            ..Default::default()
        };
        self.send(ToWorker::Assignments(message)).await;
    }

    /// Confirms the assignments that the worker already holds, instead of sending a full set.
    pub async fn confirm_assignments(&mut self, version: u64) {
        self.assignment_sequence += 1;
        let sequence = self.assignment_sequence;
        let message = pb::Assignments {
            term: self.term,
            version,
            sequence,
            as_held: true,
            ..Default::default()
        };
        self.send(ToWorker::Assignments(message)).await;
    }

    /// Waits until the worker has closed the session.
    pub async fn await_close(&mut self) {
        let drained = async { while self.from_worker.recv().await.is_some() {} };
        tokio::time::timeout(HANG_TIMEOUT, drained)
            .await
            .expect("the worker did not close the session");
    }
}

struct MockState {
    ca: ClusterCa,
    worker_secret: JoinSecret,
    address: SocketAddr,
    sessions: mpsc::Sender<MockSession>,
    /// Whether heartbeats are acknowledged.
    acks_heartbeats: AtomicBool,
    log_lines: Mutex<Vec<pb::LogLine>>,
    logs_published: tokio::sync::Notify,
    /// The node name and CSR of each join request. The first attempt always fails, so that the worker has to retry.
    joins: Mutex<Vec<(String, Vec<u8>)>>,
    identity_recoveries: AtomicUsize,
    confirmed_cas: Mutex<Vec<Vec<String>>>,
    /// The CA that replaces `ca`, and the cross-signed chain that links it to `ca`.
    next_ca: Mutex<Option<(ClusterCa, String)>>,
}

pub struct MockManager {
    shared: Arc<MockState>,
    sessions: mpsc::Receiver<MockSession>,
    server: tokio::task::JoinHandle<()>,
}

impl MockManager {
    pub async fn start() -> Self {
        let ca = ClusterCa::create(CLUSTER_ID, now_unix()).unwrap();
        let tls =
            TlsIdentity::new(issue_now(&ca, Role::Manager, "00000000000m1", DEFAULT_VALIDITY))
                .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (sender, sessions) = mpsc::channel(8);
        let shared = Arc::new(MockState {
            ca,
            worker_secret: JoinSecret::generate().unwrap(),
            address: listener.local_addr().unwrap(),
            sessions: sender,
            acks_heartbeats: AtomicBool::new(true),
            log_lines: Mutex::default(),
            logs_published: tokio::sync::Notify::new(),
            joins: Mutex::default(),
            identity_recoveries: AtomicUsize::new(0),
            confirmed_cas: Mutex::default(),
            next_ca: Mutex::default(),
        });
        let incoming = serve_tls(listener, TlsServer::new(&tls, AlpnProtocol::Grpc));
        let service = MockService(shared.clone());
        let server = tokio::spawn(async move {
            tonic::transport::Server::builder()
                .add_service(pb::dispatcher_server::DispatcherServer::new(service.clone()))
                .add_service(ca::ca_server::CaServer::new(service))
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
        Self { shared, sessions, server }
    }

    pub fn address(&self) -> String {
        self.shared.address.to_string()
    }

    pub fn token(&self, role: Role) -> String {
        let secret = self.shared.worker_secret.clone();
        JoinToken { role, ca_digest: self.shared.ca.digest(), secret }.to_string()
    }

    /// Issues a worker identity that was signed `age` ago.
    pub fn issue_identity(&self, node_id: &str, age: Duration, validity: Duration) -> Identity {
        let issued_at = now_unix() - age.as_secs();
        issue_at(&self.shared.ca, Role::Worker, node_id, issued_at, validity)
    }

    /// Returns how often a node with an expired certificate was readmitted.
    pub fn identity_recoveries(&self) -> usize {
        self.shared.identity_recoveries.load(Ordering::SeqCst)
    }

    /// Returns the CA digests of each trust confirmation that a node has sent.
    pub fn confirmed_cas(&self) -> Vec<Vec<String>> {
        self.shared.confirmed_cas.lock().unwrap().clone()
    }

    /// Starts a CA rotation, and returns the trust message for workers, in which both CAs are trusted.
    pub fn rotate_ca(&self) -> pb::Trust {
        let next = ClusterCa::create(CLUSTER_ID, now_unix()).unwrap();
        let old_ca = &self.shared.ca;
        let cas = format!("{}{}", next.cert_pem(), old_ca.cert_pem());
        let cross_cert = old_ca.cross_sign(&next, now_unix()).unwrap();
        *self.shared.next_ca.lock().unwrap() =
            Some((next, format!("{cross_cert}{}", old_ca.cert_pem())));
        pb::Trust { cas, cert_validity_s: 90 * 86_400, confirm: true, ..Default::default() }
    }

    /// Accepts the next session, reads its hello, and sends the welcome.
    pub async fn accept_session(&mut self) -> (MockSession, pb::Hello) {
        let next = tokio::time::timeout(HANG_TIMEOUT, self.sessions.recv());
        let mut session = next.await.expect("timed out waiting for a session").unwrap();
        let hello = session
            .expect_message(|message| match message {
                FromWorker::Hello(hello) => Some(hello),
                other => panic!("hello is not first: {other:?}"),
            })
            .await;
        session
            .send(ToWorker::Welcome(pb::Welcome {
                heartbeat_period_ms: 100,
                lease_ms: 300,
                node_name: "w".into(),
                session_id: "s".into(),
                ..Default::default()
            }))
            .await;
        (session, hello)
    }

    /// Sets whether heartbeats are acknowledged from now on.
    pub fn set_heartbeat_acks(&self, enabled: bool) {
        self.shared.acks_heartbeats.store(enabled, Ordering::SeqCst);
    }

    /// Waits until workers have published at least `count` log lines, and returns them.
    pub async fn await_log_lines(&self, count: usize) -> Vec<pb::LogLine> {
        let wait_for_lines = async {
            loop {
                let published = self.shared.logs_published.notified();
                if self.shared.log_lines.lock().unwrap().len() >= count {
                    return self.shared.log_lines.lock().unwrap().clone();
                }
                published.await;
            }
        };
        tokio::time::timeout(HANG_TIMEOUT, wait_for_lines)
            .await
            .expect("timed out waiting for log lines")
    }
}

impl Drop for MockManager {
    fn drop(&mut self) {
        self.server.abort();
    }
}

fn issue_now(ca: &ClusterCa, role: Role, node_id: &str, validity: Duration) -> Identity {
    issue_at(ca, role, node_id, now_unix(), validity)
}

fn issue_at(
    ca: &ClusterCa,
    role: Role,
    node_id: &str,
    issued_at: u64,
    validity: Duration,
) -> Identity {
    let key = KeyAndCsr::generate().unwrap();
    let subject = Subject { role, node_id: node_id.into(), cluster_id: CLUSTER_ID.into() };
    let chain = ca.sign(key.csr_pem.as_bytes(), &subject, issued_at, validity).unwrap();
    Identity::new(chain, key.key_pem, ca.cert_pem().to_owned()).unwrap()
}

#[derive(Clone)]
struct MockService(Arc<MockState>);

type ManagerMessageStream = Pin<Box<dyn Stream<Item = Result<pb::ManagerMessage, Status>> + Send>>;

#[tonic::async_trait]
impl pb::dispatcher_server::Dispatcher for MockService {
    type FetchArchiveStream = futures::stream::Empty<Result<pb::ArchivePart, Status>>;

    async fn fetch_archive(
        &self,
        _request: Request<pb::FetchArchiveRequest>,
    ) -> Result<Response<Self::FetchArchiveStream>, Status> {
        Err(Status::unimplemented("this manager has no archives"))
    }

    type ServeExecStream = futures::stream::Empty<Result<ExecRequest, Status>>;

    async fn serve_exec(
        &self,
        _request: Request<Streaming<pb::ServeExecRequest>>,
    ) -> Result<Response<Self::ServeExecStream>, Status> {
        Err(Status::unimplemented("this manager has no users"))
    }

    type ServeDockerStream = futures::stream::Empty<Result<pb::ServeDockerResponse, Status>>;

    async fn serve_docker(
        &self,
        _request: Request<tonic::Streaming<pb::ServeDockerRequest>>,
    ) -> Result<Response<Self::ServeDockerStream>, Status> {
        Err(Status::unimplemented("this manager has no Docker API"))
    }

    type ServeConsoleStream = Self::ServeDockerStream;

    async fn serve_console(
        &self,
        _request: Request<tonic::Streaming<pb::ServeDockerRequest>>,
    ) -> Result<Response<Self::ServeConsoleStream>, Status> {
        Err(Status::unimplemented("this manager has no console"))
    }

    async fn find_image_peers(
        &self,
        _: Request<pb::FindImagePeersRequest>,
    ) -> Result<Response<pb::FindImagePeersResponse>, Status> {
        Ok(Response::new(pb::FindImagePeersResponse::default()))
    }

    /// Echoes the request's fields in the response.
    async fn call_hook(
        &self,
        request: Request<pb::CallHookRequest>,
    ) -> Result<Response<pb::CallHookResponse>, Status> {
        let pb::CallHookRequest { service_id, key, tag, wait_ms } = request.into_inner();
        let json = serde_json::json!([service_id, key, tag, wait_ms]).to_string();
        Ok(Response::new(pb::CallHookResponse { status: 202, json }))
    }

    type SessionStream = ManagerMessageStream;

    async fn session(
        &self,
        request: Request<Streaming<pb::WorkerMessage>>,
    ) -> Result<Response<ManagerMessageStream>, Status> {
        let peer = request.extensions().get::<PeerInfo>().and_then(|info| info.peer.clone());
        assert_eq!(peer.map(|peer| peer.role), Some(Role::Worker));
        let mut inbound = request.into_inner();
        let (inbox, from_worker) = mpsc::channel(1024);
        let (to_worker, outbound) = mpsc::channel(64);
        let replies = to_worker.clone();
        let shared = self.0.clone();
        tokio::spawn(async move {
            while let Some(Ok(message)) = inbound.next().await {
                if let Some(FromWorker::Heartbeat(heartbeat)) = &message.item
                    && shared.acks_heartbeats.load(Ordering::SeqCst)
                {
                    let ack = pb::Heard { sequence: heartbeat.sequence };
                    let _ = replies
                        .send(Ok(pb::ManagerMessage { item: Some(ToWorker::Heard(ack)) }))
                        .await;
                }
                if let Some(item) = message.item
                    && inbox.send(item).await.is_err()
                {
                    // The test has dropped the session, which simulates a manager that goes away.
                    let _ = replies.send(Err(Status::unavailable("going away"))).await;
                    return;
                }
            }
        });
        let session = MockSession {
            from_worker,
            to_worker,
            assignment_sequence: 0,
            term: 1,
            buffered_reports: Vec::new(),
            unacked_sequence: 0,
            ingress_error: None,
        };
        self.0.sessions.send(session).await.map_err(|_| Status::unavailable("over"))?;
        Ok(Response::new(Box::pin(ReceiverStream::new(outbound))))
    }

    async fn publish_logs(
        &self,
        request: Request<Streaming<pb::PublishLogsRequest>>,
    ) -> Result<Response<pb::PublishLogsResponse>, Status> {
        let mut stream = request.into_inner();
        while let Some(message) = stream.message().await? {
            self.0.log_lines.lock().unwrap().extend(message.lines);
            self.0.logs_published.notify_waiters();
        }
        Ok(Response::new(pb::PublishLogsResponse {}))
    }
}

#[tonic::async_trait]
impl ca::ca_server::Ca for MockService {
    async fn join(
        &self,
        request: Request<ca::JoinRequest>,
    ) -> Result<Response<ca::JoinResponse>, Status> {
        let request = request.into_inner();
        let token: JoinToken =
            request.token.parse().map_err(|_| Status::invalid_argument("token"))?;
        if !token.secret.matches(&self.0.worker_secret) {
            return Err(Status::unauthenticated("the token was rotated"));
        }
        let attempt = (request.name, request.csr_der.clone());
        let mut joins = self.0.joins.lock().unwrap();
        if !joins.contains(&attempt) {
            joins.push(attempt);
            return Err(ApiError::new(Code::UnknownOutcome, "no answer in time").into());
        }
        drop(joins);
        let node_id = "00000000000w9".to_owned();
        let subject =
            Subject { role: Role::Worker, node_id: node_id.clone(), cluster_id: CLUSTER_ID.into() };
        let chain = self
            .0
            .ca
            .sign(&request.csr_der, &subject, now_unix(), DEFAULT_VALIDITY)
            .map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(ca::JoinResponse {
            node_id,
            cluster_id: CLUSTER_ID.into(),
            chain,
            ca: self.0.ca.cert_pem().to_owned(),
            managers: vec![self.0.address.to_string()],
        }))
    }

    async fn renew(
        &self,
        request: Request<ca::RenewRequest>,
    ) -> Result<Response<ca::RenewResponse>, Status> {
        let peer = request.extensions().get::<PeerInfo>().and_then(|info| info.peer.clone());
        let peer = peer.ok_or_else(|| Status::unauthenticated("no certificate"))?;
        let subject =
            Subject { role: peer.role, node_id: peer.node_id, cluster_id: peer.cluster_id };
        let csr = request.into_inner().csr_der;
        Ok(Response::new(self.sign(&csr, &subject)?))
    }

    async fn log_in(
        &self,
        _: Request<ca::LogInRequest>,
    ) -> Result<Response<ca::LogInResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn recover(
        &self,
        request: Request<ca::RecoverRequest>,
    ) -> Result<Response<ca::RenewResponse>, Status> {
        let client_cert = request.extensions().get::<PeerInfo>().and_then(|info| info.peer.clone());
        assert!(client_cert.is_none(), "the worker presented an expired certificate");
        let request = request.into_inner();
        let message = [b"cluster recover", &request.csr_der[..]].concat();
        let ca_pem = self.0.ca.cert_pem();
        let leaf =
            LeafCertificate::verify(&request.certificate, ca_pem, &message, &request.signature)
                .map_err(|error| Status::unauthenticated(error.to_string()))?;
        self.0.identity_recoveries.fetch_add(1, Ordering::SeqCst);
        Ok(Response::new(self.sign(&request.csr_der, &leaf.subject)?))
    }

    async fn confirm_trust(
        &self,
        request: Request<ca::ConfirmTrustRequest>,
    ) -> Result<Response<ca::ConfirmTrustResponse>, Status> {
        self.0.confirmed_cas.lock().unwrap().push(request.into_inner().ca_digests);
        Ok(Response::new(ca::ConfirmTrustResponse {}))
    }
}

impl MockService {
    fn sign(&self, csr: &[u8], subject: &Subject) -> Result<ca::RenewResponse, Status> {
        let to_status = |error: cluster_identity::CaError| Status::internal(error.to_string());
        let old_ca = &self.0.ca;
        if let Some((next, cross_chain)) = &*self.0.next_ca.lock().unwrap() {
            let chain = next.sign(csr, subject, now_unix(), DEFAULT_VALIDITY).map_err(to_status)?;
            let ca = format!("{}{}", next.cert_pem(), old_ca.cert_pem());
            return Ok(ca::RenewResponse { chain: format!("{chain}{cross_chain}"), ca });
        }
        let chain = old_ca.sign(csr, subject, now_unix(), DEFAULT_VALIDITY).map_err(to_status)?;
        Ok(ca::RenewResponse { chain, ca: old_ca.cert_pem().to_owned() })
    }
}
