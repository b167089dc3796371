//! Joins the cluster. The join token pins the CA and authorizes the request, and a manager signs this node's key.
//!
//! Only the first start with a data directory joins; later starts use the identity that is stored there.

use std::path::Path;
use std::time::{Duration, Instant};

use cluster_daemon::Backoff;
use cluster_identity::{
    ChannelOptions, ConnectError, Identity, IdentityError, JoinToken, KeyAndCsr, Role, TlsClient,
    TokenError, connect, net::NetTransport,
};
use cluster_pb::ca::v1::ca_client::CaClient;
use cluster_pb::ca::v1::{JoinRequest, JoinResponse};
use cluster_wire::Code;
use cluster_wire::error::{code_of, hint_of};
use tonic::Status;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    #[error("field `--token`: not usable")]
    Token(#[source] TokenError),
    #[error(
        "field `--token`: this token is for managers; a worker needs the one that `clusterctl \
         cluster token --role worker` prints"
    )]
    WrongRole,
    #[error(
        "field `--token`: the data directory {dir} belongs to a node of cluster {cluster_id}, and the \
         token to another cluster; leave out --token, or use an empty data directory and keep this one, \
         because it holds the node's volumes"
    )]
    OtherCluster { dir: String, cluster_id: String },
    #[error(
        "field `--data-dir`: {dir} belongs to the {role} {node_id}; a worker needs a directory of its \
         own"
    )]
    OtherRole { dir: String, role: Role, node_id: String },
    #[error(
        "field `--join`: {} holds no identity yet, so the first start needs --join and --token",
        dir
    )]
    NotAMember { dir: String },
    #[error("the certificate request is not PEM")]
    InvalidCsr(#[source] pem::PemError),
    #[error("preparing TLS for the join")]
    Tls(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("field `--join`: joining through {address} failed")]
    Connect {
        address: String,
        #[source]
        source: ConnectError,
    },
    #[error("{address} refused the join: {}{}", status.message(), hint_suffix(status))]
    Refused { address: String, status: Box<Status> },
    #[error(
        "field `--join`: no manager could be reached at {addresses} within {timeout:?}; the last \
         error was: {last}"
    )]
    Unreachable { addresses: String, timeout: Duration, last: String },
    #[error("the manager at {address} returned an unusable identity")]
    InvalidIdentity {
        address: String,
        #[source]
        source: IdentityError,
    },
    #[error("the manager at {address} belongs to cluster {seen}, but signed for cluster {signed}")]
    ClusterMismatch { address: String, seen: String, signed: String },
    #[error(transparent)]
    Identity(IdentityError),
}

impl JoinError {
    /// Returns whether no manager could be reached. Other errors are not retried.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
    }
}

fn hint_suffix(status: &Status) -> String {
    if code_of(status) == Some(Code::NameTaken) {
        return " (give this machine another with --name NAME, or remove the node that had it: \
                `clusterctl node rm NAME`)"
            .to_owned();
    }
    hint_of(status).map_or(String::new(), |hint| format!(" ({hint})"))
}

/// Parses a join token and checks that it is a worker token.
pub fn parse_token(text: &str) -> Result<JoinToken, JoinError> {
    let token: JoinToken = text.parse().map_err(JoinError::Token)?;
    if token.role != Role::Worker {
        return Err(JoinError::WrongRole);
    }
    Ok(token)
}

/// Loads the identity stored in `dir`, even if it has expired. Returns `None` before the first join.
///
/// If a token is given, it must belong to the same cluster, although its CA may have been rotated since. A mismatch
/// means that this is the wrong data directory.
pub fn load_identity(dir: &Path, given: Option<&JoinToken>) -> Result<Option<Identity>, JoinError> {
    let dir_name = || dir.display().to_string();
    let identity = match Identity::load_ignoring_expiry(dir) {
        Ok(identity) => identity,
        Err(IdentityError::NotFound { .. }) => return Ok(None),
        Err(error) => return Err(JoinError::Identity(error)),
    };
    if identity.role != Role::Worker {
        let Identity { role, node_id, .. } = identity;
        return Err(JoinError::OtherRole { dir: dir_name(), role, node_id });
    }
    if let Some(token) = given
        && !identity.has_trusted_ca(dir, &token.ca_digest)
    {
        return Err(JoinError::OtherCluster { dir: dir_name(), cluster_id: identity.cluster_id });
    }
    Ok(Some(identity))
}

