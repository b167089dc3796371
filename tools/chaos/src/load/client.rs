//! An API client that uses any reachable manager and records its requests in the history.
//!
//! Each request goes to one random manager. If connecting fails, nothing was sent, so the client tries the next
//! manager. A request is never sent twice; retries of idempotent requests are in `retry`.

mod retry;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use cluster_identity::{ChannelOptions, connect, find_connect_error};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::types::v1 as types;
use cluster_wire::Code;
use cluster_wire::error::code_of;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::LoadState;
use crate::error::Result;
use crate::history::{ClientOp, ObjectKind, ObjectSnapshot, OpOutcome, OpRequest, RejectionReason};

pub(crate) type Control = ControlClient<Channel>;

/// Longer than a manager takes to reject a request that it cannot serve.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(6);
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
pub(crate) const WRITE_ID_LABEL: &str = "chaos-mark";

pub(crate) struct ChaosClient {
    pub shared: std::sync::Arc<LoadState>,
    pub number: u32,
    pub rng: StdRng,
    channels: HashMap<usize, Control>,
}

/// A service or node that was read, with the id and version needed for a conditional write.
#[derive(Clone, Debug)]
pub(crate) struct VersionedObject<T> {
    pub snapshot: ObjectSnapshot,
    pub object: T,
}

/// The reason why a request did not succeed.
#[derive(Debug)]
pub(crate) enum RequestError {
    NeverSent,
    Status(Box<Status>),
    NoResponse,
}

impl ChaosClient {
    pub fn new(shared: std::sync::Arc<LoadState>, number: u32, rng: StdRng) -> Self {
        Self { shared, number, rng, channels: HashMap::new() }
    }

    /// Returns the index and gRPC client of a random reachable manager.
    pub async fn pick_manager(&mut self) -> Option<(usize, Control)> {
        let mut indexes: Vec<usize> = (0..self.shared.managers.len()).collect();
        indexes.shuffle(&mut self.rng);
        for index in indexes {
            if let Some(control) = self.channels.get(&index) {
                return Some((index, control.clone()));
            }
            let options =
                ChannelOptions { connect_timeout: CONNECT_TIMEOUT, ..ChannelOptions::default() };
            let address = &self.shared.managers[index];
            if let Ok(channel) = connect(address, &self.shared.tls, &options).await {
                let control = ControlClient::new(channel);
                self.channels.insert(index, control.clone());
                return Some((index, control));
            }
        }
        None
    }

    pub fn drop_connection(&mut self, index: usize) {
        self.channels.remove(&index);
    }

    pub async fn send_once<Q, A>(
        &mut self,
        request: Q,
        send: impl AsyncFnOnce(Control, Q) -> Result<Response<A>, Status>,
    ) -> Result<A, RequestError> {
        let Some((index, control)) = self.pick_manager().await else {
            return Err(RequestError::NeverSent);
        };
        let response = tokio::time::timeout(REQUEST_TIMEOUT, send(control, request)).await;
        match response {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => {
                self.drop_connection(index);
                Err(RequestError::Status(Box::new(status)))
            }
            Err(_) => {
                self.drop_connection(index);
                Err(RequestError::NoResponse)
            }
        }
    }

    fn record(&self, invoked: u64, call: OpRequest, outcome: OpOutcome) {
        let op = ClientOp {
            client: self.number,
            invoked,
            returned: self.shared.now(),
            request: call,
            outcome,
        };
        self.shared.lock().history.ops.push(op);
    }

    pub async fn create(
        &mut self,
        mut spec: types::ServiceSpec,
    ) -> Result<pb::CreateServiceResponse, RequestError> {
        let (write_id, label) = self.shared.new_write_id();
        spec.labels.insert(WRITE_ID_LABEL.to_owned(), label);
        let call = OpRequest::Create { name: spec.name.clone(), write_id };
        let invoked = self.shared.now();
        let request = pb::CreateServiceRequest { spec: Some(spec), ..Default::default() };
        let response = Box::pin(self.send_once(request, async |mut control: Control, request| {
            control.create_service(request).await
        }))
        .await;
        let outcome = match &response {
            Ok(reply) => OpOutcome::Created { id: reply.id.clone(), version: reply.version },
            Err(error) => classify_error(error),
        };
        self.record(invoked, call, outcome);
        response
    }

