//! The user API. This file only routes requests. Each RPC is handled by a function of the same name in the module of
//! its object (`node::remove_node`), or by `run` if the module is named after the RPC (`forecast::run`).

mod alerts;
mod changes;
mod cluster;
pub(super) mod console;
pub(super) mod docker;
mod exec;
mod explain;
mod forecast;
pub(super) mod hooks;
pub(crate) mod images;
mod ingress_settings;
pub(crate) mod log_targets;
mod logins;
pub(crate) mod logs;
mod managers;
mod networks;
mod node;
mod pagination;
pub(crate) mod proposals;
mod queue;
mod route_certificates;
pub(crate) mod routes;
mod scraping;
mod secrets;
mod security;
mod service;
mod snapshot;
mod task;
mod usage;
pub(super) mod users;
pub(crate) mod volumes;
mod wake;
mod warnings;
mod watch;

use std::sync::Arc;

use cluster_model::rights::Rights;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_server::Control;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use self::volumes::{backups, copies, restores};
use crate::access::peer_of;
use crate::access::users::user_name;
use crate::context::ManagerContext;

pub struct ControlService {
    pub context: ManagerContext,
}

impl ControlService {
    /// Returns a context that acts for the request's user, with the rights that the access layer has found.
    fn context_of<T>(&self, request: &Request<T>) -> Result<ManagerContext, Status> {
        let rights = request.extensions().get::<Arc<Rights>>().cloned();
        let rights = rights.ok_or_else(|| Status::internal("the request has no rights"))?;
        Ok(self.context.for_user(user_name(&peer_of(request)?), rights))
    }
}

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// Implements `Control`. Each unary RPC whose handler has the RPC's name is declared by one line of the macro's input.
/// The remaining methods follow in braces, because `async_trait` needs all methods in one block.
///
/// Each future is boxed in a plain function. In a method of an async trait, rustc cannot reuse its proof that the context
/// and the calls into Raft are `Send` (rust-lang/rust#87012), and repeating it took most of this crate's compile time.
macro_rules! control {
    ($($module:ident::$rpc:ident($request:ident) -> $response:ident;)* { $($others:tt)* }) => {
        #[tonic::async_trait]
        impl Control for ControlService {
            $(fn $rpc<'service: 'call, 'call>(
                &'service self,
                request: Request<pb::$request>,
            ) -> BoxFuture<'call, Result<Response<pb::$response>, Status>> {
                fn boxed(
                    service: &ControlService,
                    request: Request<pb::$request>,
                ) -> BoxFuture<'_, Result<Response<pb::$response>, Status>> {
                    Box::pin(async move {
                        let context = service.context_of(&request)?;
                        let handler = std::pin::pin!($module::$rpc(&context, request.into_inner()));
                        Ok(Response::new(context.computations.handle(stringify!($rpc), handler).await?))
                    })
                }
                boxed(self, request)
            })*

            $($others)*
        }
    };
}

