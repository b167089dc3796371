//! Lets the project directory name the stack, as in Compose.

use cluster_client::Error;
use cluster_pb::control::v1::GetServiceRequest;
use cluster_wire::Code;

use super::branch::BranchArg;
use super::files::ComposeFileArgs;
use crate::invocation::Invocation;

#[derive(Clone, Debug, clap::Args)]
pub struct StackNameArg {
    /// Name of the stack (default: the one that `stack deploy` would deploy from this directory)
    #[arg(value_name = "STACK")]
    stack: Option<String>,

    #[command(flatten)]
    branch: BranchArg,
}

impl StackNameArg {
    pub fn resolve(&self) -> Result<String, Error> {
        Ok(self.branch.stack_of(self.stack.clone().map_or_else(default_stack, Ok)?))
    }
}

pub fn default_stack() -> Result<String, Error> {
    let project = ComposeFileArgs::default().load_for_names().map_err(|error| {
        Error::usage("no stack name was given, and no Compose project could be loaded here")
            .cause(error.message)
            .hint("name one that `clusterctl stack ls` shows, or run the command in its project directory")
    })?;
    Ok(project.name)
}

/// Expands a service's key in the project's Compose file, optionally with a slot as in `web.2`, to its name in the
/// cluster. Any other name, and the name of an existing service, is returned unchanged.
///
/// Commands that change services do not use this, so that a script's `service rm web` cannot remove `shop_web`.
pub async fn qualify_service(name: &str, invocation: &Invocation) -> String {
    let Ok(project) = ComposeFileArgs::default().load_for_names() else { return name.to_owned() };
    let services = project.loaded.root.map().and_then(|root| root.get("services")?.map());
    let without_slot = name.rsplit_once('.').filter(|(_, slot)| slot.parse::<u32>().is_ok());
    let key = without_slot.map_or(name, |(key, _)| key);
    if services.is_some_and(|services| services.get(key).is_some())
        && let Ok(mut client) = invocation.client()
        && let Err(error) =
            client.get_service(GetServiceRequest { service: key.to_owned(), stale: true }).await
        && error.code == Some(Code::NotFound)
    {
        return format!("{}_{name}", project.name);
    }
    name.to_owned()
}
