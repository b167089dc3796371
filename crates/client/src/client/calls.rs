//! Client methods for the RPCs that take a single request message. Each is marked as a read or a write.

use cluster_pb::control::v1 as pb;
use tonic::Streaming;

use super::{AnyMessage, Attempt, CallKind, Client, Control};
use crate::error::Error;

macro_rules! calls {
    ($($kind:ident $name:ident: $request:ident -> $response:ty;)*) => {
        impl Client {
            $(#[doc = concat!("Sends a [`", stringify!($request), "`](pb::", stringify!($request), ").")]
            pub async fn $name(&mut self, request: pb::$request) -> Result<$response, Error> {
                // Unlike the body of an async function, this function is not compiled again in each calling crate.
                fn send(mut control: Control, request: pb::$request) -> Attempt {
                    Box::pin(async move {
                        let response = control.$name(request).await?;
                        Ok(response.map(|message: $response| Box::new(message) as AnyMessage))
                    })
                }
                let requirement = cluster_pb::min_version(&request);
                // Requests contain whole specs. Boxing the future keeps the callers' futures small.
                Box::pin(self.call(CallKind::$kind, requirement, request, send)).await
            })*
        }
    };
}

// Each line is `KIND method: Request -> Response`. After a broken connection, a `Read` is retried and a `Write` is not.
calls! {
    Write create_service: CreateServiceRequest -> pb::CreateServiceResponse;
    Write update_service: UpdateServiceRequest -> pb::UpdateServiceResponse;
    Write remove_service: RemoveServiceRequest -> pb::RemoveServiceResponse;
    Read list_queued_changes: ListQueuedChangesRequest -> pb::ListQueuedChangesResponse;
    Write withdraw_queued_changes: WithdrawQueuedChangesRequest -> pb::WithdrawQueuedChangesResponse;
    Read get_service: GetServiceRequest -> pb::GetServiceResponse;
    Read list_services: ListServicesRequest -> pb::ListServicesResponse;
    Read list_tasks: ListTasksRequest -> pb::ListTasksResponse;
    Read get_usage: GetUsageRequest -> pb::GetUsageResponse;
    Read get_history: GetHistoryRequest -> pb::GetHistoryResponse;
    Read watch_service: WatchServiceRequest -> Streaming<pb::WatchServiceResponse>;
    Read watch: WatchRequest -> Streaming<pb::WatchResponse>;
    Read list_nodes: ListNodesRequest -> pb::ListNodesResponse;
    Read get_node: GetNodeRequest -> pb::GetNodeResponse;
    Write update_node: UpdateNodeRequest -> pb::UpdateNodeResponse;
    Write remove_node: RemoveNodeRequest -> pb::RemoveNodeResponse;
    Read get_cluster: GetClusterRequest -> pb::GetClusterResponse;
    Write get_token: GetTokenRequest -> pb::GetTokenResponse;
    Write roll_back_service: RollBackServiceRequest -> pb::RollBackServiceResponse;
    Write steer_rollout: SteerRolloutRequest -> pb::SteerRolloutResponse;
    Read list_revisions: ListRevisionsRequest -> pb::ListRevisionsResponse;
    Write update_cluster: UpdateClusterRequest -> pb::UpdateClusterResponse;
    Read explain: ExplainRequest -> pb::ExplainResponse;
    Read forecast: ForecastRequest -> pb::ForecastResponse;
    Read logs: LogsRequest -> Streaming<pb::LogsResponse>;
    Read list_managers: ListManagersRequest -> pb::ListManagersResponse;
    Write change_manager: ChangeManagerRequest -> pb::ChangeManagerResponse;
    Read save_snapshot: SaveSnapshotRequest -> Streaming<pb::SaveSnapshotResponse>;
    Read get_security: GetSecurityRequest -> pb::GetSecurityResponse;
    Write update_security: UpdateSecurityRequest -> pb::UpdateSecurityResponse;
    Write get_unlock_key: GetUnlockKeyRequest -> pb::GetUnlockKeyResponse;
    Write rotate_ca: RotateCaRequest -> pb::RotateCaResponse;
    Write create_user: CreateUserRequest -> pb::CreateUserResponse;
    Read list_users: ListUsersRequest -> pb::ListUsersResponse;
    Write revoke_user: RevokeUserRequest -> pb::RevokeUserResponse;
    Write update_user: UpdateUserRequest -> pb::UpdateUserResponse;
    Write invite_user: InviteUserRequest -> pb::InviteUserResponse;
    Read get_caller: GetCallerRequest -> pb::GetCallerResponse;
    Read check_changes: ChangeSet -> pb::CheckChangesResponse;
    Write create_proposal: CreateProposalRequest -> pb::CreateProposalResponse;
    Read list_proposals: ListProposalsRequest -> pb::ListProposalsResponse;
    Read get_proposal: GetProposalRequest -> pb::GetProposalResponse;
    Write decide_proposal: DecideProposalRequest -> pb::DecideProposalResponse;
    Read get_stack: GetStackRequest -> pb::GetStackResponse;
    Read read_stack_source: ReadStackSourceRequest -> pb::ReadStackSourceResponse;
    Read record_deploy: RecordDeployRequest -> pb::RecordDeployResponse;
    Write require_isolation: RequireIsolationRequest -> pb::RequireIsolationResponse;
    Read list_branches: ListBranchesRequest -> pb::ListBranchesResponse;
    Write set_branch_policy: SetBranchPolicyRequest -> pb::SetBranchPolicyResponse;
    Write deploy_branch: DeployBranchRequest -> pb::DeployBranchResponse;
    Write remove_branch: RemoveBranchRequest -> pb::RemoveBranchResponse;
    Read list_logins: ListLoginsRequest -> pb::ListLoginsResponse;
    Write set_login: SetLoginRequest -> pb::SetLoginResponse;
    Write create_log_target: CreateLogTargetRequest -> pb::CreateLogTargetResponse;
    Read list_log_targets: ListLogTargetsRequest -> pb::ListLogTargetsResponse;
    Write remove_log_target: RemoveLogTargetRequest -> pb::RemoveLogTargetResponse;
    Read list_networks: ListNetworksRequest -> pb::ListNetworksResponse;
    Write create_network: CreateNetworkRequest -> pb::CreateNetworkResponse;
    Write update_network: UpdateNetworkRequest -> pb::UpdateNetworkResponse;
    Write remove_network: RemoveNetworkRequest -> pb::RemoveNetworkResponse;
    Read list_routes: ListRoutesRequest -> pb::ListRoutesResponse;
    Write pause_host: PauseHostRequest -> pb::PauseHostResponse;
    Write set_route_certificate: SetRouteCertificateRequest -> pb::SetRouteCertificateResponse;
    Write retry_route_certificate: RetryRouteCertificateRequest -> pb::RetryRouteCertificateResponse;
    Read get_route_ca: GetRouteCaRequest -> pb::GetRouteCaResponse;
    Write rotate_route_ca: RotateRouteCaRequest -> pb::RotateRouteCaResponse;
    Read plan_dns_records: PlanDnsRecordsRequest -> pb::PlanDnsRecordsResponse;
    Write claim_host: ClaimHostRequest -> pb::ClaimHostResponse;
    Write rebalance: RebalanceRequest -> pb::RebalanceResponse;
    Write change_maintenance: ChangeMaintenanceRequest -> pb::ChangeMaintenanceResponse;
    Write rotate_acme_keys: RotateAcmeKeysRequest -> pb::RotateAcmeKeysResponse;
    Read get_ingress_settings: GetIngressSettingsRequest -> pb::GetIngressSettingsResponse;
    Write update_ingress_settings: UpdateIngressSettingsRequest -> pb::UpdateIngressSettingsResponse;
    Write set_hook: SetHookRequest -> pb::SetHookResponse;
    Read list_volumes: ListVolumesRequest -> pb::ListVolumesResponse;
    Write create_volume: CreateVolumeRequest -> pb::CreateVolumeResponse;
    Write update_volume: UpdateVolumeRequest -> pb::UpdateVolumeResponse;
    Write remove_volume: RemoveVolumeRequest -> pb::RemoveVolumeResponse;
    Write move_volume: MoveVolumeRequest -> pb::MoveVolumeResponse;
    Write reset_volume: ResetVolumeRequest -> pb::ResetVolumeResponse;
    Write finish_volume: FinishVolumeRequest -> pb::FinishVolumeResponse;
    Write back_up_volume: BackUpVolumeRequest -> pb::BackUpVolumeResponse;
    Read list_backups: ListBackupsRequest -> pb::ListBackupsResponse;
    Write restore_volume: RestoreVolumeRequest -> pb::RestoreVolumeResponse;
    Write cancel_restore: CancelRestoreRequest -> pb::CancelRestoreResponse;
    Write remove_set_aside: RemoveSetAsideRequest -> pb::RemoveSetAsideResponse;
    Write take_over_volume: TakeOverVolumeRequest -> pb::TakeOverVolumeResponse;
    Write roll_back_data: RollBackDataRequest -> pb::RollBackDataResponse;
    Read get_data_settings: GetDataSettingsRequest -> pb::GetDataSettingsResponse;
    Write update_data_settings: UpdateDataSettingsRequest -> pb::UpdateDataSettingsResponse;
    Read get_backup_key: GetBackupKeyRequest -> pb::GetBackupKeyResponse;
    Read get_scraping: GetScrapingRequest -> pb::GetScrapingResponse;
    Write update_scraping: UpdateScrapingRequest -> pb::UpdateScrapingResponse;
    Read list_warnings: ListWarningsRequest -> pb::ListWarningsResponse;
    Read list_alerts: ListAlertsRequest -> pb::ListAlertsResponse;
    Write create_alert_target: CreateAlertTargetRequest -> pb::CreateAlertTargetResponse;
    Write remove_alert_target: RemoveAlertTargetRequest -> pb::RemoveAlertTargetResponse;
    Write test_alert_target: TestAlertTargetRequest -> pb::TestAlertTargetResponse;
    Write update_mail_settings: UpdateMailSettingsRequest -> pb::UpdateMailSettingsResponse;
    Read list_files: ListFilesRequest -> pb::ListFilesResponse;
    Write create_file: CreateFileRequest -> pb::CreateFileResponse;
    Write update_file: UpdateFileRequest -> pb::UpdateFileResponse;
    Write label_file: LabelFileRequest -> pb::LabelFileResponse;
    Write remove_file: RemoveFileRequest -> pb::RemoveFileResponse;
    Read read_config: ReadConfigRequest -> pb::ReadConfigResponse;
    Read list_missing_layers: ListMissingLayersRequest -> pb::ListMissingLayersResponse;
    Read list_images: ListImagesRequest -> pb::ListImagesResponse;
    Read inspect_image: InspectImageRequest -> pb::InspectImageResponse;
    Read resolve_image: ResolveImageRequest -> pb::ResolveImageResponse;
    Write remove_images: RemoveImagesRequest -> pb::RemoveImagesResponse;
}
