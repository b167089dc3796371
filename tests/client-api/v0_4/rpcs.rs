//! The methods of 0.4.0 that send one request message.

use cluster_client::control::*;
use cluster_client::{Client, Error};
use tonic::Streaming;

/// Checks the result of a call, and that it can run in a spawned task.
pub fn returns<T>(_call: impl Future<Output = Result<T, Error>> + Send) {}

macro_rules! rpcs {
    ($($method:ident: $request:ident -> $response:ty;)*) => {$(
        const _: fn(&mut Client, $request) = |client, request| returns::<$response>(client.$method(request));
    )*};
}

rpcs! {
    create_service: CreateServiceRequest -> CreateServiceResponse;
    update_service: UpdateServiceRequest -> UpdateServiceResponse;
    remove_service: RemoveServiceRequest -> RemoveServiceResponse;
    list_queued_changes: ListQueuedChangesRequest -> ListQueuedChangesResponse;
    withdraw_queued_changes: WithdrawQueuedChangesRequest -> WithdrawQueuedChangesResponse;
    get_service: GetServiceRequest -> GetServiceResponse;
    list_services: ListServicesRequest -> ListServicesResponse;
    list_tasks: ListTasksRequest -> ListTasksResponse;
    get_usage: GetUsageRequest -> GetUsageResponse;
    get_history: GetHistoryRequest -> GetHistoryResponse;
    watch_service: WatchServiceRequest -> Streaming<WatchServiceResponse>;
    watch: WatchRequest -> Streaming<WatchResponse>;
    list_nodes: ListNodesRequest -> ListNodesResponse;
    get_node: GetNodeRequest -> GetNodeResponse;
    update_node: UpdateNodeRequest -> UpdateNodeResponse;
    remove_node: RemoveNodeRequest -> RemoveNodeResponse;
    get_cluster: GetClusterRequest -> GetClusterResponse;
    get_token: GetTokenRequest -> GetTokenResponse;
    roll_back_service: RollBackServiceRequest -> RollBackServiceResponse;
    steer_rollout: SteerRolloutRequest -> SteerRolloutResponse;
    list_revisions: ListRevisionsRequest -> ListRevisionsResponse;
    update_cluster: UpdateClusterRequest -> UpdateClusterResponse;
    explain: ExplainRequest -> ExplainResponse;
    forecast: ForecastRequest -> ForecastResponse;
    logs: LogsRequest -> Streaming<LogsResponse>;
    list_managers: ListManagersRequest -> ListManagersResponse;
    change_manager: ChangeManagerRequest -> ChangeManagerResponse;
    save_snapshot: SaveSnapshotRequest -> Streaming<SaveSnapshotResponse>;
    get_security: GetSecurityRequest -> GetSecurityResponse;
    update_security: UpdateSecurityRequest -> UpdateSecurityResponse;
    get_unlock_key: GetUnlockKeyRequest -> GetUnlockKeyResponse;
    rotate_ca: RotateCaRequest -> RotateCaResponse;
    create_user: CreateUserRequest -> CreateUserResponse;
    list_users: ListUsersRequest -> ListUsersResponse;
    revoke_user: RevokeUserRequest -> RevokeUserResponse;
    update_user: UpdateUserRequest -> UpdateUserResponse;
    invite_user: InviteUserRequest -> InviteUserResponse;
    get_caller: GetCallerRequest -> GetCallerResponse;
    check_changes: ChangeSet -> CheckChangesResponse;
    create_proposal: CreateProposalRequest -> CreateProposalResponse;
    list_proposals: ListProposalsRequest -> ListProposalsResponse;
    get_proposal: GetProposalRequest -> GetProposalResponse;
    decide_proposal: DecideProposalRequest -> DecideProposalResponse;
    list_logins: ListLoginsRequest -> ListLoginsResponse;
    set_login: SetLoginRequest -> SetLoginResponse;
    create_log_target: CreateLogTargetRequest -> CreateLogTargetResponse;
    list_log_targets: ListLogTargetsRequest -> ListLogTargetsResponse;
    remove_log_target: RemoveLogTargetRequest -> RemoveLogTargetResponse;
    list_networks: ListNetworksRequest -> ListNetworksResponse;
    create_network: CreateNetworkRequest -> CreateNetworkResponse;
    update_network: UpdateNetworkRequest -> UpdateNetworkResponse;
    remove_network: RemoveNetworkRequest -> RemoveNetworkResponse;
    list_routes: ListRoutesRequest -> ListRoutesResponse;
    pause_host: PauseHostRequest -> PauseHostResponse;
    set_route_certificate: SetRouteCertificateRequest -> SetRouteCertificateResponse;
    retry_route_certificate: RetryRouteCertificateRequest -> RetryRouteCertificateResponse;
    get_route_ca: GetRouteCaRequest -> GetRouteCaResponse;
    rotate_route_ca: RotateRouteCaRequest -> RotateRouteCaResponse;
    rotate_acme_keys: RotateAcmeKeysRequest -> RotateAcmeKeysResponse;
    get_ingress_settings: GetIngressSettingsRequest -> GetIngressSettingsResponse;
    update_ingress_settings: UpdateIngressSettingsRequest -> UpdateIngressSettingsResponse;
    set_hook: SetHookRequest -> SetHookResponse;
    list_volumes: ListVolumesRequest -> ListVolumesResponse;
    create_volume: CreateVolumeRequest -> CreateVolumeResponse;
    update_volume: UpdateVolumeRequest -> UpdateVolumeResponse;
    remove_volume: RemoveVolumeRequest -> RemoveVolumeResponse;
    move_volume: MoveVolumeRequest -> MoveVolumeResponse;
    reset_volume: ResetVolumeRequest -> ResetVolumeResponse;
    finish_volume: FinishVolumeRequest -> FinishVolumeResponse;
    back_up_volume: BackUpVolumeRequest -> BackUpVolumeResponse;
    list_backups: ListBackupsRequest -> ListBackupsResponse;
    restore_volume: RestoreVolumeRequest -> RestoreVolumeResponse;
    cancel_restore: CancelRestoreRequest -> CancelRestoreResponse;
    remove_set_aside: RemoveSetAsideRequest -> RemoveSetAsideResponse;
    take_over_volume: TakeOverVolumeRequest -> TakeOverVolumeResponse;
    roll_back_data: RollBackDataRequest -> RollBackDataResponse;
    get_data_settings: GetDataSettingsRequest -> GetDataSettingsResponse;
    update_data_settings: UpdateDataSettingsRequest -> UpdateDataSettingsResponse;
    get_backup_key: GetBackupKeyRequest -> GetBackupKeyResponse;
    get_scraping: GetScrapingRequest -> GetScrapingResponse;
    update_scraping: UpdateScrapingRequest -> UpdateScrapingResponse;
    list_warnings: ListWarningsRequest -> ListWarningsResponse;
    list_alerts: ListAlertsRequest -> ListAlertsResponse;
    create_alert_target: CreateAlertTargetRequest -> CreateAlertTargetResponse;
    remove_alert_target: RemoveAlertTargetRequest -> RemoveAlertTargetResponse;
    test_alert_target: TestAlertTargetRequest -> TestAlertTargetResponse;
    update_mail_settings: UpdateMailSettingsRequest -> UpdateMailSettingsResponse;
    list_files: ListFilesRequest -> ListFilesResponse;
    create_file: CreateFileRequest -> CreateFileResponse;
    update_file: UpdateFileRequest -> UpdateFileResponse;
    label_file: LabelFileRequest -> LabelFileResponse;
    remove_file: RemoveFileRequest -> RemoveFileResponse;
    read_config: ReadConfigRequest -> ReadConfigResponse;
    list_missing_layers: ListMissingLayersRequest -> ListMissingLayersResponse;
    list_images: ListImagesRequest -> ListImagesResponse;
    inspect_image: InspectImageRequest -> InspectImageResponse;
    resolve_image: ResolveImageRequest -> ResolveImageResponse;
    remove_images: RemoveImagesRequest -> RemoveImagesResponse;
}