    pub async fn update(
        &mut self,
        read: &VersionedObject<types::Service>,
        mut spec: types::ServiceSpec,
    ) {
        let (write_id, label) = self.shared.new_write_id();
        spec.labels.insert(WRITE_ID_LABEL.to_owned(), label);
        let (id, version) = (read.snapshot.id.clone(), read.snapshot.version);
        let call = OpRequest::Update {
            kind: ObjectKind::Service,
            id: id.clone(),
            read_version: version,
            write_id,
        };
        let invoked = self.shared.now();
        let request =
            pb::UpdateServiceRequest { id, version, spec: Some(spec), ..Default::default() };
        let response = Box::pin(self.send_once(request, async |mut control: Control, request| {
            control.update_service(request).await
        }))
        .await;
        let outcome = match &response {
            Ok(reply) => OpOutcome::Updated { version: reply.version },
            Err(error) => classify_error(error),
        };
        self.record(invoked, call, outcome);
    }

    pub async fn remove(&mut self, read: &VersionedObject<types::Service>) {
        let (id, version) = (read.snapshot.id.clone(), read.snapshot.version);
        let call = OpRequest::Remove { id: id.clone(), read_version: version };
        let invoked = self.shared.now();
        let request = pb::RemoveServiceRequest { service: id.clone(), version: Some(version) };
        let response = Box::pin(self.send_once(request, async |mut control: Control, request| {
            control.remove_service(request).await
        }))
        .await;
        let outcome = match &response {
            Ok(_) => OpOutcome::Removed,
            Err(error) => classify_error(error),
        };
        if outcome == OpOutcome::Removed {
            self.shared.lock().removed.insert(id, Instant::now());
        }
        self.record(invoked, call, outcome);
    }

    /// Reads a service. Returns `Ok(None)` if it does not exist.
    pub async fn read(
        &mut self,
        name: &str,
    ) -> Result<Option<VersionedObject<types::Service>>, RequestError> {
        let call = OpRequest::Read { kind: ObjectKind::Service, name: name.to_owned() };
        let invoked = self.shared.now();
        let request = pb::GetServiceRequest { service: name.to_owned(), stale: false };
        let response = Box::pin(self.send_once(request, async |mut control: Control, request| {
            control.get_service(request).await
        }))
        .await;
        let read = response.and_then(|response| {
            let index = response.index;
            let service = response.service.ok_or(RequestError::NoResponse)?;
            let write_id = self.write_id_of(&service);
            let snapshot = ObjectSnapshot {
                id: service.id.clone(),
                version: service.version,
                write_id,
                index,
            };
            Ok(VersionedObject { snapshot, object: service })
        });
        self.record_read(invoked, call, read)
    }

    pub async fn read_node(
        &mut self,
        name: &str,
    ) -> Result<Option<VersionedObject<types::Node>>, RequestError> {
        let call = OpRequest::Read { kind: ObjectKind::Node, name: name.to_owned() };
        let invoked = self.shared.now();
        let request = pb::GetNodeRequest { node: name.to_owned(), stale: false };
        let response = Box::pin(self.send_once(request, async |mut control: Control, request| {
            control.get_node(request).await
        }))
        .await;
        let read = response.and_then(|response| {
            let index = response.index;
            let node = response.node.ok_or(RequestError::NoResponse)?;
            let write_id = self.shared.parse_write_id(node.labels.get(WRITE_ID_LABEL));
            let snapshot =
                ObjectSnapshot { id: node.id.clone(), version: node.version, write_id, index };
            Ok(VersionedObject { snapshot, object: node })
        });
        self.record_read(invoked, call, read)
    }

    fn record_read<T>(
        &self,
        invoked: u64,
        call: OpRequest,
        read: Result<VersionedObject<T>, RequestError>,
    ) -> Result<Option<VersionedObject<T>>, RequestError> {
        let (recorded, read) = match read {
            Ok(read) => (OpOutcome::Found(read.snapshot.clone()), Ok(Some(read))),
            Err(error)
                if classify_error(&error) == OpOutcome::Rejected(RejectionReason::NotFound) =>
            {
                (OpOutcome::Missing, Ok(None))
            }
            Err(error) => (classify_error(&error), Err(error)),
        };
        self.record(invoked, call, recorded);
        read
    }

