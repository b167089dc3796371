//! `context import FILE [--name NAME]`

use std::path::PathBuf;

use cluster_client::Error;
use cluster_client::contexts::{self, ADMIN_FILE, Store};
use cluster_client::ssh::{SshAccess, parse_host};
use cluster_client::tunnel::parse_api_host;
use cluster_identity::{Context, LeafCertificate};

#[cfg(target_os = "linux")]
use crate::commands::lab::context::local_manager_addresses;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct ContextImportArgs {
    /// The context file, such as the admin.json in a manager's data directory
    file: PathBuf,

    /// Name for the context (default: the one in the file)
    #[arg(long)]
    name: Option<String>,

    /// Look for managers here first; may be repeated. Use it if the addresses in the file are out of date
    #[arg(long, value_name = "IP:PORT")]
    manager: Vec<String>,

    /// Connect only through this SSH host, which must reach the managers; may be repeated, for failover
    #[arg(long, value_name = "USER@HOST", value_delimiter = ',', value_parser = parse_host)]
    ssh: Vec<String>,

    /// Connect through the cluster's API host, on port 443
    #[arg(long, conflicts_with = "ssh", value_name = "HOST", value_parser = parse_api_host)]
    via: Option<String>,

    /// Replace a context of the same name, even if it belongs to another cluster
    #[arg(long)]
    force: bool,
}

pub fn run(args: &ContextImportArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut context = contexts::load(&args.file)?;
    if let Some(name) = &args.name {
        context.name.clone_from(name);
    }
    let lab_managers =
        local_manager_addresses(&context.cluster_id).filter(|_| args.manager.is_empty());
    match lab_managers {
        Some(managers) => (context.managers, context.learned) = (managers, Vec::new()),
        None => prepend_managers(&mut context, &args.manager),
    }
    let store = Store::of_user()?;
    let user_change = detect_user_change(&store, &context);
    store.save(&context, args.force)?;
    if !args.ssh.is_empty() || args.via.is_some() {
        let ssh = args
            .via
            .clone()
            .map_or_else(|| SshAccess::new(args.ssh.clone(), false), SshAccess::through_api_host);
        ssh.save(&store.path(&context.name), &context.cluster_id)?;
    }
    if let Some((old_user, new_user)) = user_change {
        invocation.printer.message(&format!(
            "notice: `{}` was the context of {old_user}, and is that of {new_user} now; next time, --name keeps both",
            context.name
        ));
    }
    store.set_current(&context.name)?;
    invocation.printer.print_line(&context.name)
}

/// Only Linux can run a lab.
#[cfg(not(target_os = "linux"))]
fn local_manager_addresses(_cluster_id: &str) -> Option<Vec<String>> {
    None
}

/// Returns the old and the new user if `context` would replace a stored context of another user.
fn detect_user_change(store: &Store, context: &Context) -> Option<(String, String)> {
    let user_of = |context: &Context| {
        let user = LeafCertificate::from_pem(&context.chain_pem).ok()?.user;
        Some(user.unwrap_or_else(|| ADMIN_FILE.to_owned()))
    };
    let (old_user, new_user) = (user_of(&store.load(&context.name).ok()?)?, user_of(context)?);
    (old_user != new_user).then_some((old_user, new_user))
}

/// Puts `managers` first among the context's addresses. The addresses are validated when the context is saved.
fn prepend_managers(context: &mut Context, managers: &[String]) {
    if managers.is_empty() {
        return;
    }
    let mut addresses = managers.to_vec();
    addresses.extend(context.contacts().into_iter().filter(|address| !managers.contains(address)));
    context.managers = addresses;
    // Clear the addresses that were learned from the cluster, which would otherwise be tried before the given managers.
    context.learned.clear();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ca, context};

    #[test]
    fn given_managers_are_tried_first() {
        let mut context = context(&ca("c1"), "a", vec!["10.0.0.1:7001".into()]);
        prepend_managers(&mut context, &["10.0.0.4:7001".into(), "10.0.0.1:7001".into()]);
        assert_eq!(context.contacts(), ["10.0.0.4:7001", "10.0.0.1:7001"]);
        prepend_managers(&mut context, &["10.0.0.5:7001".into()]);
        assert_eq!(context.contacts(), ["10.0.0.5:7001", "10.0.0.4:7001", "10.0.0.1:7001"]);
    }
}
