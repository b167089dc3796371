//! `context import FILE [--name NAME]`

use std::path::PathBuf;

use cluster_client::Error;
use cluster_client::contexts::{self, ADMIN_FILE, Store};
use cluster_identity::{Context, Leaf};

use crate::commands::lab::context::managers_from_here;
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The context file, such as the admin.json in the first manager's data folder
    file: PathBuf,

    /// Name for the context (default: the one in the file)
    #[arg(long)]
    name: Option<String>,

    /// Look for managers here first; may be repeated. Use it if the addresses in the file are out of date
    #[arg(long, value_name = "IP:PORT")]
    manager: Vec<String>,

    /// Replace a context of the same name, even if it belongs to another cluster
    #[arg(long)]
    force: bool,
}

pub fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut context = contexts::load(&args.file)?;
    if let Some(name) = &args.name {
        context.name.clone_from(name);
    }
    let of_lab = managers_from_here(&context.cluster_id).filter(|_| args.manager.is_empty());
    match of_lab {
        Some(managers) => (context.managers, context.learned) = (managers, Vec::new()),
        None => look_first(&mut context, &args.manager),
    }
    let store = Store::of_user()?;
    let replaced = other_user(&store, &context);
    store.save(&context, args.force)?;
    if let Some((before, now)) = replaced {
        invocation.printer.say(&format!(
            "notice: `{}` was the context of {before}, and is that of {now} now; next time, --name keeps both",
            context.name
        ));
    }
    store.set_current(&context.name)?;
    invocation.printer.data(&context.name)
}

/// Whose context takes the place of whose, if they are two.
fn other_user(store: &Store, context: &Context) -> Option<(String, String)> {
    let user = |context: &Context| {
        let user = Leaf::from_pem(&context.chain_pem).ok()?.user;
        Some(user.unwrap_or_else(|| ADMIN_FILE.to_owned()))
    };
    let (before, now) = (user(&store.load(&context.name).ok()?)?, user(context)?);
    (before != now).then_some((before, now))
}

/// Saving checks the addresses.
fn look_first(context: &mut Context, managers: &[String]) {
    if managers.is_empty() {
        return;
    }
    let mut all = managers.to_vec();
    all.extend(context.contacts().into_iter().filter(|known| !managers.contains(known)));
    context.managers = all;
    // What was learned would stand before them.
    context.learned.clear();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ca, context};

    #[test]
    fn a_file_that_is_older_than_the_managers_is_told_where_they_are() {
        let mut context = context(&ca("c1"), "a", vec!["10.0.0.1:7001".into()]);
        look_first(&mut context, &["10.0.0.4:7001".into(), "10.0.0.1:7001".into()]);
        assert_eq!(context.contacts(), ["10.0.0.4:7001", "10.0.0.1:7001"]);
        look_first(&mut context, &["10.0.0.5:7001".into()]);
        assert_eq!(context.contacts(), ["10.0.0.5:7001", "10.0.0.4:7001", "10.0.0.1:7001"]);
    }
}
