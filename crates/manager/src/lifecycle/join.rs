//! Joins a cluster as an additional manager: exchanges the token for a certificate, then requests membership.

use std::time::Duration;

use anyhow::{Context as _, bail};
use cluster_daemon::unix_time_ms;
use cluster_identity::net::NetTransport;
use cluster_identity::{
    ChannelOptions, Identity, JoinToken, KeyAndCsr, Role, TlsClient, TlsIdentity, connect, now_unix,
};
use cluster_pb::ca::v1::JoinRequest;
use cluster_pb::ca::v1::ca_client::CaClient;
use cluster_pb::peer::v1::JoinGroupRequest;
use cluster_pb::peer::v1::peer_client::PeerClient;
use cluster_wire::Code;
use cluster_wire::error::{code_of, hint_of};

use crate::cli::ManagerArgs;

/// Timeout for one membership request. The leader first brings the new manager's log up to date.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum number of attempts to become a member.
const MAX_ATTEMPTS: u32 = 30;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Requests a certificate from each configured manager in turn, until one issues it.
pub async fn request_certificate(
    cli: &ManagerArgs,
    name: &str,
    net: &NetTransport,
) -> anyhow::Result<Identity> {
    let token_text = cli.token.as_deref().context(
        "--token (or CLUSTER_JOIN_TOKEN) is needed to join: get one with `clusterctl cluster token \
         --role manager`",
    )?;
    let token: JoinToken = token_text.parse().context("--token is not a join token")?;
    if token.role != Role::Manager {
        bail!(
            "--token is for joining as a {}; get one with `clusterctl cluster token --role manager`",
            token.role
        );
    }
    let mut failures = Vec::new();
    for address in &cli.join {
        match request_certificate_from(address, &token, name, net).await {
            Ok(identity) => return Ok(identity),
            Err(error) => failures.push(format!("{address}: {error:#}")),
        }
    }
    bail!("no manager gave this machine a certificate:\n  {}", failures.join("\n  "))
}

async fn request_certificate_from(
    address: &str,
    token: &JoinToken,
    name: &str,
    net: &NetTransport,
) -> anyhow::Result<Identity> {
    let client = TlsClient::pinned(token.ca_digest)?.with_transport(net);
    let channel = connect(address, &client, &ChannelOptions::default()).await?;
    let key = KeyAndCsr::generate()?;
    let request = JoinRequest {
        token: token.to_string(),
        csr_der: key.csr_pem.clone().into_bytes(),
        name: name.to_owned(),
        role: Role::Manager.to_string(),
        now_ms: unix_time_ms(),
    };
    let response = CaClient::new(channel).join(request).await;
    let response = response.map_err(|status| refusal_to_error(&status))?.into_inner();
    Ok(Identity::new(response.chain, key.key_pem, response.ca)?)
}

/// Converts a manager's refusal into an error with a hint.
fn refusal_to_error(status: &tonic::Status) -> anyhow::Error {
    let hint = match code_of(status) {
        Some(Code::NameTaken) => Some(
            "give this machine another with --name NAME, or remove the manager that had it: \
             `clusterctl manager rm NAME`"
                .to_owned(),
        ),
        _ => hint_of(status),
    };
    match hint {
        Some(hint) => anyhow::anyhow!("{} ({hint})", status.message()),
        None => anyhow::anyhow!("{}", status.message()),
    }
}

/// This manager was removed from the cluster, so retrying is pointless.
#[derive(Debug, thiserror::Error)]
#[error(
    "this manager was removed from the cluster; to join again, use an empty data directory (--join, --token)"
)]
pub struct ManagerRemovedError;

/// Requests membership until a manager grants it. This is idempotent.
pub async fn request_membership(
    addresses: impl Fn() -> Vec<String>,
    identity: &TlsIdentity,
    request: &JoinGroupRequest,
) -> anyhow::Result<()> {
    let client = TlsClient::for_any_manager(identity);
    let mut last_error = String::new();
    let is_valid = || identity.leaf().is_valid_at(now_unix());
    let was_valid = is_valid();
    for attempt in 0..MAX_ATTEMPTS {
        if attempt > 0 {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        // The clock was changed and the certificate is no longer valid, so no attempt can succeed. The next start
        // requests a new certificate.
        if was_valid && !is_valid() {
            bail!(
                "the date was set while this manager joined, and its certificate is of the old one; start it again"
            );
        }
        for address in &addresses() {
            let rpc = async {
                let channel = connect(address, &client, &ChannelOptions::default()).await?;
                let response = PeerClient::new(channel).join_group(request.clone()).await;
                response.map(drop).map_err(|status| match code_of(&status) {
                    Some(Code::Removed) => anyhow::Error::new(ManagerRemovedError),
                    _ => anyhow::anyhow!("{}", status.message()),
                })
            };
            match tokio::time::timeout(ATTEMPT_TIMEOUT, rpc).await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(error)) if error.downcast_ref::<ManagerRemovedError>().is_some() => {
                    return Err(error);
                }
                Ok(Err(error)) => last_error = format!("{address}: {error:#}"),
                Err(_) => {
                    last_error =
                        format!("{address}: no answer within {} s", ATTEMPT_TIMEOUT.as_secs())
                }
            }
            tracing::info!(reason = last_error, "not yet a member");
        }
    }
    bail!("the managers did not make this one a member; last: {last_error}")
}
