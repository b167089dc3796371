//! `cluster info`: shows the cluster's settings, managers and warnings. A *spare* is a non-voting manager that can
//! replace a dead voter. In a *storm*, so many nodes become unreachable at once that their tasks are not replaced. The
//! *lease* is the time after which an unreachable worker is declared down.

use cluster_client::view::{ClusterView, DataView, IngressView, ManagerView};
use cluster_client::{Client, Error};
use cluster_input::duration;
use cluster_input::quote::one_line;
use cluster_model::rights::Rights;
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::{
    GetClusterRequest, GetDataSettingsRequest, GetIngressSettingsRequest, ListVolumesRequest,
    ListWarningsRequest,
};
use cluster_wire::rights::{rights_from_pb, rights_to_pb};
use cluster_wire::{Code, warnings};
use serde_json::{Value, json};

use crate::commands::manager::format_reachability;
use crate::invocation::Invocation;
use crate::output::{DockerInspectArgs, OutputArgs, OutputFormat, Table, format_pairs};
use crate::template::docker;
use crate::text::{format_rfc3339, format_time_ago};

#[derive(Debug, clap::Args)]
pub struct ClusterInfoArgs {
    #[command(flatten)]
    docker: DockerInspectArgs,

    #[command(flatten)]
    output_args: OutputArgs,
}

#[derive(serde::Serialize)]
struct ClusterInfo {
    #[serde(flatten)]
    view: ClusterView,
    /// The warnings with their kinds and objects. It is empty if the managers are older than 0.4.0.
    warning_details: Vec<Value>,
    /// The caller. The name is empty if the managers are older than 0.4.0.
    user: Value,
    acme_dns: AcmeDnsView,
    /// `None` if the managers are older than 0.5.0.
    dns: Option<Value>,
    /// `None` if the pause allowances adapt.
    fixed_pause_allowance_ms: Option<u64>,
    rebalances: bool,
}

/// The settings of DNS challenges. An empty value is not set.
#[derive(Default, serde::Serialize)]
struct AcmeDnsView {
    url: String,
    secret: String,
    resolver: String,
}

/// Managers before 0.4.0 name no caller.
async fn read_caller(client: &mut Client) -> Result<pb::GetCallerResponse, Error> {
    if !client.lists_warnings() {
        return Ok(Default::default());
    }
    match client.get_caller(pb::GetCallerRequest {}).await {
        Err(error) if error.code == Some(Code::OlderManager) => Ok(Default::default()),
        response => response,
    }
}

pub async fn run(args: &ClusterInfoArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request =
        GetClusterRequest { stale: args.output_args.stale, state_hash: !args.output_args.quiet };
    let mut client = invocation.client()?;
    let cluster = client.get_cluster(request).await?;
    let (fixed_pause_allowance_ms, rebalances) =
        (cluster.fixed_pause_allowance_ms, cluster.rebalances);
    let mut view = ClusterView::from(cluster);
    if args.output_args.quiet {
        return invocation.printer.print_line(&view.id);
    }
    // Skip the requests that older managers do not support. This command must also work with older managers, because
    // users run it to find out the managers' version.
    let (mut console, mut dns, mut acme_dns) = (None, None, AcmeDnsView::default());
    let mut api_host = None;
    if client.knows_routes() {
        let request = GetIngressSettingsRequest { stale: args.output_args.stale };
        let mut settings = client.get_ingress_settings(request).await?;
        (console, dns) = (settings.console.take(), settings.dns.take());
        api_host = settings.api.take().map(|route| route.host);
        acme_dns = AcmeDnsView {
            url: settings.acme_dns_url.clone(),
            secret: settings.acme_dns_secret.clone(),
            resolver: settings.acme_dns_resolver.clone(),
        };
        view.ingress = settings.into();
        add_volume_settings(&mut view, args.output_args.stale, &mut client).await?;
    }
    let (mut warning_details, caller) = (Vec::new(), read_caller(&mut client).await?);
    if client.lists_warnings() {
        match client.list_warnings(ListWarningsRequest { stale: args.output_args.stale }).await {
            Ok(response) => {
                view.warnings.extend(response.additional_texts);
                warning_details.extend(response.warnings.into_iter().map(|warning| {
                    json!({"kind": warning.kind, "object": warning.object, "text": warning.text, "services": warning.services})
                }));
            }
            Err(error) if error.code == Some(Code::OlderManager) => {}
            Err(error) => return Err(error),
        }
    }
    if let Some(format) = args.docker.custom_format() {
        return invocation.printer.formatted_object(&docker::info_object(&view), format);
    }
    let (user_name, rights) =
        (caller.name, caller.rights.unwrap_or_else(|| rights_to_pb(&Rights::ADMIN)));
    if args.output_args.output == OutputFormat::Json {
        let pb::Rights { role, stacks, allow, branches_of } = rights;
        let user = json!({"name": user_name, "role": role, "stacks": stacks, "branches_of": branches_of, "allow": allow});
        return invocation.printer.json(&ClusterInfo {
            view,
            warning_details,
            user,
            acme_dns,
dns: dns.map(|dns| json!({"provider": dns.provider, "secret": dns.secret, "zones": dns.zones, "addresses": dns.addresses})),
            fixed_pause_allowance_ms,
rebalances,
        });
    }
    // A later release may have rights that this one cannot parse.
    let rights = rights_from_pb(rights.clone()).map_or(rights.role, |parsed| parsed.to_string());
    let rows = [
        ("id", view.id.clone()),
        ("name", view.name.clone()),
        ("created", format_rfc3339(view.created_at_ms)),
        ("version", view.version.clone()),
        (
            "you",
            if user_name.is_empty() { String::new() } else { format!("{user_name}: {rights}") },
        ),
        ("API host", api_host.unwrap_or_default()),
        ("console", console.map(|route| format!("https://{}", route.host)).unwrap_or_default()),
        (
            "DNS records",
            dns.filter(|dns| dns.provider != "none").map(describe_dns).unwrap_or_default(),
        ),
        ("storm", view.storm.clone()),
        ("placement", view.strategy.clone()),
        ("rebalancing", if rebalances { "on".to_owned() } else { String::new() }),
        ("services", view.services.to_string()),
        ("tasks", view.tasks.to_string()),
        ("workers", format!("{} of {} ready", view.workers_ready, view.workers)),
        ("heartbeat", format!("{} ms, lease {} ms", view.heartbeat_period_ms, view.lease_ms)),
        (
            "pause allowance",
            fixed_pause_allowance_ms.map(duration::format_exact).unwrap_or_default(),
        ),
        ("snapshots", format_snapshot_schedule(&view)),
        ("spares", format_spare_policy(&view)),
        ("term, index", format!("{}, {}", view.term, view.index)),
        ("state hash", format_state_hash(&view)),
    ];
    let volume_rows = volume_setting_rows(&view.data, invocation.clock.now_ms());
    let text =
        format_pairs(&[&rows[..], &volume_rows, &ingress_rows(&view.ingress, acme_dns)].concat());
    let table = manager_table(view.managers);
    invocation.printer.write_stdout(format!("{text}\n{table}").as_bytes())?;
    for warning in &view.warnings {
        invocation.printer.message(&format!("warning: {}", one_line(warning)));
    }
    Ok(())
}

