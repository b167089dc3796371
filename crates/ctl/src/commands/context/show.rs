//! `context show [NAME]`

use cluster_client::Error;
use cluster_client::contexts::{self, Selection};
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::{OutputFormat, format_pairs};
use crate::text::format_rfc3339;

#[derive(Debug, clap::Args)]
pub struct ContextShowArgs {
    /// The context to show (default: the one in use)
    name: Option<String>,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
}

#[derive(Serialize)]
struct ContextView {
    name: String,
    cluster_id: String,
    managers: Vec<String>,
    /// The SSH hosts through which the managers are reached.
    ssh_hosts: Vec<String>,
    role: String,
    certificate_id: String,
    /// Empty if the certificate names no user, as in `admin.json`.
    user: String,
    expires_at_ms: u64,
}

pub fn run(args: &ContextShowArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let selection = match &args.name {
        Some(name) => Selection { name: Some(name.clone()), file: None },
        None => invocation.global.context_selection(),
    };
    let context = selection.load()?;
    let ssh = contexts::ssh_access(&selection.path()?, &context)?;
    let identity = context.identity().map_err(|error| Error::caused(&error))?;
    let leaf = identity.leaf().map_err(|error| Error::caused(&error))?;
    let view = ContextView {
        managers: context.contacts(),
        ssh_hosts: ssh.hosts,
        name: context.name,
        cluster_id: context.cluster_id,
        role: identity.role.to_string(),
        certificate_id: identity.node_id,
        user: leaf.user.unwrap_or_default(),
        expires_at_ms: leaf.not_after * 1000,
    };
    if args.output == OutputFormat::Json {
        return invocation.printer.json(&view);
    }
    let mut pairs = vec![
        ("name", view.name),
        ("cluster", view.cluster_id),
        ("managers", view.managers.join(", ")),
        ("role", view.role),
        ("certificate", view.certificate_id),
        ("user", if view.user.is_empty() { "that of admin.json".to_owned() } else { view.user }),
        ("expires", format_rfc3339(view.expires_at_ms)),
    ];
    if !view.ssh_hosts.is_empty() {
        let condition = if ssh.tries_direct_first { " (if a direct connection fails)" } else { "" };
        pairs.push(("through ssh", view.ssh_hosts.join(", ") + condition));
    }
    invocation.printer.write_stdout(format_pairs(&pairs).as_bytes())
}