control! {
    service::create_service(CreateServiceRequest) -> CreateServiceResponse;
    service::update_service(UpdateServiceRequest) -> UpdateServiceResponse;
    service::remove_service(RemoveServiceRequest) -> RemoveServiceResponse;
    service::get_service(GetServiceRequest) -> GetServiceResponse;
    service::list_services(ListServicesRequest) -> ListServicesResponse;
    service::list_revisions(ListRevisionsRequest) -> ListRevisionsResponse;
    service::roll_back_service(RollBackServiceRequest) -> RollBackServiceResponse;
    service::steer_rollout(SteerRolloutRequest) -> SteerRolloutResponse;
    queue::list_queued_changes(ListQueuedChangesRequest) -> ListQueuedChangesResponse;
    queue::withdraw_queued_changes(WithdrawQueuedChangesRequest) -> WithdrawQueuedChangesResponse;
    task::list_tasks(ListTasksRequest) -> ListTasksResponse;
    usage::get_usage(GetUsageRequest) -> GetUsageResponse;
    usage::get_history(GetHistoryRequest) -> GetHistoryResponse;
    node::list_nodes(ListNodesRequest) -> ListNodesResponse;
    node::get_node(GetNodeRequest) -> GetNodeResponse;
    node::update_node(UpdateNodeRequest) -> UpdateNodeResponse;
    node::remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    cluster::get_cluster(GetClusterRequest) -> GetClusterResponse;
    cluster::update_cluster(UpdateClusterRequest) -> UpdateClusterResponse;
    cluster::get_token(GetTokenRequest) -> GetTokenResponse;
    managers::list_managers(ListManagersRequest) -> ListManagersResponse;
    managers::change_manager(ChangeManagerRequest) -> ChangeManagerResponse;
    security::get_security(GetSecurityRequest) -> GetSecurityResponse;
    security::update_security(UpdateSecurityRequest) -> UpdateSecurityResponse;
    security::get_unlock_key(GetUnlockKeyRequest) -> GetUnlockKeyResponse;
    security::rotate_ca(RotateCaRequest) -> RotateCaResponse;
    users::create_user(CreateUserRequest) -> CreateUserResponse;
    users::update_user(UpdateUserRequest) -> UpdateUserResponse;
    users::invite_user(InviteUserRequest) -> InviteUserResponse;
    users::revoke_user(RevokeUserRequest) -> RevokeUserResponse;
    users::get_caller(GetCallerRequest) -> GetCallerResponse;
    changes::check_changes(ChangeSet) -> CheckChangesResponse;
    proposals::create_proposal(CreateProposalRequest) -> CreateProposalResponse;
    proposals::list_proposals(ListProposalsRequest) -> ListProposalsResponse;
    proposals::get_proposal(GetProposalRequest) -> GetProposalResponse;
    proposals::decide_proposal(DecideProposalRequest) -> DecideProposalResponse;
    users::list_users(ListUsersRequest) -> ListUsersResponse;
    logins::list_logins(ListLoginsRequest) -> ListLoginsResponse;
    logins::set_login(SetLoginRequest) -> SetLoginResponse;
    log_targets::create_log_target(CreateLogTargetRequest) -> CreateLogTargetResponse;
    log_targets::list_log_targets(ListLogTargetsRequest) -> ListLogTargetsResponse;
    log_targets::remove_log_target(RemoveLogTargetRequest) -> RemoveLogTargetResponse;
    images::list_missing_layers(ListMissingLayersRequest) -> ListMissingLayersResponse;
    images::list_images(ListImagesRequest) -> ListImagesResponse;
    images::inspect_image(InspectImageRequest) -> InspectImageResponse;
    images::resolve_image(ResolveImageRequest) -> ResolveImageResponse;
    images::remove_images(RemoveImagesRequest) -> RemoveImagesResponse;
    networks::list_networks(ListNetworksRequest) -> ListNetworksResponse;
    networks::create_network(CreateNetworkRequest) -> CreateNetworkResponse;
    networks::update_network(UpdateNetworkRequest) -> UpdateNetworkResponse;
    networks::remove_network(RemoveNetworkRequest) -> RemoveNetworkResponse;
    routes::list_routes(ListRoutesRequest) -> ListRoutesResponse;
    routes::pause_host(PauseHostRequest) -> PauseHostResponse;
    route_certificates::set_route_certificate(SetRouteCertificateRequest) -> SetRouteCertificateResponse;
    route_certificates::retry_route_certificate(RetryRouteCertificateRequest) -> RetryRouteCertificateResponse;
    route_certificates::get_route_ca(GetRouteCaRequest) -> GetRouteCaResponse;
    route_certificates::rotate_route_ca(RotateRouteCaRequest) -> RotateRouteCaResponse;
    route_certificates::rotate_acme_keys(RotateAcmeKeysRequest) -> RotateAcmeKeysResponse;
    ingress_settings::get_ingress_settings(GetIngressSettingsRequest) -> GetIngressSettingsResponse;
    ingress_settings::update_ingress_settings(UpdateIngressSettingsRequest) -> UpdateIngressSettingsResponse;
    hooks::set_hook(SetHookRequest) -> SetHookResponse;
    volumes::list_volumes(ListVolumesRequest) -> ListVolumesResponse;
    volumes::create_volume(CreateVolumeRequest) -> CreateVolumeResponse;
    volumes::update_volume(UpdateVolumeRequest) -> UpdateVolumeResponse;
    volumes::remove_volume(RemoveVolumeRequest) -> RemoveVolumeResponse;
    volumes::move_volume(MoveVolumeRequest) -> MoveVolumeResponse;
    volumes::reset_volume(ResetVolumeRequest) -> ResetVolumeResponse;
    volumes::finish_volume(FinishVolumeRequest) -> FinishVolumeResponse;
    backups::back_up_volume(BackUpVolumeRequest) -> BackUpVolumeResponse;
    backups::list_backups(ListBackupsRequest) -> ListBackupsResponse;
    backups::restore_volume(RestoreVolumeRequest) -> RestoreVolumeResponse;
    restores::cancel_restore(CancelRestoreRequest) -> CancelRestoreResponse;
    restores::remove_set_aside(RemoveSetAsideRequest) -> RemoveSetAsideResponse;
    copies::take_over_volume(TakeOverVolumeRequest) -> TakeOverVolumeResponse;
    copies::roll_back_data(RollBackDataRequest) -> RollBackDataResponse;
    backups::get_data_settings(GetDataSettingsRequest) -> GetDataSettingsResponse;
    backups::update_data_settings(UpdateDataSettingsRequest) -> UpdateDataSettingsResponse;
    backups::get_backup_key(GetBackupKeyRequest) -> GetBackupKeyResponse;
    scraping::get_scraping(GetScrapingRequest) -> GetScrapingResponse;
    scraping::update_scraping(UpdateScrapingRequest) -> UpdateScrapingResponse;
    warnings::list_warnings(ListWarningsRequest) -> ListWarningsResponse;
    alerts::list_alerts(ListAlertsRequest) -> ListAlertsResponse;
    alerts::create_alert_target(CreateAlertTargetRequest) -> CreateAlertTargetResponse;
    alerts::remove_alert_target(RemoveAlertTargetRequest) -> RemoveAlertTargetResponse;
    alerts::test_alert_target(TestAlertTargetRequest) -> TestAlertTargetResponse;
    alerts::update_mail_settings(UpdateMailSettingsRequest) -> UpdateMailSettingsResponse;
    secrets::list_files(ListFilesRequest) -> ListFilesResponse;
    secrets::create_file(CreateFileRequest) -> CreateFileResponse;
    secrets::update_file(UpdateFileRequest) -> UpdateFileResponse;
    secrets::label_file(LabelFileRequest) -> LabelFileResponse;
    secrets::remove_file(RemoveFileRequest) -> RemoveFileResponse;
    secrets::read_config(ReadConfigRequest) -> ReadConfigResponse;

    {
        type WatchServiceStream = ResponseStream<pb::WatchServiceResponse>;
        type WatchStream = ResponseStream<pb::WatchResponse>;
        type LogsStream = ResponseStream<pb::LogsResponse>;
        type SaveSnapshotStream = ResponseStream<pb::SaveSnapshotResponse>;
        type LoadImagesStream = ResponseStream<pb::LoadImagesResponse>;
        type ExecStream = ResponseStream<pb::ExecResponse>;

        async fn explain(
            &self,
            request: Request<pb::ExplainRequest>,
        ) -> Result<Response<pb::ExplainResponse>, Status> {
            Ok(Response::new(explain::run(&self.context_of(&request)?, request.into_inner()).await?))
        }

        async fn forecast(
            &self,
            request: Request<pb::ForecastRequest>,
        ) -> Result<Response<pb::ForecastResponse>, Status> {
            Ok(Response::new(forecast::run(&self.context_of(&request)?, request.into_inner()).await?))
        }

        async fn watch_service(
            &self,
            request: Request<pb::WatchServiceRequest>,
        ) -> Result<Response<Self::WatchServiceStream>, Status> {
            let stream = watch::watch_service(&self.context_of(&request)?, request.into_inner()).await?;
            Ok(Response::new(Box::pin(stream)))
        }

        async fn watch(
            &self,
            request: Request<pb::WatchRequest>,
        ) -> Result<Response<Self::WatchStream>, Status> {
            Ok(Response::new(Box::pin(watch::run(&self.context_of(&request)?, request.into_inner()).await?)))
        }

        async fn logs(
            &self,
            request: Request<pb::LogsRequest>,
        ) -> Result<Response<Self::LogsStream>, Status> {
            let stream = logs::run(&self.context_of(&request)?, request.into_inner()).await?;
            Ok(Response::new(Box::pin(stream)))
        }

        async fn save_snapshot(
            &self,
            request: Request<pb::SaveSnapshotRequest>,
        ) -> Result<Response<Self::SaveSnapshotStream>, Status> {
            let context = self.context_of(&request)?;
            let stream = snapshot::save_snapshot(&context, request.into_inner()).await?;
            context.record_secret_read("a snapshot of the cluster");
            Ok(Response::new(Box::pin(stream)))
        }

        async fn load_images(
            &self,
            request: Request<Streaming<pb::LoadImagesRequest>>,
        ) -> Result<Response<Self::LoadImagesStream>, Status> {
            let stream = images::load_images(&self.context_of(&request)?, request.into_inner()).await?;
            Ok(Response::new(Box::pin(stream)))
        }

        async fn exec(
            &self,
            request: Request<Streaming<pb::ExecRequest>>,
        ) -> Result<Response<Self::ExecStream>, Status> {
            let (context, caller) = (self.context_of(&request)?, peer_of(&request)?);
            let stream = exec::run(&context, caller, request.into_inner()).await?;
            Ok(Response::new(Box::pin(stream)))
        }
    }
}