fn describe_dns(dns: pb::DnsStatus) -> String {
    let zones = if dns.zones.is_empty() { "all hosts".to_owned() } else { dns.zones.join(", ") };
    let addresses = if dns.addresses.is_empty() {
        "not written yet".to_owned()
    } else {
        dns.addresses.join(", ")
    };
    format!("{zones} through {}: {addresses}", dns.provider)
}

fn manager_table(managers: Vec<ManagerView>) -> Table {
    let mut table = Table::new(["MANAGER", "ID", "ADDRESS", "STATUS", "HEARD", "HOLDS"]);
    for manager in managers {
        let responder_mark = if manager.answering { " (answering)" } else { "" };
        let match_index =
            if manager.matched == 0 { String::new() } else { manager.matched.to_string() };
        let reachability = format_reachability(&manager);
        table.row([
            manager.name,
            manager.id,
            manager.address,
            format!("{}{responder_mark}", manager.role),
            reachability,
            match_index,
        ]);
    }
    table
}

/// Adds the volume settings to `view`, and warnings about volumes that have less protection than their settings
/// require.
async fn add_volume_settings(
    view: &mut ClusterView,
    stale: bool,
    client: &mut Client,
) -> Result<(), Error> {
    let settings = client.get_data_settings(GetDataSettingsRequest { stale }).await?;
    let volumes = client
        .list_volumes(ListVolumesRequest { stale, measured: false, only_sized: false })
        .await?
        .volumes;
    let now_ms = client.clock().now_ms();
    view.warnings.extend(
        warnings::backup_settings_warning(&settings, &volumes, now_ms).map(|warning| warning.text),
    );
    view.warnings.extend(warnings::volume_warning_texts(&volumes, now_ms));
    view.data = settings.into();
    Ok(())
}

/// Returns the rows for the volume settings. Default values are omitted, as for the ingress settings.
fn volume_setting_rows(view: &DataView, now_ms: u64) -> Vec<(&'static str, String)> {
    let mut rows = Vec::new();
    if !view.backup_to.is_empty() {
        rows.push(("backups to", view.backup_to.clone()));
        rows.push(("backup secret", view.backup_credentials.clone()));
        rows.push(("state backup", format_time_ago(view.state_backup_at_ms.unwrap_or(0), now_ms)));
    }
    if view.volume_copies > 1 {
        rows.push(("new volumes", format!("{} copies", view.volume_copies)));
    }
    rows
}

/// Returns the rows for the ingress settings. A setting at its default has an empty value, so its row is not printed.
fn ingress_rows(view: &IngressView, dns: AcmeDnsView) -> [(&'static str, String); 11] {
    let if_set = |is_set: bool, text: &str| if is_set { text.to_owned() } else { String::new() };
    [
        ("trusted proxies", view.trusted_proxies.join(", ")),
        ("PROXY protocol", if_set(view.proxy_protocol, "on")),
        ("ingress nodes", view.nodes.join(", ")),
        ("ACME directory", view.acme_directory.clone()),
        ("ACME CA", if_set(view.has_acme_ca, "uploaded")),
        ("ACME binding", view.acme_eab_key_id.clone()),
        ("ACME email", view.acme_email.clone()),
        ("ACME profile", view.acme_profile.clone()),
        ("ACME DNS hook", dns.url),
        ("ACME DNS secret", dns.secret),
        ("ACME DNS resolver", dns.resolver),
    ]
}

fn format_snapshot_schedule(view: &ClusterView) -> String {
    match view.snapshot_every_ms {
        0 => "off".to_owned(),
        ms => format!("every {}, {} kept", duration::format_exact(ms), view.snapshot_keep),
    }
}

fn format_state_hash(view: &ClusterView) -> String {
    match view.state_hash.as_str() {
        "" => String::new(),
        hash => format!("{hash} at index {}", view.index),
    }
}

fn format_spare_policy(view: &ClusterView) -> String {
    match view.replace_dead_managers_after_ms {
        0 => "do not replace dead managers".to_owned(),
        ms => format!("replace dead managers after {}", duration::format_exact(ms)),
    }
}
