//! A scripted manager, over real mutual TLS on a loopback port.
//!
//! The manager records every request: `manager.received::<RemoveNodeRequest>()`. A [`ManagerScript`] holds the
//! responses, and [`ManagerScript::with_handler`] adds a response that only a single test needs.

use std::any::Any;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster_identity::{AlpnProtocol, ClusterCa, Role, TlsIdentity, TlsServer, serve_tls};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_server::{Control, ControlServer};
use cluster_pb::control::v1::exec_request::Item as ToTask;
use cluster_pb::control::v1::exec_response::Item as FromTask;
use cluster_pb::types::v1 as types;
use cluster_wire::{ApiError, Code, time, version};
use futures::{Stream, StreamExt, stream};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use super::member;

type AnyMessage = Box<dyn Any + Send>;
/// A handler that returns a response if the request has the type that it handles.
type RequestHandler = Box<dyn FnMut(&dyn Any) -> Option<AnyMessage> + Send>;

/// The responses of the fake manager, and the requests that it received.
#[derive(Default)]
pub struct ManagerScript {
    /// The error for every request, when set.
    pub fail: Option<ApiError>,
    /// Number of initial requests to reject as busy.
    pub busy_responses: usize,
    /// Never respond.
    pub unresponsive: bool,
    /// Omit the feature version header, as the first release does.
    pub is_first_release: bool,
    /// The feature version to report instead of the current one.
    pub feature_version: Option<cluster_model::ClusterVersion>,
    /// The cluster time to report; `None` omits the header.
    pub time_ms: Option<u64>,
    pub service: pb::GetServiceResponse,
    pub queue: Vec<pb::QueuedChange>,
    pub tasks: pb::ListTasksResponse,
    pub nodes: Vec<types::Node>,
    pub watch: Vec<pb::WatchServiceResponse>,
    /// A further response of each watch, and the time after which it is sent.
    pub delayed_watch: Option<(Duration, pb::WatchServiceResponse)>,
    /// Ends a watch after its last response, as if the service had been removed. Later requests fail with "not found".
    pub watch_ends: bool,
    /// Number of initial watches that end without a response, as when a manager stops.
    pub aborted_watches: usize,
    pub logs: Vec<pb::LogsResponse>,
    /// The accepted create requests. Their services appear in later lists.
    pub created: Vec<pb::CreateServiceRequest>,
    pub security: pb::GetSecurityResponse,
    pub cluster: pb::GetClusterResponse,
    pub revisions: Vec<types::Revision>,
    pub explanation: pb::ExplainResponse,
    pub forecast: pb::ForecastResponse,
    /// Successive responses of `get_node`; the last one repeats. If this is empty, the first entry of `nodes` is
    /// returned.
    pub node_sequence: Vec<types::Node>,
    pub request_count: usize,
    pub managers: pb::ListManagersResponse,
    pub snapshot: Vec<pb::SaveSnapshotResponse>,
    pub logins: Vec<pb::RegistryLogin>,
    pub log_targets: pb::ListLogTargetsResponse,
    pub networks: Vec<pb::Network>,
    pub volumes: Vec<pb::Volume>,
    pub files: Vec<pb::StoredFile>,
    pub images: Vec<pb::NodeImages>,
    /// The responses that an exec session sends, which simulate the program that it runs.
    pub program: Vec<pb::ExecResponse>,
    pub handlers: Vec<RequestHandler>,
    pub received: Vec<AnyMessage>,
}

impl ManagerScript {
    /// Overrides the response to requests of this type. The last override wins.
    #[must_use]
    pub fn with_handler<Q: 'static, A: Send + 'static>(
        mut self,
        mut handler: impl FnMut(&Q) -> Result<A, ApiError> + Send + 'static,
    ) -> Self {
        self.handlers.push(Box::new(move |request: &dyn Any| {
            let response: AnyMessage = Box::new(handler(request.downcast_ref::<Q>()?));
            Some(response)
        }));
        self
    }