    /// Sets a node's availability, unless the node has changed since it was read.
    pub async fn set_availability(
        &mut self,
        read: &VersionedObject<types::Node>,
        availability: &str,
    ) -> bool {
        let (write_id, label) = self.shared.new_write_id();
        let (id, version) = (read.snapshot.id.clone(), read.snapshot.version);
        let call = OpRequest::Update {
            kind: ObjectKind::Node,
            id: id.clone(),
            read_version: version,
            write_id,
        };
        let mut labels = read.object.labels.clone();
        labels.insert(WRITE_ID_LABEL.to_owned(), label);
        let invoked = self.shared.now();
        let request = pb::UpdateNodeRequest {
            id,
            version,
            availability: availability.to_owned(),
            labels,
            ..Default::default()
        };
        let response = Box::pin(self.send_once(request, async |mut control: Control, request| {
            control.update_node(request).await
        }))
        .await;
        let outcome = match &response {
            Ok(reply) => OpOutcome::Updated { version: reply.version },
            Err(error) => classify_error(error),
        };
        self.record(invoked, call, outcome);
        response.is_ok()
    }

    pub fn write_id_of(&self, service: &types::Service) -> u64 {
        let labels = service.spec.as_ref().map(|spec| &spec.labels);
        self.shared.parse_write_id(labels.and_then(|labels| labels.get(WRITE_ID_LABEL)))
    }

    pub async fn sleep_random(&mut self, millis: std::ops::Range<u64>) {
        let delay = self.rng.random_range(millis);
        tokio::time::sleep(Duration::from_millis(delay)).await;
    }

    /// Like `sleep_random`, but returns early when the writers are stopped.
    pub async fn sleep_unless_quiescing(&mut self, millis: std::ops::Range<u64>) {
        let deadline = Instant::now() + Duration::from_millis(self.rng.random_range(millis));
        while !self.shared.is_quiescing() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Maps an error to an outcome. Only an error that guarantees that nothing changed counts as a rejection.
pub(crate) fn classify_error(error: &RequestError) -> OpOutcome {
    let status = match error {
        RequestError::NeverSent => return OpOutcome::Rejected(RejectionReason::Unavailable),
        RequestError::NoResponse => return OpOutcome::Unknown,
        RequestError::Status(status) => status,
    };
    if find_connect_error(status.as_ref()).is_some() {
        return OpOutcome::Rejected(RejectionReason::Unavailable);
    }
    match code_of(status) {
        None | Some(Code::UnknownOutcome | Code::Internal) => OpOutcome::Unknown,
        Some(Code::VersionMoved) => OpOutcome::Rejected(RejectionReason::VersionConflict),
        Some(Code::NotFound) => OpOutcome::Rejected(RejectionReason::NotFound),
        Some(Code::NameTaken) => OpOutcome::Rejected(RejectionReason::NameTaken),
        Some(Code::NoLeader | Code::Stopping | Code::Busy) => {
            OpOutcome::Rejected(RejectionReason::Unavailable)
        }
        Some(code) => OpOutcome::Rejected(RejectionReason::Other(code.as_str())),
    }
}

#[cfg(test)]
mod tests {
    use cluster_wire::ApiError;

    use super::*;

    fn from_status(status: Status) -> OpOutcome {
        classify_error(&RequestError::Status(Box::new(status)))
    }

    #[test]
    fn only_definite_failures_count_as_rejections() {
        let from_code = |code| from_status(ApiError::new(code, "message").into());
        assert_eq!(
            from_code(Code::VersionMoved),
            OpOutcome::Rejected(RejectionReason::VersionConflict)
        );
        assert_eq!(from_code(Code::NoLeader), OpOutcome::Rejected(RejectionReason::Unavailable));
        assert_eq!(
            from_code(Code::PortTaken),
            OpOutcome::Rejected(RejectionReason::Other("E0104"))
        );
        assert_eq!(from_code(Code::UnknownOutcome), OpOutcome::Unknown);
        assert_eq!(from_code(Code::Internal), OpOutcome::Unknown);
        assert_eq!(from_status(Status::unavailable("the connection broke")), OpOutcome::Unknown);
        assert_eq!(classify_error(&RequestError::NoResponse), OpOutcome::Unknown);
        assert_eq!(
            classify_error(&RequestError::NeverSent),
            OpOutcome::Rejected(RejectionReason::Unavailable)
        );
    }
}
