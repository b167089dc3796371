//! The protobuf messages and enums of `cluster_client::control` in 0.4.0. Messages may gain fields.

use std::collections::BTreeMap;

use cluster_client::control::*;
use cluster_client::types;

closed_enums! {
    restore_volume_request::Source { Backup(Backup), Snapshot(u64), SetAside(u64) }
    update_scraping_request::Change { NewToken(NewMetricsToken), GraceMs(u64), Revoke(RevokeMetricsTokens) }
    exec_request::Item { Start(ExecStart), Input(Vec<u8>), EndOfInput(EndOfInput), Signal(u32), Resize(TerminalSize) }
    copy_files::Action { Look(String), Pack(PackFiles), Unpack(UnpackFiles) }
    exec_response::Item { Started(ExecStarted), Stdout(Vec<u8>), Stderr(Vec<u8>), Credit(u64), Ended(ExecEnded),
        NameTried(NameTried), Processes(Processes), ClosedPorts(ClosedPorts) }
    dependency::Condition { Unspecified, Written, Started, Healthy, Completed }
    logs_response::Item { Line(LogLine), Notice(String) }
    forecast_request::Change { Create(CreateServiceRequest), Update(UpdateServiceRequest), Node(UpdateNodeRequest),
        Remove(RemoveServiceRequest), RollBack(RollBackServiceRequest), Steer(SteerRolloutRequest),
        MoveVolume(MoveVolumeRequest) }
    save_snapshot_response::Part { Chunk(Vec<u8>), Sum(SnapshotSum) }
    decide_proposal_request::Decision { Unspecified, Approve, Reject, Withdraw }
}