    #[must_use]
    pub fn with_failure<Q: 'static, A: Send + 'static>(self, failure: ApiError) -> Self {
        self.with_handler(move |_: &Q| Err::<A, ApiError>(failure.clone()))
    }

    fn run_handler<A: 'static>(&mut self, request: &dyn Any) -> Option<Result<A, ApiError>> {
        let response = self.handlers.iter_mut().rev().find_map(|handler| handler(request))?;
        Some(*response.downcast().expect("the handler's response type matches the request"))
    }

    fn services(&self, is_first_page: bool) -> Vec<types::Service> {
        let created = self.created.iter().filter(|_| is_first_page).map(|request| types::Service {
            id: "s1".into(),
            spec: request.spec.clone(),
            routing: request.routing.clone(),
            revision: 1,
            ..Default::default()
        });
        self.service.service.clone().into_iter().chain(created).collect()
    }
}

/// A manager that serves a script until it is dropped.
pub struct FakeManager {
    pub address: SocketAddr,
    pub script: Arc<Mutex<ManagerScript>>,
    _runtime: Runtime,
}

impl FakeManager {
    pub fn start(ca: &ClusterCa, script: ManagerScript) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let script = Arc::new(Mutex::new(script));
        let identity = TlsIdentity::new(member(ca, Role::Manager, "manager1")).unwrap();
        let service = ControlServer::new(Fake(Arc::clone(&script)));
        let address = runtime.block_on(async move {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap();
            let incoming = serve_tls(listener, TlsServer::new(&identity, AlpnProtocol::Grpc));
            tokio::spawn(Server::builder().add_service(service).serve_with_incoming(incoming));
            address
        });
        Self { address, script, _runtime: runtime }
    }

    /// Returns all received requests of one type, oldest first.
    pub fn received<Q: Clone + 'static>(&self) -> Vec<Q> {
        let script = self.script.lock().unwrap();
        script.received.iter().filter_map(|request| request.downcast_ref().cloned()).collect()
    }
}

/// The gRPC service behind [`FakeManager`]. In its methods, `Q` is the request type and `A` the response type.
struct Fake(Arc<Mutex<ManagerScript>>);

type Streamed<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

fn streamed<T: Send + 'static>(items: Vec<T>) -> Streamed<T> {
    Box::pin(stream::iter(items.into_iter().map(Ok)))
}

impl Fake {
    /// Records the request, and returns the default response unless the script overrides it.
    async fn answer<Q: Send + 'static, A: 'static>(
        &self,
        request: Q,
        default_handler: impl FnOnce(&mut ManagerScript, &Q) -> A + Send,
    ) -> Result<Response<A>, Status> {
        {
            let mut script = self.0.lock().unwrap();
            script.request_count += 1;
            if script.busy_responses > 0 {
                script.busy_responses -= 1;
                return Err(ApiError::new(Code::Busy, "overloaded").into());
            }
            if let Some(failure) = script.fail.clone() {
                return Err(failure.into());
            }
            if !script.unresponsive {
                let response = match script.run_handler(&request) {
                    Some(result) => result.map_err(Status::from),
                    None => Ok(default_handler(&mut script, &request)),
                };
                script.received.push(Box::new(request));
                let mut response = Response::new(response?);
                if let Some(now_ms) = script.time_ms {
                    response.metadata_mut().insert(time::HEADER, now_ms.into());
                }
                if !script.is_first_release {
                    let feature_version =
                        script.feature_version.unwrap_or(cluster_model::ClusterVersion::CURRENT);
                    response
                        .metadata_mut()
                        .insert(version::HEADER, u32::from(feature_version).into());
                }
                return Ok(response);
            }
        }
        std::future::pending().await
    }
}

