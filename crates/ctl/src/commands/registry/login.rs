//! `registry login [REGISTRY]`

use std::io::IsTerminal as _;

use cluster_client::Error;
use cluster_pb::control::v1::{Credentials, SetLoginRequest};

use crate::docker_config::{self, Login, is_fleeting, registry_name, warn_fleeting};
use crate::invocation::Invocation;

const PASSWORD_MAX: u64 = 64 * 1024;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without --username, the login that `docker login` stored on this machine is \
                        used. The cluster stores it encrypted and sends it only to workers that \
                        pull from the registry. It is not verified before the first pull."
)]
pub struct Args {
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

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let registry = registry_name(&args.registry);
    let Login { credentials, is_fleeting } = match &args.username {
        Some(username) => {
            let (username, password) = (username.clone(), password(args)?);
            let is_fleeting = is_fleeting(&username);
            let credentials = Credentials { username, password, ..Credentials::default() };
            Login { credentials, is_fleeting }
        }
        None => docker_config::credentials(&registry)?.ok_or_else(|| {
            Error::usage(format!("Docker's configuration here has no login for {registry}"))
                .hint("add --username NAME --password-stdin, or run `docker login` first")
        })?,
    };
    let request = SetLoginRequest { registry: registry.clone(), credentials: Some(credentials) };
    invocation.client()?.set_login(request).await?;
    if is_fleeting {
        invocation.printer.say(&warn_fleeting(&registry));
    }
    invocation.printer.data(&registry)
}

/// From standard input, in one piece; a person is asked for it.
fn password(args: &Args) -> Result<String, Error> {
    let stdin = std::io::stdin();
    let read = if args.password_stdin {
        cluster_input::text::read(stdin, PASSWORD_MAX)
    } else if stdin.is_terminal() {
        rpassword::prompt_password("password: ")
    } else {
        return Err(Error::usage("--username: the password is missing; add --password-stdin"));
    };
    let text =
        read.map_err(|error| Error::refused("reading the password").cause(error.to_string()))?;
    let password = text.trim_end_matches(['\r', '\n']);
    if password.is_empty() {
        return Err(Error::usage("the password is empty"));
    }
    Ok(password.to_owned())
}
