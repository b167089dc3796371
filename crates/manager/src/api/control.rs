//! The user API. This file only routes requests. Each RPC is handled by a function of the same name in the module of
//! its object (`node::remove_node`), or by `run` if the module is named after the RPC (`forecast::run`).

mod alerts;
mod branches;
mod changes;
mod cluster;
pub(super) mod console;
pub(crate) mod dns;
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
pub(crate) mod maintenance;
mod managers;
mod networks;
mod node;
mod pagination;
pub(crate) mod proposals;
mod queue;
mod rebalance;
mod route_certificates;
pub(crate) mod routes;
mod scraping;
mod secrets;
mod security;
mod service;
mod snapshot;
mod stacks;
mod task;
mod transport;
mod usage;
pub(super) mod users;
pub(crate) mod volumes;
mod wake;
mod warnings;
mod watch;

use cluster_pb::SmallCodec;
use tonic::Request;

pub use self::transport::ControlService;
use self::transport::{AnyResponse, RpcHandler, decode, grpc, stream_response};
use self::volumes::{backups, copies, restores};
use crate::access::peer_of;

/// Defines `handler` from a table of RPCs.
///
/// A unary handler takes the context and the request's message. A streaming handler names the method of `tonic::server::Grpc`
/// that serves it, and its block returns the stream.
macro_rules! routes {
    (
        unary { $($rpc:ident => $module:ident::$function:ident;)* }
        streaming { $($stream_rpc:ident => $serve:ident(|$context:ident, $request:ident| $body:block);)* }
    ) => {
        fn handler(rpc: &str) -> Option<RpcHandler> {
            Some(match rpc {
                $(stringify!($rpc) => RpcHandler::Unary(stringify!($function), |context, bytes| {
                    Box::pin(async move {
                        let response = $module::$function(context, decode(bytes)?).await?;
                        Ok(Box::new(response) as Box<dyn AnyResponse>)
                    })
                }),)*
                $(stringify!($stream_rpc) => RpcHandler::Streaming(|context, request| {
                    let service = tower::service_fn(move |$request: Request<_>| {
                        let $context = context.clone();
                        async move { stream_response($body) }
                    });
                    Box::pin(async move { grpc::<SmallCodec<_, _>>().$serve(service, request).await })
                }),)*
                _ => return None,
            })
        }
    };
}

