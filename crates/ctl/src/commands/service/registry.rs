//! The registry flags of `service create` and `service update`.

use cluster_client::{Client, Error};
use cluster_model::registry::repository;
use cluster_pb::control::v1::SetLoginRequest;
use cluster_pb::types::v1 as pb;

use crate::docker_config;
use crate::invocation::Invocation;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Registry")]
pub struct RegistryArgs {
    /// Send this machine's Docker login for the image's registry to the workers that pull it
    #[arg(long)]
    pub with_registry_auth: bool,

    /// Let each worker resolve the image's tag itself, instead of using the same digest everywhere
    #[arg(long)]
    pub no_resolve_image: bool,
}

impl RegistryArgs {
    /// With `--with-registry-auth`, sends the local Docker login to the cluster. The login is stored only for the
    /// image's repository, so it does not replace a login for the whole registry.
    pub async fn send_credentials(
        &self,
        client: &mut Client,
        spec: &pb::ServiceSpec,
        invocation: &mut Invocation,
    ) -> Result<(), Error> {
        if !self.with_registry_auth {
            return Ok(());
        }
        let container = spec.task.as_ref().and_then(|task| task.container.as_ref());
        let registry = repository(container.map_or("", |container| container.image.as_str()));
        let login = docker_config::load_login(&registry)?.ok_or_else(|| {
            Error::refused(format!("--with-registry-auth: Docker has no login for {registry} here"))
                .hint("run `docker login`, or `clusterctl registry login`")
        })?;
        if login.is_short_lived {
            invocation.printer.message(&docker_config::short_lived_warning(&registry));
        }
        let request = SetLoginRequest { registry, credentials: Some(login.credentials) };
        client.set_login(request).await.map(drop)
    }
}