/// Implements the `Control` service. The macro takes one entry for each unary RPC, and defines the streaming RPCs
/// itself.
macro_rules! impl_control {
    ($($call:ident($request:ident) -> $response:ident: $answer:expr;)*) => {
        #[tonic::async_trait]
        impl Control for Fake {
            type WatchServiceStream = Streamed<pb::WatchServiceResponse>;
            type WatchStream = Streamed<pb::WatchResponse>;
            type LogsStream = Streamed<pb::LogsResponse>;
            type SaveSnapshotStream = Streamed<pb::SaveSnapshotResponse>;
            type LoadImagesStream = Streamed<pb::LoadImagesResponse>;
            type ExecStream = Streamed<pb::ExecResponse>;

            $(async fn $call(
                &self,
                request: Request<pb::$request>,
            ) -> Result<Response<pb::$response>, Status> {
                self.answer(request.into_inner(), $answer).await
            })*

            async fn watch_service(
                &self,
                request: Request<pb::WatchServiceRequest>,
            ) -> Result<Response<Self::WatchServiceStream>, Status> {
                self.answer(request.into_inner(), |script, _| watch(script)).await
            }

            async fn watch(&self, _: Request<pb::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
                Err(cluster_wire::error::unknown_rpc("Watch").into())
            }

            async fn logs(
                &self,
                request: Request<pb::LogsRequest>,
            ) -> Result<Response<Self::LogsStream>, Status> {
                let request = request.into_inner();
                // Managers accept only task ids, not names such as `web.1`.
                if request.service.contains('.') || request.task.contains('.') {
                    return Err(ApiError::not_found("task", &request.task).into());
                }
                self.answer(request, |script, _| streamed(script.logs.clone())).await
            }

            async fn save_snapshot(
                &self,
                request: Request<pb::SaveSnapshotRequest>,
            ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
                self.answer(request.into_inner(), |script, _| streamed(script.snapshot.clone())).await
            }

            /// Records the archive as a single request, with all chunks concatenated.
            async fn load_images(
                &self,
                request: Request<Streaming<pb::LoadImagesRequest>>,
            ) -> Result<Response<Self::LoadImagesStream>, Status> {
                let mut parts = request.into_inner();
                let mut whole = pb::LoadImagesRequest::default();
                while let Some(part) = parts.message().await? {
                    whole.chunk.extend(part.chunk);
                    whole.node.push_str(&part.node);
                }
                let loaded = |node| pb::LoadImagesResponse { node: Some(node) };
                self.answer(whole, |script, _| {
                    streamed(script.images.iter().cloned().map(loaded).collect())
                })
                .await
            }

            async fn exec(
                &self,
                request: Request<Streaming<pb::ExecRequest>>,
            ) -> Result<Response<Self::ExecStream>, Status> {
                let mut said = request.into_inner();
                let first = said.message().await?.and_then(|request| request.item);
                let Some(ToTask::Start(start)) = first else { return Err(Status::internal("no start")) };
                let reads = start.input;
                let program = self.answer(start, |script, _| script.program.clone()).await?;
                Ok(program.map(|program| run(program, reads.then_some(said))))
            }
        }
    };
}

fn watch(script: &mut ManagerScript) -> Streamed<pb::WatchServiceResponse> {
    let delayed = stream::iter(script.delayed_watch.clone()).then(|(delay, response)| async move {
        tokio::time::sleep(delay).await;
        Ok(response)
    });
    let responses: Streamed<_> = Box::pin(streamed(script.watch.clone()).chain(delayed));
    if script.aborted_watches > 0 {
        script.aborted_watches -= 1;
        Box::pin(stream::empty())
    } else if script.watch_ends {
        script.fail = Some(ApiError::not_found("service", "s1"));
        responses
    } else {
        Box::pin(responses.chain(stream::pending()))
    }
}

/// Simulates an exec session: echoes the input, if any, and then sends the scripted responses. `Credit` is flow
/// control: it allows the client to send that many more bytes.
fn run(
    scripted: Vec<pb::ExecResponse>,
    input: Option<Streaming<pb::ExecRequest>>,
) -> Streamed<pb::ExecResponse> {
    let scripted = streamed(scripted);
    let Some(input) = input else { return scripted };
    let response = |item| Ok(pb::ExecResponse { item: Some(item) });
    let echo = stream::unfold(input, move |mut input| async move {
        let bytes = match input.message().await.ok()??.item? {
            ToTask::Input(bytes) => bytes,
            _ => return None,
        };
        let length = bytes.len() as u64;
        let responses = [response(FromTask::Credit(length)), response(FromTask::Stdout(bytes))];
        Some((stream::iter(responses), input))
    });
    let credit = stream::iter([response(FromTask::Credit(1000))]);
    Box::pin(credit.chain(echo.flatten()).chain(scripted))
}