/// Joins through any of the addresses; returns the new identity and the managers' addresses.
///
/// *On failure*: unresponsive addresses are retried until `timeout` expires. A refusal is returned immediately, because
/// a retry would not change it. `key` must be the same for every attempt, also after a restart: if the managers
/// registered the node's name but their response was lost, they recognise the retry by its key.
pub async fn join(
    addresses: &[String],
    token: &JoinToken,
    name: &str,
    key: &KeyAndCsr,
    timeout: Duration,
    net: &NetTransport,
) -> Result<(Identity, Vec<String>), JoinError> {
    let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(3));
    let deadline = Instant::now() + timeout;
    loop {
        let mut last_error = String::new();
        for address in addresses {
            match try_join(address, token, name, key, net).await {
                Err(JoinError::Connect { source, .. }) if is_transient(&source) => {
                    last_error = cluster_daemon::error_chain(&source);
                }
                Err(JoinError::Refused { status, .. }) if is_retryable(&status) => {
                    last_error = format!("{address}: {}", status.message());
                }
                other => return other,
            }
            tracing::warn!(address, error = last_error, "cannot join yet; retrying");
        }
        let delay = backoff.next_delay();
        if Instant::now() + delay >= deadline {
            return Err(JoinError::Unreachable {
                addresses: addresses.join(", "),
                timeout,
                last: last_error,
            });
        }
        tokio::time::sleep(delay).await;
    }
}

async fn try_join(
    address: &str,
    token: &JoinToken,
    name: &str,
    key: &KeyAndCsr,
    net: &NetTransport,
) -> Result<(Identity, Vec<String>), JoinError> {
    let tls = TlsClient::pinned(token.ca_digest).map_err(|error| JoinError::Tls(error.into()))?;
    let tls = tls.with_transport(net);
    let options = ChannelOptions { request_timeout: Some(REQUEST_TIMEOUT), ..Default::default() };
    let failed = |source| JoinError::Connect { address: address.into(), source };
    let channel = connect(address, &tls, &options).await.map_err(failed)?;
    let csr_der = pem::parse(&key.csr_pem).map_err(JoinError::InvalidCsr)?.into_contents();
    let request = JoinRequest {
        token: token.to_string(),
        csr_der,
        name: name.to_owned(),
        role: Role::Worker.to_string(),
        now_ms: cluster_identity::now_unix() * 1000,
    };
    let refused = |status| JoinError::Refused { address: address.into(), status: Box::new(status) };
    let response = CaClient::new(channel).join(request).await.map_err(refused)?.into_inner();
    let JoinResponse { chain, ca, managers, .. } = response;
    let identity = Identity::new(chain, key.key_pem.clone(), ca)
        .map_err(|source| JoinError::InvalidIdentity { address: address.into(), source })?;
    let seen = tls.pinned_ca().map(|seen| seen.cluster_id).unwrap_or_default();
    if seen != identity.cluster_id {
        let signed = identity.cluster_id;
        return Err(JoinError::ClusterMismatch { address: address.into(), seen, signed });
    }
    Ok((identity, managers))
}

/// Returns whether a connection error may be temporary, for example while the manager or the network is starting.
fn is_transient(error: &ConnectError) -> bool {
    matches!(
        error,
        ConnectError::Unreachable { .. }
            | ConnectError::Timeout { .. }
            | ConnectError::Closed { .. }
            | ConnectError::Handshake { .. }
            | ConnectError::Http2 { .. }
    )
}

fn is_retryable(status: &Status) -> bool {
    match code_of(status) {
        // Joining is idempotent, so an unknown outcome can be retried.
        Some(code) => code.is_retryable() || code == Code::UnknownOutcome,
        None => matches!(
            status.code(),
            tonic::Code::Unavailable | tonic::Code::DeadlineExceeded | tonic::Code::Cancelled
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_and_malformed_tokens_are_rejected() {
        let digest = "a".repeat(52);
        let secret = "a".repeat(26);
        let worker = format!("CLUSTER-1-worker-{digest}-{secret}");
        let manager = format!("CLUSTER-1-manager-{digest}-{secret}");
        assert!(parse_token(&worker).is_ok());
        let error = parse_token(&manager).unwrap_err().to_string();
        assert!(error.contains("--role worker"), "{error}");
        assert!(matches!(parse_token("nonsense"), Err(JoinError::Token(_))));
    }

    #[test]
    fn empty_directory_has_no_identity() {
        let dir = tempfile::tempdir().unwrap();
        assert!(load_identity(dir.path(), None).unwrap().is_none());
    }
}
