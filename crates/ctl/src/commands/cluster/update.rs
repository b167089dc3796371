//! `cluster update --strategy spread|bin-pack --cert-validity 24h …`

mod data;
mod ingress;
mod mail;

use std::time::Duration;

use clap::ArgGroup;
use cluster_client::Error;
use cluster_pb::control::v1::{GetClusterRequest, UpdateClusterRequest, UpdateSecurityRequest};
use cluster_values::duration::{duration, or_off};

use self::data::Data;
use self::ingress::Ingress;
use self::mail::Mail;
use crate::commands::service::Strategy;
use crate::commands::service::registry::warn;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(group(ArgGroup::new("setting").multiple(true).args([
    "strategy", "replace_dead_managers_after", "snapshot_every", "snapshot_keep", "cert_validity",
    "rotate_data_keys", "lease",
])))]
pub struct Args {
    /// Default placement strategy of services: spread: the emptiest nodes first; bin-pack: the
    /// fullest nodes that have room
    #[arg(long)]
    strategy: Option<Strategy>,

    /// How long a silent worker counts as alive before it is declared down; at least twice the
    /// heartbeat period
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    lease: Option<Duration>,

    /// Promote a spare when a voting manager has been unreachable for this long; off: never
    #[arg(long, value_name = "DURATION|off", value_parser = or_off)]
    replace_dead_managers_after: Option<u64>,

    /// How often each manager writes a snapshot to its disk; off: never
    #[arg(long, value_name = "DURATION|off", value_parser = or_off)]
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
    ingress: Ingress,

    #[command(flatten)]
    data: Data,

    #[command(flatten)]
    mail: Mail,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let strategy = args.strategy.map(|strategy| strategy.as_str().to_owned()).unwrap_or_default();
    let asked = UpdateClusterRequest {
        version: 0,
        strategy,
        replace_dead_managers_after_ms: args.replace_dead_managers_after,
        snapshot_every_ms: args.snapshot_every,
        snapshot_keep: args.snapshot_keep,
        lease_ms: args.lease.map(|lease| u64::try_from(lease.as_millis()).unwrap_or(u64::MAX)),
    };
    let secures = args.cert_validity.is_some() || args.rotate_data_keys;
    let of_routes = args.ingress.request()?;
    let of_data = args.data.request();
    let of_mail = args.mail.request()?;
    if asked == UpdateClusterRequest::default()
        && !secures
        && of_routes.is_none()
        && of_data.is_none()
        && of_mail.is_none()
    {
        let error = Error::usage("no setting is given");
        return Err(error.hint("`clusterctl cluster update --help` lists them"));
    }
    let mut client = invocation.client()?;
    let cluster = client.get_cluster(GetClusterRequest::default()).await?;
    // Each group of settings is a request of its own, so a later one can be refused after an earlier one was applied.
    let mut applied = Vec::new();
    let updating = async {
        if asked != UpdateClusterRequest::default() {
            let request = UpdateClusterRequest { version: cluster.object_version, ..asked };
            client.update_cluster(request).await?;
            applied.push("general");
        }
        if let Some(request) = of_data {
            data::update(request, &mut client, &mut invocation.printer).await?;
            applied.push("volume");
        }
        if let Some(request) = of_mail {
            client.update_mail_settings(request).await?;
            applied.push("mail");
        }
        if secures {
            let request = UpdateSecurityRequest {
                cert_validity_s: args.cert_validity.map(|validity| validity.as_secs()),
                rotate_data_keys: args.rotate_data_keys,
                ..Default::default()
            };
            client.update_security(request).await?;
            applied.push("security");
        }
        if let Some(request) = of_routes {
            let updated =
                client.update_ingress_settings(request).await.map_err(ingress::explain)?;
            warn(invocation, &updated.warnings);
        }
        Ok::<(), Error>(())
    };
    if let Err(error) = Box::pin(updating).await {
        if !applied.is_empty() {
            let groups = applied.join(" and ");
            invocation
                .printer
                .say(&format!("The {groups} settings were changed before this error:"));
        }
        return Err(error);
    }
    invocation.printer.data(&cluster.id)
}