impl_control! {
    get_stack(GetStackRequest) -> GetStackResponse: |_, _| Default::default();
    read_stack_source(ReadStackSourceRequest) -> ReadStackSourceResponse: |_, _| Default::default();
    list_branches(ListBranchesRequest) -> ListBranchesResponse: |_, _| Default::default();
    set_branch_policy(SetBranchPolicyRequest) -> SetBranchPolicyResponse: |_, _| Default::default();
    deploy_branch(DeployBranchRequest) -> DeployBranchResponse: |_, _| Default::default();
    remove_branch(RemoveBranchRequest) -> RemoveBranchResponse: |_, _| Default::default();
    record_deploy(RecordDeployRequest) -> RecordDeployResponse: |_, _| Default::default();
    require_isolation(RequireIsolationRequest) -> RequireIsolationResponse: |_, _| Default::default();
    create_service(CreateServiceRequest) -> CreateServiceResponse: |script, request| {
        let is_replaced = |existing: &types::Service| {
            request.replaces.as_ref().is_some_and(|replaced| replaced.id == existing.id)
        };
        script.service.service = script.service.service.take().filter(|existing| !is_replaced(existing));
        script.created.push(request.clone());
        pb::CreateServiceResponse { id: "s1".into(), version: 5, ..Default::default() }
    };
    update_service(UpdateServiceRequest) -> UpdateServiceResponse: |_, _| {
        pb::UpdateServiceResponse { version: 6, ..Default::default() }
    };
    remove_service(RemoveServiceRequest) -> RemoveServiceResponse: |script, request| {
        let name = &request.service;
        script.service.service = script.service.service.take().filter(|existing| existing.id != *name);
        pb::RemoveServiceResponse { id: format!("id-of-{name}"), warnings: Vec::new() }
    };
    list_queued_changes(ListQueuedChangesRequest) -> ListQueuedChangesResponse: |script, _| {
        pb::ListQueuedChangesResponse { changes: script.queue.clone(), index: 1 }
    };
    withdraw_queued_changes(WithdrawQueuedChangesRequest) -> WithdrawQueuedChangesResponse: |script, request| {
        script.queue.retain(|queued| !request.changes.contains_key(&queued.service));
        pb::WithdrawQueuedChangesResponse { withdrawn: u32::try_from(request.changes.len()).unwrap() }
    };
    get_service(GetServiceRequest) -> GetServiceResponse: |script, _| script.service.clone();
    list_services(ListServicesRequest) -> ListServicesResponse: |script, request| {
        // The list always has two pages.
        let is_first = request.after.is_empty();
        let next = if is_first { "web".into() } else { String::new() };
        pb::ListServicesResponse { services: script.services(is_first), index: 1, next }
    };
    list_tasks(ListTasksRequest) -> ListTasksResponse: |script, _| script.tasks.clone();
    list_nodes(ListNodesRequest) -> ListNodesResponse: |script, _| {
        pb::ListNodesResponse { nodes: script.nodes.clone(), index: 1, next: String::new() }
    };
    get_node(GetNodeRequest) -> GetNodeResponse: |script, _| {
        let node = match script.node_sequence.len() {
            0 => script.nodes.first().cloned(),
            1 => script.node_sequence.first().cloned(),
            _ => Some(script.node_sequence.remove(0)),
        };
        pb::GetNodeResponse { node, index: 1 }
    };
    update_node(UpdateNodeRequest) -> UpdateNodeResponse: |_, _| {
        pb::UpdateNodeResponse { version: 2 }
    };
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse: |_, request| {
        pb::RemoveNodeResponse { id: request.node.clone(), ..Default::default() }
    };
    get_cluster(GetClusterRequest) -> GetClusterResponse: |script, _| {
        let manager = pb::ManagerStatus { address: "10.0.0.1:7100".into(), ..Default::default() };
        pb::GetClusterResponse { id: "c1".into(), managers: vec![manager], ..script.cluster.clone() }
    };
    get_token(GetTokenRequest) -> GetTokenResponse: |_, request| {
        pb::GetTokenResponse { token: format!("CLUSTER-1-{}-x-y", request.role) }
    };
    roll_back_service(RollBackServiceRequest) -> RollBackServiceResponse: |_, _| {
        pb::RollBackServiceResponse { version: 6, revision: 1 }
    };
    steer_rollout(SteerRolloutRequest) -> SteerRolloutResponse: |_, request| {
        pb::SteerRolloutResponse { id: request.service.clone(), version: 7 }
    };
    list_revisions(ListRevisionsRequest) -> ListRevisionsResponse: |script, _| {
        let revisions = script.revisions.clone();
        pb::ListRevisionsResponse { service_id: "s1".into(), revisions, index: 1 }
    };
    update_cluster(UpdateClusterRequest) -> UpdateClusterResponse: |_, _| pb::UpdateClusterResponse {};
    explain(ExplainRequest) -> ExplainResponse: |script, _| script.explanation.clone();
    forecast(ForecastRequest) -> ForecastResponse: |script, _| script.forecast.clone();
    list_managers(ListManagersRequest) -> ListManagersResponse: |script, _| script.managers.clone();
    change_manager(ChangeManagerRequest) -> ChangeManagerResponse: |_, request| {
        let name = request.manager.clone();
        pb::ChangeManagerResponse { id: format!("id-{name}"), name, done: "done".into() }
    };
    get_security(GetSecurityRequest) -> GetSecurityResponse: |script, _| script.security.clone();
    update_security(UpdateSecurityRequest) -> UpdateSecurityResponse: |_, _| {
        pb::UpdateSecurityResponse { unlock_key: "CLUSTER-UNLOCK-1-x".into() }
    };
    get_unlock_key(GetUnlockKeyRequest) -> GetUnlockKeyResponse: |_, _| {
        pb::GetUnlockKeyResponse { unlock_key: "CLUSTER-UNLOCK-1-x".into() }
    };
    rotate_ca(RotateCaRequest) -> RotateCaResponse: |_, _| pb::RotateCaResponse {};
    create_user(CreateUserRequest) -> CreateUserResponse: |_, _| pb::CreateUserResponse::default();
    list_users(ListUsersRequest) -> ListUsersResponse: |_, _| pb::ListUsersResponse::default();
    revoke_user(RevokeUserRequest) -> RevokeUserResponse: |_, _| pb::RevokeUserResponse {};
    update_user(UpdateUserRequest) -> UpdateUserResponse: |_, _| Default::default();
    invite_user(InviteUserRequest) -> InviteUserResponse: |_, _| Default::default();
    get_caller(GetCallerRequest) -> GetCallerResponse: |_, _| Default::default();
    check_changes(ChangeSet) -> CheckChangesResponse: |_, _| Default::default();
    create_proposal(CreateProposalRequest) -> CreateProposalResponse: |_, _| Default::default();
    list_proposals(ListProposalsRequest) -> ListProposalsResponse: |_, _| Default::default();
    get_proposal(GetProposalRequest) -> GetProposalResponse: |script, _| {
        pb::GetProposalResponse { forecast: Some(script.forecast.clone()), disruptions: vec!["web.2 stops".into()], ..Default::default() }
    };
    decide_proposal(DecideProposalRequest) -> DecideProposalResponse: |_, _| Default::default();
    list_logins(ListLoginsRequest) -> ListLoginsResponse: |script, _| {
        pb::ListLoginsResponse { logins: script.logins.clone(), index: 1 }
    };
    set_login(SetLoginRequest) -> SetLoginResponse: |_, _| pb::SetLoginResponse {};
    create_log_target(CreateLogTargetRequest) -> CreateLogTargetResponse: |_, _| Default::default();
    list_log_targets(ListLogTargetsRequest) -> ListLogTargetsResponse: |script, _| script.log_targets.clone();
    remove_log_target(RemoveLogTargetRequest) -> RemoveLogTargetResponse: |_, _| Default::default();
    list_volumes(ListVolumesRequest) -> ListVolumesResponse: |script, _| {
        pb::ListVolumesResponse { volumes: script.volumes.clone(), index: 1 }
    };
    create_volume(CreateVolumeRequest) -> CreateVolumeResponse: |_, _| pb::CreateVolumeResponse {};
    update_volume(UpdateVolumeRequest) -> UpdateVolumeResponse: |_, _| pb::UpdateVolumeResponse {};
    remove_volume(RemoveVolumeRequest) -> RemoveVolumeResponse: |_, _| pb::RemoveVolumeResponse {};
    move_volume(MoveVolumeRequest) -> MoveVolumeResponse: |script, request| {
        let others = script.volumes.iter().filter(|volume| volume.name != request.volume);
        pb::MoveVolumeResponse {
            part: format!("{}/{}", request.volume, request.part),
            companions: others.map(|volume| format!("{}/{}", volume.name, request.part)).collect(),
            home: "worker-2".into(),
        }
    };
    reset_volume(ResetVolumeRequest) -> ResetVolumeResponse: |_, _| {
        pb::ResetVolumeResponse { part: "db/1".into() }
    };
    list_files(ListFilesRequest) -> ListFilesResponse: |script, _| {
        pb::ListFilesResponse { files: script.files.clone(), index: 1 }
    };
    create_file(CreateFileRequest) -> CreateFileResponse: |_, _| pb::CreateFileResponse {};
    update_file(UpdateFileRequest) -> UpdateFileResponse: |_, _| {
        let (rolling, left) = (vec!["db".into()], vec!["web".into()]);
        pb::UpdateFileResponse { version: 2, rolling, left }
    };
    label_file(LabelFileRequest) -> LabelFileResponse: |_, _| pb::LabelFileResponse {};
    inspect_image(InspectImageRequest) -> InspectImageResponse: |_, _| pb::InspectImageResponse::default();
    resolve_image(ResolveImageRequest) -> ResolveImageResponse: |_, _| pb::ResolveImageResponse::default();
    remove_file(RemoveFileRequest) -> RemoveFileResponse: |_, _| pb::RemoveFileResponse {};
    read_config(ReadConfigRequest) -> ReadConfigResponse: |_, _| {
        pb::ReadConfigResponse { content: b"debug=1".to_vec() }
    };
    list_networks(ListNetworksRequest) -> ListNetworksResponse: |script, _| {
        pb::ListNetworksResponse { networks: script.networks.clone(), index: 1 }
    };
    create_network(CreateNetworkRequest) -> CreateNetworkResponse: |_, _| {
        let encrypted = Some(true);
        pb::CreateNetworkResponse { id: "n1".into(), encrypted, warnings: Vec::new() }
    };
    update_network(UpdateNetworkRequest) -> UpdateNetworkResponse: |script, request| {
        let mut network = script.networks.iter_mut();
        if let Some(network) = network.find(|network| network.name == request.network) {
            network.subnets.extend(request.add_subnets.clone());
        }
        pb::UpdateNetworkResponse {}
    };
    remove_network(RemoveNetworkRequest) -> RemoveNetworkResponse: |script, request| {
        script.networks.retain(|network| network.name != request.network);
        pb::RemoveNetworkResponse {}
    };
    get_history(GetHistoryRequest) -> GetHistoryResponse: |_, _| Default::default();
    get_usage(GetUsageRequest) -> GetUsageResponse: |_, _| Default::default();
    list_routes(ListRoutesRequest) -> ListRoutesResponse: |_, _| Default::default();
    pause_host(PauseHostRequest) -> PauseHostResponse: |_, _| pb::PauseHostResponse {};
    set_route_certificate(SetRouteCertificateRequest) -> SetRouteCertificateResponse: |_, _| Default::default();
    retry_route_certificate(RetryRouteCertificateRequest) -> RetryRouteCertificateResponse: |_, _| Default::default();
    get_route_ca(GetRouteCaRequest) -> GetRouteCaResponse: |_, _| pb::GetRouteCaResponse { certificate: "PEM\n".into() };
    rotate_route_ca(RotateRouteCaRequest) -> RotateRouteCaResponse: |_, _| pb::RotateRouteCaResponse { certificate: "NEW\n".into() };
    plan_dns_records(PlanDnsRecordsRequest) -> PlanDnsRecordsResponse: |_, _| Default::default();
    claim_host(ClaimHostRequest) -> ClaimHostResponse: |_, _| Default::default();
    rebalance(RebalanceRequest) -> RebalanceResponse: |_, _| Default::default();
    change_maintenance(ChangeMaintenanceRequest) -> ChangeMaintenanceResponse: |_, _| Default::default();
    rotate_acme_keys(RotateAcmeKeysRequest) -> RotateAcmeKeysResponse: |_, _| Default::default();
    get_ingress_settings(GetIngressSettingsRequest) -> GetIngressSettingsResponse: |_, _| Default::default();
    update_ingress_settings(UpdateIngressSettingsRequest) -> UpdateIngressSettingsResponse: |_, _| Default::default();
    finish_volume(FinishVolumeRequest) -> FinishVolumeResponse: |_, _| Default::default();
    back_up_volume(BackUpVolumeRequest) -> BackUpVolumeResponse: |_, _| Default::default();
    list_backups(ListBackupsRequest) -> ListBackupsResponse: |_, _| Default::default();
    restore_volume(RestoreVolumeRequest) -> RestoreVolumeResponse: |_, _| Default::default();
    cancel_restore(CancelRestoreRequest) -> CancelRestoreResponse: |_, _| Default::default();
    remove_set_aside(RemoveSetAsideRequest) -> RemoveSetAsideResponse: |_, _| Default::default();
    take_over_volume(TakeOverVolumeRequest) -> TakeOverVolumeResponse: |_, _| Default::default();
    roll_back_data(RollBackDataRequest) -> RollBackDataResponse: |_, _| Default::default();
    get_data_settings(GetDataSettingsRequest) -> GetDataSettingsResponse: |_, _| Default::default();
    update_data_settings(UpdateDataSettingsRequest) -> UpdateDataSettingsResponse: |_, _| Default::default();
    list_warnings(ListWarningsRequest) -> ListWarningsResponse: |_, _| Default::default();
    list_alerts(ListAlertsRequest) -> ListAlertsResponse: |_, _| Default::default();
    create_alert_target(CreateAlertTargetRequest) -> CreateAlertTargetResponse: |_, _| Default::default();
    remove_alert_target(RemoveAlertTargetRequest) -> RemoveAlertTargetResponse: |_, _| Default::default();
    test_alert_target(TestAlertTargetRequest) -> TestAlertTargetResponse: |_, _| Default::default();
    update_mail_settings(UpdateMailSettingsRequest) -> UpdateMailSettingsResponse: |_, _| Default::default();
    get_backup_key(GetBackupKeyRequest) -> GetBackupKeyResponse: |_, _| Default::default();
    get_scraping(GetScrapingRequest) -> GetScrapingResponse: |_, _| Default::default();
    update_scraping(UpdateScrapingRequest) -> UpdateScrapingResponse: |_, _| Default::default();
    set_hook(SetHookRequest) -> SetHookResponse: |_, _| pb::SetHookResponse { url: "https://a.test/KEY".into() };
    list_missing_layers(ListMissingLayersRequest) -> ListMissingLayersResponse: |_, request| {
        pb::ListMissingLayersResponse { diff_ids: request.diff_ids.clone() }
    };
    list_images(ListImagesRequest) -> ListImagesResponse: |script, _| {
        pb::ListImagesResponse { nodes: script.images.clone() }
    };
    remove_images(RemoveImagesRequest) -> RemoveImagesResponse: |script, _| {
        pb::RemoveImagesResponse { nodes: script.images.clone() }
    };
}
