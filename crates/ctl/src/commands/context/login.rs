//! `context login HOST --user NAME --ca-digest DIGEST`

use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster_client::Error;
use cluster_client::contexts::Store;
use cluster_client::ssh::SshAccess;
use cluster_client::tunnel::{self, parse_api_host};
use cluster_identity::{
    CaDigest, ChannelOptions, Context, Identity, KeyAndCsr, TlsClient, connect,
};
use cluster_pb::ca::v1::LogInRequest;
use cluster_pb::ca::v1::ca_client::CaClient;

use crate::invocation::Invocation;

/// GitHub Actions sets these variables in a job with the permission `id-token: write`.
const GITHUB_URL_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_URL";
const GITHUB_BEARER_VARIABLE: &str = "ACTIONS_ID_TOKEN_REQUEST_TOKEN";
/// The manager may have to fetch the issuer's keys first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const TOKEN_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "`clusterctl user create --trust-github` or `--trust-issuer` prints this command with its values, none of \
                        which is secret. The token's audience must be the cluster's id."
)]
pub struct ContextLoginArgs {
    /// The cluster's API host
    #[arg(value_name = "HOST", value_parser = parse_api_host)]
    api_host: String,

    /// The user who trusts this job
    #[arg(long, value_name = "NAME")]
    user: String,

    /// The digest of the cluster's CA, by which the managers are authenticated
    #[arg(long, value_name = "DIGEST")]
    ca_digest: CaDigest,

    /// Read the job's token from this file, or `-` for standard input (default: request it from GitHub Actions)
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

pub async fn run(args: &ContextLoginArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let host = &args.api_host;
    let tls = TlsClient::pinned(args.ca_digest).map_err(|error| Error::caused(&error))?;
    let tls = tls.with_transport(&tunnel::transport(host));
    let options =
        ChannelOptions { connect_timeout: invocation.global.timeout, ..Default::default() };
    let channel = connect(host, &tls, &options).await.map_err(|error| {
        Error::unreachable(format!("no manager with this CA answers through {host}"))
            .cause(Error::caused(&error).to_string())
            .hint("compare the host with `clusterctl cluster info`; a rotation of the CA changes its digest")
    })?;
    let cluster_id = tls.pinned_ca().map(|ca| ca.cluster_id).unwrap_or_default();
    let token = match &args.token_file {
        Some(path) => read_token(path)?,
        None => request_github_token(&cluster_id).await?,
    };
    let key = KeyAndCsr::generate().map_err(|error| Error::caused(&error))?;
    let request =
        LogInRequest { user: args.user.clone(), token, csr_der: key.csr_pem.into_bytes() };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, CaClient::new(channel).log_in(request))
        .await
        .map_err(|_| Error::timed_out("no manager answered the login in time"))?
        .map_err(|status| {
            Error::from_status(&status).hint("each login needs a new token; `clusterctl user ls` shows the jobs that a user trusts, and the managers' logs show an unreachable issuer")
        })?
        .into_inner();
    let identity = Identity::new(response.chain, key.key_pem, response.ca)
        .map_err(|error| Error::caused(&error))?;
    // The name is not the cluster's alone, so that the context never replaces a person's.
    let name =
        String::from_iter(format!("{}-{}", args.user, response.cluster_name).chars().take(64));
    let context = Context::new(&name, vec![host.clone()], &identity)
        .map_err(|error| Error::caused(&error))?;
    let store = Store::of_user()?;
    store.save(&context, false)?;
    SshAccess::through_api_host(host.clone()).save(&store.path(&name), &context.cluster_id)?;
    store.set_current(&name)?;
    invocation.printer.message(&format!("logged in as {} for one hour", args.user));
    invocation.printer.print_line(&name)
}

fn read_token(path: &Path) -> Result<String, Error> {
    let mut token = String::new();
    let result = match path.to_str() {
        Some("-") => std::io::stdin().take(TOKEN_BYTES_MAX).read_to_string(&mut token),
        _ => std::fs::File::open(path)
            .and_then(|file| file.take(TOKEN_BYTES_MAX).read_to_string(&mut token)),
    };
    result.map_err(|error| Error::usage(format!("--token-file {}: {error}", path.display())))?;
    match token.trim() {
        "" => Err(Error::usage(format!("--token-file {}: is empty", path.display()))),
        token => Ok(token.to_owned()),
    }
}

async fn request_github_token(audience: &str) -> Result<String, Error> {
    let variable = |name| std::env::var(name).ok().filter(|value| !value.is_empty());
    let (url, bearer) = variable(GITHUB_URL_VARIABLE).zip(variable(GITHUB_BEARER_VARIABLE)).ok_or_else(|| {
        Error::usage("this is no job of GitHub Actions that may request a token").hint(
            "give the job `permissions: {id-token: write}`, which a pull request from a fork never gets; elsewhere, use --token-file",
        )
    })?;
    // A provider may be installed already.
    drop(std::sync::Arc::unwrap_or_clone(cluster_identity::crypto_provider()).install_default());
    let request = async {
        let client = reqwest::Client::builder().timeout(REQUEST_TIMEOUT).build()?;
        let response =
            client.get(url).query(&[("audience", audience)]).bearer_auth(bearer).send().await?;
        response.error_for_status()?.bytes().await
    };
    let failed = || Error::unreachable("GitHub Actions has issued no token");
    let body = request
        .await
        .map_err(|error| failed().cause(Error::caused(&error.without_url()).to_string()))?;
    let body: serde_json::Value = serde_json::from_slice(&body).map_err(|_| failed())?;
    body["value"].as_str().map(str::to_owned).ok_or_else(failed)
}
