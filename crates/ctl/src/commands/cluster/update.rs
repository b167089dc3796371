//! `cluster update --strategy spread|bin-pack --cert-validity 24h …`

mod data;
mod ingress;
mod mail;

use std::time::Duration;

use clap::ArgGroup;
use cluster_client::Error;
use cluster_model::pause_allowance::FixedAllowance;
use cluster_pb::control::v1::{
    GetClusterRequest, PauseAllowanceSetting, PlanDnsRecordsRequest, UpdateClusterRequest,
    UpdateSecurityRequest,
};
use cluster_values::duration::{duration, millis_or_off, milliseconds};

use self::data::DataSettingsArgs;
use self::ingress::IngressSettingsArgs;
use self::mail::MailSettingsArgs;
use crate::commands::route::dns;
use crate::commands::service::PlacementStrategy;
use crate::commands::service::warnings::print_warnings;
use crate::invocation::Invocation;
use crate::maintenance::MaintenanceRun;

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("setting").multiple(true).args([
    "strategy", "replace_dead_managers_after", "snapshot_every", "snapshot_keep", "cert_validity",
    "rotate_data_keys", "lease", "pause_allowance", "rebalance", "end_maintenance",
])))]
pub struct ClusterUpdateArgs {
    /// Default placement strategy of services: spread: the emptiest nodes first; bin-pack: the fullest nodes that have
    /// capacity
    #[arg(long)]
    strategy: Option<PlacementStrategy>,

    /// How long an unreachable worker counts as alive before it is declared down; at least twice the heartbeat period
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    lease: Option<Duration>,

    /// Extra time before a silent server counts as failed, at most 60s; auto: it adapts to each server's pauses
    #[arg(long, value_name = "auto|DURATION", value_parser = parse_pause_allowance)]
    pause_allowance: Option<PauseAllowanceSetting>,

    /// Whether replicas that share a server move to an emptier one by themselves
    #[arg(long, value_name = "on|off", value_parser = crate::flags::bool_parser(), ignore_case = true, hide_possible_values = true)]
    rebalance: Option<bool>,

    /// Give up an interrupted `node replace`, `node reboot` or `cluster upgrade`; a drained server stays drained
    #[arg(long)]
    end_maintenance: bool,

    /// Promote a spare when a voting manager has been unreachable for this long; off: never
    #[arg(long, value_name = "DURATION|off", value_parser = millis_or_off)]
    replace_dead_managers_after: Option<u64>,

    /// How often each manager writes a snapshot to its disk; off: never
    #[arg(long, value_name = "DURATION|off", value_parser = millis_or_off)]
    snapshot_every: Option<u64>,

    /// Number of these snapshots that each manager keeps
    #[arg(long, value_name = "NUMBER")]
    snapshot_keep: Option<u32>,

    /// Validity of certificates, such as 24h or 90d; existing certificates that are valid for
    /// longer are replaced soon
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    cert_validity: Option<Duration>,

    /// Create a new data key on each manager, which encrypts everything written from now on
    #[arg(long)]
    rotate_data_keys: bool,

    #[command(flatten)]
    ingress: IngressSettingsArgs,

    #[command(flatten)]
    volume_settings: DataSettingsArgs,

    #[command(flatten)]
    mail: MailSettingsArgs,
}

fn parse_pause_allowance(text: &str) -> Result<PauseAllowanceSetting, String> {
    let fixed_ms = (text != "auto").then(|| milliseconds(text)).transpose();
    let fixed_ms = fixed_ms.map_err(|problem| format!("{problem}; use auto, or 0s up to 60s"))?;
    FixedAllowance { version: 0, ms: fixed_ms }.check().map_err(|error| error.problem)?;
    Ok(PauseAllowanceSetting { fixed_ms })
}

pub async fn run(args: &ClusterUpdateArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let strategy = args.strategy.map(|strategy| strategy.as_str().to_owned()).unwrap_or_default();
    let general_request = UpdateClusterRequest {
        version: 0,
        strategy,
        replace_dead_managers_after_ms: args.replace_dead_managers_after,
        snapshot_every_ms: args.snapshot_every,
        snapshot_keep: args.snapshot_keep,
        pause_allowance: args.pause_allowance,
        rebalances: args.rebalance,
        lease_ms: args.lease.map(|lease| u64::try_from(lease.as_millis()).unwrap_or(u64::MAX)),
    };
    let updates_security = args.cert_validity.is_some() || args.rotate_data_keys;
    let ingress_request = args.ingress.to_request()?;
    let data_request = args.volume_settings.to_request();
    let mail_request = args.mail.to_request()?;
    if general_request == UpdateClusterRequest::default()
        && !updates_security
        && !args.end_maintenance
        && ingress_request.is_none()
        && data_request.is_none()
        && mail_request.is_none()
    {
        let error = Error::usage("no setting is given");
        return Err(error.hint("`clusterctl cluster update --help` lists them"));
    }
    let mut client = invocation.client()?;
    let cluster = client.get_cluster(GetClusterRequest::default()).await?;
    let changes_dns = ingress_request.as_ref().is_some_and(|request| request.dns.is_some());
    if changes_dns {
        let request =
            PlanDnsRecordsRequest { settings: ingress_request.clone(), ..Default::default() };
        let plan = client
            .plan_dns_records(request)
            .await
            .map_err(|error| ingress::with_flag_name(&client, error))?;
        dns::plan_lines(plan).iter().for_each(|line| invocation.printer.message(line));
    }
    if args.end_maintenance {
        MaintenanceRun::give_up(invocation).await?;
    }
    // Each group of settings is a separate request, so a later request can be rejected after an earlier one was
    // applied.
    let mut applied_groups = Vec::new();
    let apply_all = async {
        if general_request != UpdateClusterRequest::default() {
            let request =
                UpdateClusterRequest { version: cluster.object_version, ..general_request };
            client.update_cluster(request).await?;
            applied_groups.push("general");
        }
        if let Some(request) = data_request {
            data::update_volume_settings(request, &mut client, &mut invocation.printer).await?;
            applied_groups.push("volume");
        }
        if let Some(request) = mail_request {
            client.update_mail_settings(request).await?;
            applied_groups.push("mail");
        }
        if updates_security {
            let request = UpdateSecurityRequest {
                cert_validity_s: args.cert_validity.map(|validity| validity.as_secs()),
                rotate_data_keys: args.rotate_data_keys,
                ..Default::default()
            };
            client.update_security(request).await?;
            applied_groups.push("security");
        }
        if let Some(request) = ingress_request {
            let updated = client
                .update_ingress_settings(request)
                .await
                .map_err(|error| ingress::with_flag_name(&client, error))?;
            print_warnings(invocation, &updated.warnings);
        }
        Ok::<(), Error>(())
    };
    if let Err(error) = Box::pin(apply_all).await {
        if !applied_groups.is_empty() {
            let groups = applied_groups.join(" and ");
            invocation
                .printer
                .message(&format!("The {groups} settings were changed before this error:"));
        }
        return Err(error);
    }
    if changes_dns {
        dns::wait_for_update(&mut client, &mut invocation.printer).await?;
    }
    invocation.printer.print_line(&cluster.id)
}
