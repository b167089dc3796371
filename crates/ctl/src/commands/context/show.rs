//! `context show [NAME]`

use cluster_client::Error;
use cluster_client::contexts::Store;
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
    role: String,
    certificate_id: String,
    /// Empty if the certificate names no user, as in `admin.json`.
    user: String,
    expires_at_ms: u64,
}

pub fn run(args: &ContextShowArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let context = match &args.name {
        Some(name) => Store::of_user()?.load(name)?,
        None => invocation.global.context_selection().load()?,
    };
    let identity = context.identity().map_err(|error| Error::caused(&error))?;
    let leaf = identity.leaf().map_err(|error| Error::caused(&error))?;
    let view = ContextView {
        managers: context.contacts(),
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
    let text = format_pairs(&[
        ("name", view.name),
        ("cluster", view.cluster_id),
        ("managers", view.managers.join(", ")),
        ("role", view.role),
        ("certificate", view.certificate_id),
        ("user", if view.user.is_empty() { "that of admin.json".to_owned() } else { view.user }),
        ("expires", format_rfc3339(view.expires_at_ms)),
    ]);
    invocation.printer.write_stdout(text.as_bytes())
}
