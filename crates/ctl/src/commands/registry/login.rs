//! `registry login [REGISTRY]`

use std::io::IsTerminal as _;

use cluster_client::Error;
use cluster_pb::control::v1::{Credentials, SetLoginRequest};

use crate::docker_config::{
    self, DockerLogin, is_short_lived_user, normalize_registry, short_lived_warning,
};
use crate::invocation::Invocation;

const MAX_PASSWORD_BYTES: u64 = 64 * 1024;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --username, the login that `docker login` stored on this machine is \
                        used. The cluster stores it encrypted and sends it only to workers that \
                        pull from the registry. It is not verified before the first pull."
)]
pub struct RegistryLoginArgs {
    /// HOST[:PORT], or with /PATH for a part of the registry
    #[arg(default_value = "docker.io")]
    registry: String,

    /// User name
    #[arg(long, short)]
    username: Option<String>,

    /// Read the password or access token from standard input
    #[arg(long, requires = "username")]
    password_stdin: bool,
}

pub async fn run(args: &RegistryLoginArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let registry = normalize_registry(&args.registry);
    let DockerLogin { credentials, is_short_lived: expires_soon } = match &args.username {
        Some(username) => {
            let (username, password) = (username.clone(), read_password(args)?);
            let is_short_lived = is_short_lived_user(&username);
            let credentials = Credentials { username, password, ..Credentials::default() };
            DockerLogin { credentials, is_short_lived }
        }
        None => docker_config::load_login(&registry)?.ok_or_else(|| {
            Error::usage(format!("Docker's configuration here has no login for {registry}"))
                .hint("add --username NAME --password-stdin, or run `docker login` first")
        })?,
    };
    let request = SetLoginRequest { registry: registry.clone(), credentials: Some(credentials) };
    invocation.client()?.set_login(request).await?;
    if expires_soon {
        invocation.printer.message(&short_lived_warning(&registry));
    }
    invocation.printer.print_line(&registry)
}

/// Reads the password from all of standard input with `--password-stdin`, or else prompts for it on a terminal.
fn read_password(args: &RegistryLoginArgs) -> Result<String, Error> {
    let stdin = std::io::stdin();
    let input = if args.password_stdin {
        cluster_input::text::read(stdin, MAX_PASSWORD_BYTES)
    } else if stdin.is_terminal() {
        rpassword::prompt_password("password: ")
    } else {
        return Err(Error::usage("--username: the password is missing; add --password-stdin"));
    };
    let text =
        input.map_err(|error| Error::refused("reading the password").cause(error.to_string()))?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(Error::usage("the password is empty"));
    }
    Ok(password.to_owned())
}