routes! {
    unary {
        CreateService => service::create_service;
        UpdateService => service::update_service;
        RemoveService => service::remove_service;
        GetService => service::get_service;
        ListServices => service::list_services;
        ListRevisions => service::list_revisions;
        RollBackService => service::roll_back_service;
        SteerRollout => service::steer_rollout;
        ListQueuedChanges => queue::list_queued_changes;
        WithdrawQueuedChanges => queue::withdraw_queued_changes;
        ListTasks => task::list_tasks;
        GetUsage => usage::get_usage;
        GetHistory => usage::get_history;
        ListNodes => node::list_nodes;
        GetNode => node::get_node;
        UpdateNode => node::update_node;
        RemoveNode => node::remove_node;
        GetCluster => cluster::get_cluster;
        UpdateCluster => cluster::update_cluster;
        GetToken => cluster::get_token;
        ListManagers => managers::list_managers;
        ChangeManager => managers::change_manager;
        GetSecurity => security::get_security;
        UpdateSecurity => security::update_security;
        GetUnlockKey => security::get_unlock_key;
        RotateCa => security::rotate_ca;
        CreateUser => users::create_user;
        UpdateUser => users::update_user;
        InviteUser => users::invite_user;
        RevokeUser => users::revoke_user;
        GetCaller => users::get_caller;
        CheckChanges => changes::check_changes;
        CreateProposal => proposals::create_proposal;
        ListProposals => proposals::list_proposals;
        GetProposal => proposals::get_proposal;
        DecideProposal => proposals::decide_proposal;
        GetStack => stacks::get_stack;
        ReadStackSource => stacks::read_stack_source;
        RecordDeploy => stacks::record_deploy;
        RequireIsolation => stacks::require_isolation;
        ListBranches => branches::list_branches;
        SetBranchPolicy => branches::set_branch_policy;
        DeployBranch => branches::deploy_branch;
        RemoveBranch => branches::remove_branch;
        ListUsers => users::list_users;
        ListLogins => logins::list_logins;
        SetLogin => logins::set_login;
        CreateLogTarget => log_targets::create_log_target;
        ListLogTargets => log_targets::list_log_targets;
        RemoveLogTarget => log_targets::remove_log_target;
        ListMissingLayers => images::list_missing_layers;
        ListImages => images::list_images;
        InspectImage => images::inspect_image;
        ResolveImage => images::resolve_image;
        RemoveImages => images::remove_images;
        ListNetworks => networks::list_networks;
        CreateNetwork => networks::create_network;
        UpdateNetwork => networks::update_network;
        RemoveNetwork => networks::remove_network;
        ListRoutes => routes::list_routes;
        PauseHost => routes::pause_host;
        SetRouteCertificate => route_certificates::set_route_certificate;
        RetryRouteCertificate => route_certificates::retry_route_certificate;
        GetRouteCa => route_certificates::get_route_ca;
        RotateRouteCa => route_certificates::rotate_route_ca;
        PlanDnsRecords => dns::plan_dns_records;
        ClaimHost => dns::claim_host;
        Rebalance => rebalance::rebalance;
        ChangeMaintenance => maintenance::change_maintenance;
        RotateAcmeKeys => route_certificates::rotate_acme_keys;
        GetIngressSettings => ingress_settings::get_ingress_settings;
        UpdateIngressSettings => ingress_settings::update_ingress_settings;
        SetHook => hooks::set_hook;
        ListVolumes => volumes::list_volumes;
        CreateVolume => volumes::create_volume;
        UpdateVolume => volumes::update_volume;
        RemoveVolume => volumes::remove_volume;
        MoveVolume => volumes::move_volume;
        ResetVolume => volumes::reset_volume;
        FinishVolume => volumes::finish_volume;
        BackUpVolume => backups::back_up_volume;
        ListBackups => backups::list_backups;
        RestoreVolume => backups::restore_volume;
        CancelRestore => restores::cancel_restore;
        RemoveSetAside => restores::remove_set_aside;
        TakeOverVolume => copies::take_over_volume;
        RollBackData => copies::roll_back_data;
        GetDataSettings => backups::get_data_settings;
        UpdateDataSettings => backups::update_data_settings;
        GetBackupKey => backups::get_backup_key;
        GetScraping => scraping::get_scraping;
        UpdateScraping => scraping::update_scraping;
        ListWarnings => warnings::list_warnings;
        ListAlerts => alerts::list_alerts;
        CreateAlertTarget => alerts::create_alert_target;
        RemoveAlertTarget => alerts::remove_alert_target;
        TestAlertTarget => alerts::test_alert_target;
        UpdateMailSettings => alerts::update_mail_settings;
        ListFiles => secrets::list_files;
        CreateFile => secrets::create_file;
        UpdateFile => secrets::update_file;
        LabelFile => secrets::label_file;
        RemoveFile => secrets::remove_file;
        ReadConfig => secrets::read_config;
        Explain => explain::run;
        Forecast => forecast::run;
    }
    streaming {
        WatchService => server_streaming(|context, request| {
            watch::watch_service(&context, request.into_inner()).await?
        });
        Watch => server_streaming(|context, request| {
            watch::run(&context, request.into_inner()).await?
        });
        Logs => server_streaming(|context, request| {
            logs::run(&context, request.into_inner()).await?
        });
        SaveSnapshot => server_streaming(|context, request| {
            let stream = snapshot::save_snapshot(&context, request.into_inner()).await?;
            context.record_secret_read("a snapshot of the cluster");
            stream
        });
        LoadImages => streaming(|context, request| {
            images::load_images(&context, request.into_inner()).await?
        });
        Exec => streaming(|context, request| {
            exec::run(&context, peer_of(&request)?, request.into_inner()).await?
        });
    }
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;

    #[test]
    fn every_rpc_has_a_handler_of_its_kind_and_name() {
        let files = prost_types::FileDescriptorSet::decode(cluster_pb::DESCRIPTORS).unwrap().file;
        let mut services = files.into_iter().flat_map(|file| file.service);
        for rpc in services.find(|service| service.name() == "Control").unwrap().method {
            let name = rpc.name();
            match handler(name).unwrap_or_else(|| panic!("{name} has no handler")) {
                RpcHandler::Streaming(_) => assert!(rpc.server_streaming(), "{name}"),
                RpcHandler::Unary(function, _) => {
                    let has_its_name = function.replace('_', "").eq_ignore_ascii_case(name);
                    assert!(
                        !rpc.server_streaming() && (has_its_name || function == "run"),
                        "{name}"
                    );
                }
            }
        }
    }
}
