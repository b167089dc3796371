//! `route claim HOST`, and the output about DNS records that it shares with `cluster update`.

use std::time::{Duration, Instant};

use cluster_client::{Client, Error};
use cluster_input::quote::one_line;
use cluster_pb::control::v1::{
    ClaimHostRequest, DnsStatus, GetIngressSettingsRequest, PlanDnsRecordsRequest,
    PlanDnsRecordsResponse,
};

use super::RouteHostArgs;
use crate::confirmation::ConfirmArgs;
use crate::invocation::Invocation;
use crate::output::Printer;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// It allows for an attempt that is under way, and for the next one.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(150);

#[derive(Debug, clap::Args)]
pub struct RouteClaimArgs {
    #[command(flatten)]
    route: RouteHostArgs,

    #[command(flatten)]
    confirm: ConfirmArgs,
}

pub async fn claim(args: &RouteClaimArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (mut client, host) = (invocation.client()?, &args.route.host);
    let plan = client
        .plan_dns_records(PlanDnsRecordsRequest {
            claimed_host: host.clone(),
            ..Default::default()
        })
        .await?;
    if !plan.changes.is_empty() {
        args.confirm.confirm(&mut invocation.printer, &plan_lines(plan))?;
    }
    client.claim_host(ClaimHostRequest { host: host.clone() }).await?;
    wait_for_update(&mut client, &mut invocation.printer).await?;
    invocation.printer.print_line(host)
}

pub fn plan_lines(plan: PlanDnsRecordsResponse) -> Vec<String> {
    let omitted = (plan.omitted_changes > 0).then(|| format!("and {} more", plan.omitted_changes));
    let warnings = plan.warnings.iter().map(|warning| format!("warning: {warning}"));
    plan.changes
        .into_iter()
        .chain(omitted)
        .chain(warnings)
        .map(|line| one_line(&line).to_string())
        .collect()
}

/// Returns `None` if the cluster does not write its DNS records.
pub async fn fetch_status(client: &mut Client) -> Result<Option<DnsStatus>, Error> {
    let settings = client.get_ingress_settings(GetIngressSettingsRequest::default()).await?;
    Ok(settings.dns.filter(|status| status.provider != "none"))
}

/// Waits until the leader has tried the latest settings. Only a write shows whether a token may write.
pub async fn wait_for_update(client: &mut Client, printer: &mut Printer) -> Result<(), Error> {
    let deadline = Instant::now() + UPDATE_TIMEOUT;
    let hint = "the settings are stored, and the cluster keeps trying; `clusterctl cluster info` shows the result";
    loop {
        match fetch_status(client).await? {
            None => {
                printer.message(
                    "the cluster does not update DNS records; existing ones stay as they are",
                );
                return Ok(());
            }
            Some(status) if status.is_pending && Instant::now() < deadline => {
                tokio::time::sleep(POLL_INTERVAL).await
            }
            Some(status) if status.is_pending => {
                return Err(Error::timed_out("the DNS records are not updated yet").hint(hint));
            }
            Some(status) if status.error.is_empty() => {
                printer
                    .message(&format!("the DNS records lead to {}", status.addresses.join(", ")));
                return Ok(());
            }
            Some(status) => {
                return Err(Error::refused("the DNS records cannot be updated")
                    .cause(status.error)
                    .hint(hint));
            }
        }
    }
}