open_structs! {
    AlertTarget { name: String, kind: String, url: String, format: String, ca_pem: String, recipients: Vec<String>,
        only: Vec<String>, only_when_down: bool, lines: Option<u32>, header_secret: String }
    AlertTargetStatus { target: Option<AlertTarget>, created_at_ms: u64, delivered_at_ms: u64, waiting: u32, lost: u64,
        failure: String, failing_since_ms: u64 }
    Trouble { kind: String, object: String, since_ms: u64, text: String, more: String, cause: String, warning: String }
    MailSettings { server: String, from: String, login: String, has_ca: bool }
    ListAlertsRequest { stale: bool, instant: bool }
    ListAlertsResponse { targets: Vec<AlertTargetStatus>, troubles: Vec<Trouble>, mail: Option<MailSettings>,
        index: u64 }
    CreateAlertTargetRequest { target: Option<AlertTarget> }
    CreateAlertTargetResponse {}
    RemoveAlertTargetRequest { name: String }
    RemoveAlertTargetResponse {}
    TestAlertTargetRequest { name: String }
    TestAlertTargetResponse { manager: String, failure: String }
    UpdateMailSettingsRequest { server: Option<String>, from: Option<String>, login: Option<String>,
        ca_pem: Option<String> }
    UpdateMailSettingsResponse {}
    SecondCopy { node: String, state: String, age_ms: Option<u64>, node_down: bool, trouble: String, takes_over: bool }
    SecondCopyMove { part: String, from_node_name: String, to_node_name: String }
    VolumeSnapshot { number: u64, at_ms: u64, of_revision: u32, before_revision: u32 }
    SetAside { number: u64, node: String, at_ms: u64, until_ms: u64, cause: String }
    Backup { id: String, at_ms: u64, bytes: u64, method: String, set: Vec<String> }
    WorkOutcome { ticket: u64, at_ms: u64, error: String }
    PartBackups { last: Option<Backup>, running: String, backed_up: Option<WorkOutcome>, checked: Option<WorkOutcome>,
        overdue: bool }
    FinishVolumeRequest { volume: String }
    FinishVolumeResponse {}
    BackUpVolumeRequest { volume: String, part: String, verify: bool }
    BackUpVolumeResponse { part: String, ticket: u64, partners: Vec<String> }
    ListBackupsRequest { volume: String, part: String }
    ListBackupsResponse { part: String, backups: Vec<Backup>, repository: String, foreign_ids: Vec<String> }
    RestoreVolumeRequest { volume: String, part: String, as_volume: String, node: String, home_is_off: bool,
        restore_command: String, partners: Vec<SetMember>, source: Option<restore_volume_request::Source> }
    SetMember { volume: String, part: String, backup: Option<Backup>, set_aside: u64 }
    RestoreVolumeResponse { part: String, ticket: u64 }
    CancelRestoreRequest { volume: String, part: String }
    CancelRestoreResponse { parts: Vec<String>, warnings: Vec<String> }
    RemoveSetAsideRequest { volume: String, part: String, number: u64 }
    RemoveSetAsideResponse { name: String }
    TakeOverVolumeRequest { volume: String, part: String, accept_loss: bool, home_is_off: bool }
    TakeOverVolumeResponse { parts: Vec<String>, node: String }
    RollBackDataRequest { id: String, version: u64, to: u32, dry_run: bool }
    RollBackDataResponse { version: u64, revision: u32, parts: Vec<RolledBackPart>, ticket: u64,
        unchanged_volumes: Vec<String> }
    RolledBackPart { part: String, snapshot: Option<VolumeSnapshot>, set_aside: Option<SetAside> }
    DataSettings { backup_to: String, backup_credentials: String, volume_copies: u32 }
    GetDataSettingsRequest { stale: bool }
    GetDataSettingsResponse { settings: Option<DataSettings>, state_backup_at_ms: u64, state_backup_error: String,
        index: u64 }
    UpdateDataSettingsRequest { backup_to: Option<String>, backup_credentials: Option<String>,
        volume_copies: Option<u32> }
    UpdateDataSettingsResponse {}
    GetBackupKeyRequest {}
    GetBackupKeyResponse { key: String }
    WatchRequest { events: Option<EventQuery>, objects: bool, follow: bool, stale: bool, revisions: bool,
        changes: bool }
    EventQuery { after: String, since_ms: u64, until_ms: u64, services: Vec<String>, stacks: Vec<String>,
        nodes: Vec<String>, kinds: Vec<String>, audit: bool, users: Vec<String> }
    WatchResponse { index: u64, current: bool, events: Vec<ClusterEvent>, cursor: String, kept_since_ms: u64, gap: bool,
        services: Vec<types::Service>, tasks: Vec<types::Task>, nodes: Vec<types::Node>, services_gone: Vec<String>,
        tasks_gone: Vec<String>, nodes_gone: Vec<String>, revisions: Vec<ServiceRevisions> }
    ServiceRevisions { service_id: String, tasks: BTreeMap<u32, types::TaskSpec> }
    ClusterEvent { cursor: String, at_ms: u64, kind: String, action: String, name: String, text: String,
        service: String, stack: String, node: String, task_id: String, user: String, follows: String, count: u32,
        first_at_ms: u64, exit_code: Option<i32> }
    CreateLogTargetRequest { name: String, url: String, filter: Option<LogFilter>, header_secret: String, ca: String }
    CreateLogTargetResponse { warnings: Vec<String> }
    LogFilter { services: Vec<String>, stacks: Vec<String>, excluded: Vec<String> }
    RemoveLogTargetRequest { name: String }
    RemoveLogTargetResponse {}
    ListLogTargetsRequest { stale: bool }
    ListLogTargetsResponse { targets: Vec<LogTarget>, index: u64, older_nodes: Vec<String> }
    LogTarget { name: String, address: String, filter: Option<LogFilter>, own_services: Vec<String>,
        header_secret: String, has_ca: bool, created_at_ms: u64, nodes: u32, sent_lines: u64, lost_lines: u64,
        uncounted_gaps: u64, failing: Vec<FailingNode>, refusal: String }
    FailingNode { node_name: String, error: String }
    LogSearch { pattern: String, ignore_case: bool, lines_before: u32, lines_after: u32, until_ms: u64 }
    GetScrapingRequest {}
    GetScrapingResponse { cluster_id: String, token: Option<MetricsToken>, previous: Vec<MetricsToken>,
        ca_certificate: String, managers: Vec<String>, older_workers: Vec<String>, now_ms: u64, index: u64 }
    MetricsToken { sha256: String, created_at_ms: u64, ends_at_ms: u64 }
    UpdateScrapingRequest { change: Option<update_scraping_request::Change> }
    NewMetricsToken { sha256: String, replaces: String, grace_ms: u64 }
    RevokeMetricsTokens {}
    UpdateScrapingResponse {}
    InUse { cpu_microcores: u64, memory_bytes: u64, receive_rate: u64, transmit_rate: u64, read_rate: u64,
        write_rate: u64, cpu_permille: Option<u32>, memory_permille: Option<u32>, oom_kills_last_hour: u64 }
    GetUsageRequest { service: String, nodes: bool, passive: bool }
    GetUsageResponse { services: Vec<ServiceUsage>, tasks: Vec<TaskUsage>, nodes: Vec<NodeUsage>, notices: Vec<String> }
    ServiceUsage { id: String, name: String, running: u32, desired: u32, in_use: Option<InUse>, unmeasured: u32,
        last_hour: Option<Failures> }
    TaskUsage { id: String, name: String, node_name: String, in_use: Option<InUse>, last_hour: Option<Failures> }
    NodeUsage { id: String, name: String, state: String, tasks: u32, in_use: Option<InUse>, disk: Option<DiskSpace> }
    DiskSpace { free_bytes: u64, size_bytes: u64 }
    Failures { count: u32, more: bool, cause: String }
    GetHistoryRequest { service: String, node: String, day: bool }
    GetHistoryResponse { points: Vec<HistoryPoint>, start_ms: u64, step_ms: u64 }
    HistoryPoint { cpu_microcores: Option<u64>, memory_bytes: Option<u64>, memory_permille: Option<u64>,
        ready_tasks: Option<u64> }
    Rights { role: String, stacks: Vec<String>, allow: Vec<String> }
    GetCallerRequest {}
    GetCallerResponse { name: String, rights: Option<Rights> }
    UpdateUserRequest { name: String, role: String, add_stacks: Vec<String>, remove_stacks: Vec<String>,
        add_allow: Vec<String>, remove_allow: Vec<String>, allow_current: bool, all_stacks: bool, sign_out: bool }
    UpdateUserResponse { rights: Option<Rights>, warnings: Vec<String> }
    InviteUserRequest { name: String, rights: Option<Rights>, allow_current: bool }
    InviteUserResponse { link: String, expires_at_ms: u64, rights: Option<Rights>, warnings: Vec<String> }
    ListWarningsRequest { stale: bool }
    ListWarningsResponse { warnings: Vec<Warning>, additional_texts: Vec<String> }
    Warning { kind: String, object: String, text: String, services: Vec<String> }
    ExecRequest { item: Option<exec_request::Item> }
    EndOfInput {}
    TerminalSize { rows: u32, columns: u32 }
    ExecStart { target: String, args: Vec<String>, env: Vec<String>, user: String, workdir: String, input: bool,
        terminal: Option<TerminalSize>, copy: Option<CopyFiles>, own_command: bool, toolbox: Option<Toolbox>,
        try_name: Option<TryName>, list_processes: bool, check_ports: Vec<u32>, forward_port: u32 }
    ClosedPorts { ports: Vec<closed_ports::Port> }
    closed_ports::Port { port: u32, listens_elsewhere: bool, message: String }
    Processes { processes: Vec<processes::Process> }
    processes::Process { pid: u32, parent_pid: u32, uid: u32, started_at_ms: u64, cpu_ms: u64, command: String }
    TryName { name: String, port: u32 }
    NameTried { addresses: Vec<AddressTried>, tasks: Vec<AddressTried> }
    AddressTried { address: String, reaction: String, way: String }
    Toolbox { image: String, args: Vec<String> }
    CopyFiles { action: Option<copy_files::Action> }
    PackFiles { path: String, name: String, follow: bool }
    UnpackFiles { folder: String, owners: bool }
    ExecResponse { item: Option<exec_response::Item> }
    ExecStarted {}
    ExecEnded { exit_code: Option<u32>, reason: String }
    ListNetworksRequest { stale: bool }
    ListNetworksResponse { networks: Vec<Network>, index: u64 }
    Network { id: String, name: String, labels: BTreeMap<String, String>, internal: bool, subnets: Vec<String>,
        created_at_ms: u64, services: Vec<String>, tasks: u32, encrypted: Option<bool>, ipv6: bool }
    CreateNetworkRequest { name: String, labels: BTreeMap<String, String>, internal: bool, subnets: Vec<String>,
        encrypted: Option<bool>, ipv6: bool }
    CreateNetworkResponse { id: String, encrypted: Option<bool>, warnings: Vec<String> }
    UpdateNetworkRequest { network: String, add_subnets: Vec<String> }
    UpdateNetworkResponse {}
    RemoveNetworkRequest { network: String }
    RemoveNetworkResponse {}
    ListRoutesRequest { stale: bool, service: String, after: String, limit: u32 }
    ListRoutesResponse { routes: Vec<RouteStatus>, index: u64, next: String, warnings: Vec<String>, now_ms: u64 }
    RouteStatus { route: Option<types::Route>, service: String, ready: u32, desired: u32, https: bool,
        certificate: Option<RouteCertificate>, problem: String, paused: bool, awaits_certificate: bool, asleep: bool }
    RouteCertificate { source: String, issuer: String, not_before_ms: u64, not_after_ms: u64 }
    PauseHostRequest { host: String, paused: bool, message: String }
    PauseHostResponse {}
    SetRouteCertificateRequest { host: String, chain: String, key: String, keep_until_replaced: bool }
    SetRouteCertificateResponse { certificate: Option<RouteCertificate>, warnings: Vec<String> }
    RetryRouteCertificateRequest { host: String, new_key: bool }
    RetryRouteCertificateResponse {}
    GetRouteCaRequest {}
    GetRouteCaResponse { certificate: String }
    RotateRouteCaRequest { finish: bool }
    RotateRouteCaResponse { certificate: String }
    RotateAcmeKeysRequest { force: bool }
    RotateAcmeKeysResponse { accounts: Vec<AcmeKeyRotation> }
    AcmeKeyRotation { directory: String, error: String, discarded: bool }
    GetIngressSettingsRequest { stale: bool }
    GetIngressSettingsResponse { trusted_proxies: Vec<String>, proxy_protocol: bool, nodes: Vec<String>,
        acme_directory: String, acme_email: String, acme_profile: String, has_acme_ca: bool, acme_eab_key_id: String,
        console: Option<types::Route>, acme_dns_url: String, acme_dns_secret: String, acme_dns_resolver: String }
    UpdateIngressSettingsRequest { trusted_proxies: Option<update_ingress_settings_request::List>,
        proxy_protocol: Option<bool>, nodes: Option<update_ingress_settings_request::List>,
        acme_directory: Option<String>, acme_email: Option<String>, acme_profile: Option<String>,
        acme_ca: Option<String>, acme_eab: Option<AcmeBinding>, console: Option<types::Route>,
        acme_dns_url: Option<String>, acme_dns_secret: Option<String>, acme_dns_resolver: Option<String> }
    update_ingress_settings_request::List { items: Vec<String> }
    AcmeBinding { key_id: String, hmac_key: String }
    UpdateIngressSettingsResponse { warnings: Vec<String> }
    SetHookRequest { service: String, rotate: bool, remove: bool }
    SetHookResponse { url: String }
    ListVolumesRequest { stale: bool, measured: bool, only_sized: bool }
    ListVolumesResponse { volumes: Vec<Volume>, index: u64 }
    Volume { name: String, spec: Option<types::VolumeSpec>, created_at_ms: u64, parts: Vec<VolumePart>,
        services: Vec<String>, plain: bool, owner: String }
    VolumePart { name: String, node: String, tasks: u32, moves_to: String, closed: bool, trouble: String,
        incoming: bool, node_down: bool, used_bytes: Option<u64>, size_bytes: u64, lacks_room: String,
        stored_as: String, converting: bool, second: Option<SecondCopy>, replacement: Option<SecondCopy>,
        lacks_second: String, uncopied_companions: Vec<String>, snapshots: Vec<VolumeSnapshot>,
        set_aside: Vec<SetAside>, backups: Option<PartBackups>, former_backup_target: String, restoring: bool,
        restored: Option<WorkOutcome>, rollback_remedy: String, awaits_finish: bool, lost: bool, of_node: bool }
    CreateVolumeRequest { name: String, spec: Option<types::VolumeSpec>, from_node: String, from_path: String,
        live: bool }
    CreateVolumeResponse {}
    UpdateVolumeRequest { name: String, spec: Option<types::VolumeSpec> }
    UpdateVolumeResponse {}
    RemoveVolumeRequest { name: String }
    RemoveVolumeResponse {}
    MoveVolumeRequest { volume: String, part: String, node: String }
    MoveVolumeResponse { part: String, companions: Vec<String>, home: String }
    ResetVolumeRequest { volume: String, part: String }
    ResetVolumeResponse { part: String }
    ListFilesRequest { stale: bool, kind: i32 }
    ListFilesResponse { files: Vec<StoredFile>, index: u64 }
    StoredFile { name: String, labels: BTreeMap<String, String>, created_at_ms: u64, updated_at_ms: u64,
        versions: Vec<u32>, users: Vec<FileUser>, template: bool, id: u64 }
    FileUser { service: String, version: u32 }
    CreateFileRequest { kind: i32, name: String, labels: BTreeMap<String, String>, content: Vec<u8>, template: bool }
    CreateFileResponse {}
    UpdateFileRequest { kind: i32, name: String, content: Vec<u8>, keep_services: bool }
    UpdateFileResponse { version: u32, rolling: Vec<String>, left: Vec<String> }
    LabelFileRequest { kind: i32, name: String, labels: BTreeMap<String, String>, content: Option<Vec<u8>> }
    LabelFileResponse {}
    RemoveFileRequest { kind: i32, name: String, version: u32, force: bool }
    RemoveFileResponse {}
    ReadConfigRequest { name: String, version: u32 }
    ReadConfigResponse { content: Vec<u8> }
    ListLoginsRequest { stale: bool }
    ListLoginsResponse { logins: Vec<RegistryLogin>, index: u64 }
    RegistryLogin { registry: String, username: String, changed_at_ms: u64 }
    SetLoginRequest { registry: String, credentials: Option<Credentials> }
    SetLoginResponse {}
    Credentials { username: String, password: String, identity_token: String, registry_token: String }
    ResolveImageRequest { image: String, credentials: Option<Credentials> }
    ResolveImageResponse { digest: String, loaded: bool, error: String }
    ListImagesRequest { node: String }
    ListImagesResponse { nodes: Vec<NodeImages> }
    NodeImages { node_id: String, node_name: String, images: Vec<StoredImage>, error: String, names: Vec<String>,
        freed_bytes: u64 }
    StoredImage { name: String, digest: String, size_bytes: u64 }
    InspectImageRequest { node: String, image: String }
    InspectImageResponse { config: Option<ImageConfig>, error: String }
    ImageConfig { entrypoint: Vec<String>, cmd: Vec<String>, env: Vec<String>, working_dir: String, user: String,
        exposed_ports: Vec<String>, labels: BTreeMap<String, String>, has_health_check: bool }
    RemoveImagesRequest { node: String, image: String, all: bool }
    RemoveImagesResponse { nodes: Vec<NodeImages> }
    LoadImagesRequest { node: String, chunk: Vec<u8>, built: bool }
    ListMissingLayersRequest { diff_ids: Vec<String> }
    ListMissingLayersResponse { diff_ids: Vec<String> }
    LoadImagesResponse { node: Option<NodeImages> }
    CreateServiceRequest { spec: Option<types::ServiceSpec>, keep_tag: bool, replaces: Option<ReplacedService>,
        after: Vec<Dependency>, routing: Option<types::Routing> }
    Dependency { service: String, condition: i32, optional: bool, since: u64 }
    QueuedChange { service: String, service_id: String, version: u64, queued_at_ms: u64, creates: bool, stack: String,
        waits_for: Vec<Dependency>, failure: String, deploy_started_ms: u64 }
    ListQueuedChangesRequest { stale: bool }
    ListQueuedChangesResponse { changes: Vec<QueuedChange>, index: u64 }
    WithdrawQueuedChangesRequest { changes: BTreeMap<String, u64> }
    WithdrawQueuedChangesResponse { withdrawn: u32 }
    ReplacedService { id: String, version: u64 }
    CreateServiceResponse { id: String, version: u64, ports: Vec<types::PortSpec>, warnings: Vec<String> }
    UpdateServiceRequest { id: String, version: u64, spec: Option<types::ServiceSpec>, remove_tasks: Vec<String>,
        look_up_tag: bool, keep_tag: bool, file_data: Vec<FileData>, after: Vec<Dependency>,
        routing: Option<types::Routing>, deploy_started_ms: u64 }
    FileData { kind: i32, name: String, content: Vec<u8> }
    UpdateServiceResponse { version: u64, warnings: Vec<String> }
    RemoveServiceRequest { service: String, version: Option<u64> }
    RemoveServiceResponse { id: String }
    GetServiceRequest { service: String, stale: bool }
    GetServiceResponse { service: Option<types::Service>, index: u64 }
    ListServicesRequest { stale: bool, after: String, limit: u32 }
    ListServicesResponse { services: Vec<types::Service>, index: u64, next: String }
    ListTasksRequest { service: String, node: String, stale: bool, after: String, limit: u32 }
    ListTasksResponse { tasks: Vec<types::Task>, index: u64, next: String }
    WatchServiceRequest { service: String }
    WatchServiceResponse { service: Option<types::Service>, tasks: Vec<types::Task>, index: u64 }
    ListNodesRequest { stale: bool, after: String, limit: u32 }
    ListNodesResponse { nodes: Vec<types::Node>, index: u64, next: String }
    GetNodeRequest { node: String, stale: bool }
    GetNodeResponse { node: Option<types::Node>, index: u64 }
    UpdateNodeRequest { id: String, version: u64, availability: String, labels: BTreeMap<String, String>,
        drain_deadline_ms: Option<u64>, drain_force: Option<bool> }
    UpdateNodeResponse { version: u64 }
    RemoveNodeRequest { node: String, force: bool }
    RemoveNodeResponse { id: String, certificates: Vec<String>, set_aside: Vec<String> }
    GetClusterRequest { stale: bool, state_hash: bool }
    GetClusterResponse { id: String, name: String, created_at_ms: u64, managers: Vec<ManagerStatus>, term: u64,
        index: u64, heartbeat_period_ms: u64, lease_ms: u64, services: u32, tasks: u32, workers_ready: u32,
        workers: u32, version: String, strategy: String, object_version: u64, storm: String, state_hash: String,
        replace_dead_managers_after_ms: u64, snapshot_every_ms: u64, snapshot_keep: u32, warnings: Vec<String> }
    ManagerStatus { id: String, name: String, address: String, leader: bool, voter: bool, matched: u64, answering: bool,
        role: String, heard: bool, silent_ms: u64, lag: Option<u64>, version: String, snapshot_at_ms: u64,
        snapshot_failure: String, busy: bool, panic: String, disk: Option<DiskSpace>,
        overdue_certificate_not_after: Option<u64> }
    GetTokenRequest { role: String, rotate: bool }
    GetTokenResponse { token: String }
    LogsRequest { service: String, task: String, follow: bool, tail: Option<u64>, since_ms: u64,
        after: Vec<LogPosition>, route: String, search: Option<LogSearch>, stack: String, stale: bool }
    LogPosition { task_id: String, unix_nanos: u64 }
    LogsResponse { item: Option<logs_response::Item> }
    LogLine { task_id: String, service_name: String, slot: u32, node_name: String, stream: String, unix_nanos: u64,
        text: Vec<u8>, after_gap: bool, kept_until_unix_nanos: u64 }
    RollBackServiceRequest { id: String, version: u64, to: u32 }
    RollBackServiceResponse { version: u64, revision: u32 }
    SteerRolloutRequest { service: String, steer: String }
    SteerRolloutResponse { id: String, version: u64 }
    ListRevisionsRequest { service: String, stale: bool }
    ListRevisionsResponse { service_id: String, revisions: Vec<types::Revision>, index: u64 }
    UpdateClusterRequest { version: u64, strategy: String, replace_dead_managers_after_ms: Option<u64>,
        snapshot_every_ms: Option<u64>, snapshot_keep: Option<u32>, lease_ms: Option<u64> }
    UpdateClusterResponse {}
    ExplainRequest { object: String, stale: bool }
    ExplainResponse { service_id: String, service_name: String, slots: Vec<SlotExplanation>, events: Vec<types::Event>,
        remarks: Vec<String>, index: u64 }
    SlotExplanation { slot: u32, task: Option<types::Task>, verdict: String, obstacles: Vec<Obstacle>,
        remedies: Vec<String>, history: Vec<types::Task> }
    Obstacle { nodes: u32, why: String, examples: Vec<String> }
    ForecastRequest { then: Vec<ForecastRequest>, change: Option<forecast_request::Change> }
    ForecastResponse { steps: Vec<Step>, pending: Vec<Step>, started: u32, stopped: u32, moved: u32, preempted: u32,
        truncated: bool, index: u64, replaced: u32, changes: u32, second_copies: Vec<SecondCopyMove> }
    Step { action: String, service_name: String, slot: u32, node_name: String, from_node_name: String, reason: String,
        interrupts: bool }
    ListManagersRequest { stale: bool }
    ListManagersResponse { managers: Vec<ManagerStatus>, from_leader: bool, warnings: Vec<String>, may_fail: u32,
        common_command_set: u32, leader_warnings: Vec<Warning> }
    ChangeManagerRequest { manager: String, change: String, force: bool }
    ChangeManagerResponse { id: String, name: String, done: String }
    SaveSnapshotRequest { stale: bool, any_format: bool }
    SaveSnapshotResponse { part: Option<save_snapshot_response::Part> }
    SnapshotSum { bytes: u64 }
    GetSecurityRequest { stale: bool }
    GetSecurityResponse { ca_digest: String, ca_not_after: u64, cert_validity_s: u64, autolock: bool,
        rotation: Option<CaRotation>, ca_rotated_at_ms: u64, revoked: u32, index: u64 }
    CaRotation { phase: String, started_at_ms: u64, force: bool, done: u32, nodes: u32, missing: Vec<CaMissing> }
    CaMissing { id: String, name: String, role: String, state: String, waited_for: bool }
    UpdateSecurityRequest { cert_validity_s: Option<u64>, autolock: Option<bool>, rotate_data_keys: bool }
    UpdateSecurityResponse { unlock_key: String }
    GetUnlockKeyRequest { rotate: bool }
    GetUnlockKeyResponse { unlock_key: String }
    RotateCaRequest { force: bool }
    RotateCaResponse {}
    CreateUserRequest { name: String, csr_der: Vec<u8>, cert_validity_s: Option<u64>, rights: Option<Rights>,
        allow_current: bool }
    CreateUserResponse { chain: String, ca: String, cluster_name: String, rights: Option<Rights>,
        warnings: Vec<String> }
    ListUsersRequest { stale: bool }
    ListUsersResponse { users: Vec<User>, index: u64 }
    User { name: String, created_at_ms: u64, created_by: String, not_after: u64, rights: Option<Rights>, sessions: u32 }
    RevokeUserRequest { name: String }
    RevokeUserResponse {}
    ChangeSet { networks: Vec<CreateNetworkRequest>, files: Vec<CreateFileRequest>, volumes: Vec<UpdateVolumeRequest>,
        changes: Vec<ForecastRequest> }
    CheckChangesResponse {}
    Proposal { number: u64, author: String, reason: String, created_at_ms: u64, status: String, summary: Vec<String>,
        services: Vec<String>, decided_by: String, decided_at_ms: u64, version: u64, rolled_back_services: Vec<String> }
    CreateProposalRequest { changes: Option<ChangeSet>, reason: String }
    CreateProposalResponse { proposal: Option<Proposal>, warnings: Vec<String> }
    ListProposalsRequest { stale: bool }
    ListProposalsResponse { proposals: Vec<Proposal>, index: u64 }
    GetProposalRequest { number: u64 }
    GetProposalResponse { proposal: Option<Proposal>, differences: Vec<get_proposal_response::Difference>,
        new_reaches: Vec<String>, forecast: Option<ForecastResponse>, disruptions: Vec<String>, obstacle: String }
    get_proposal_response::Difference { object: String, field: String, from: String, to: String }
    DecideProposalRequest { number: u64, decision: i32, accepted_disruptions: Vec<String> }
    DecideProposalResponse { proposal: Option<Proposal> }
}
