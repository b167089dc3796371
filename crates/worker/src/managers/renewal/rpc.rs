//! The CA requests used for certificate renewal. Each request opens its own connection.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use cluster_identity::{
    ChannelOptions, Identity, KeyAndCsr, TlsClient, TlsIdentity, connect, now_unix,
};
use cluster_pb::ca::v1::ca_client::CaClient;
use cluster_pb::ca::v1::{ConfirmTrustRequest, RecoverRequest, RenewRequest, RenewResponse};
use cluster_wire::error::{code_of, hint_of};
use tonic::Status;
use tonic::transport::Channel;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Domain separation prefix for the CSR that is signed with an expired certificate's key. Managers expect this value.
const RECOVER_SIGNATURE_PREFIX: &[u8] = b"cluster recover";

async fn connect_to_ca(client: &TlsClient, manager: &str) -> anyhow::Result<CaClient<Channel>> {
    let options = ChannelOptions { request_timeout: Some(REQUEST_TIMEOUT), ..Default::default() };
    Ok(CaClient::new(connect(manager, client, &options).await?))
}

/// Requests a new certificate, authenticating with the current, valid certificate.
pub(super) async fn renew(tls: &TlsIdentity, dir: &Path, manager: &str) -> anyhow::Result<()> {
    let key = KeyAndCsr::generate()?;
    let csr_der = pem::parse(&key.csr_pem)?.into_contents();
    let mut ca = connect_to_ca(&TlsClient::for_any_manager(tls), manager).await?;
    let response = ca.renew(RenewRequest { csr_der }).await.map_err(status_to_error)?.into_inner();
    install_certificate(tls, dir, key, response)
}

/// Requests a new certificate, authenticating with the key of an expired certificate.
pub(super) async fn recover(tls: &TlsIdentity, dir: &Path, manager: &str) -> anyhow::Result<()> {
    let key = KeyAndCsr::generate()?;
    let csr_der = pem::parse(&key.csr_pem)?.into_contents();
    let identity = tls.identity();
    let request = RecoverRequest {
        certificate: identity.chain_pem.clone(),
        signature: identity.sign(&[RECOVER_SIGNATURE_PREFIX, &csr_der].concat())?,
        csr_der,
    };
    let mut ca = connect_to_ca(&TlsClient::anonymous(tls)?, manager).await?;
    let response = ca.recover(request).await.map_err(status_to_error)?.into_inner();
    install_certificate(tls, dir, key, response)
}

/// Reports to a manager which CAs this node trusts, authenticating with the current certificate.
pub(super) async fn confirm_trust(tls: &TlsIdentity, manager: &str) -> anyhow::Result<()> {
    let digests = tls.identity().ca_digests();
    let ca_digests = digests.iter().map(ToString::to_string).collect();
    let mut ca = connect_to_ca(&TlsClient::for_any_manager(tls), manager).await?;
    ca.confirm_trust(ConfirmTrustRequest { ca_digests }).await.map_err(status_to_error)?;
    Ok(())
}

fn install_certificate(
    tls: &TlsIdentity,
    dir: &Path,
    key: KeyAndCsr,
    response: RenewResponse,
) -> anyhow::Result<()> {
    let identity = Identity::new(response.chain, key.key_pem, response.ca)?;
    check_validity(&identity, now_unix())?;
    let not_after = identity.not_after()?;
    // Persist before use, so that a certificate that was used is never lost in a crash.
    identity.store(dir)?;
    tls.replace(identity)?;
    tracing::info!(not_after, "certificate renewed");
    Ok(())
}

/// Rejects a certificate that is not valid at `now`. With such a certificate the node could not connect, not even to
/// renew.
pub(super) fn check_validity(identity: &Identity, now: u64) -> anyhow::Result<()> {
    let issued_at = identity.leaf()?.issued_at();
    let direction = if now > issued_at { "ahead of" } else { "behind" };
    identity.check_validity_period(now).with_context(|| {
        format!(
            "this machine's clock is {} s {direction} the manager's, so the present certificate is kept",
            now.abs_diff(issued_at)
        )
    })
}

fn status_to_error(status: Status) -> anyhow::Error {
    let hint = hint_of(&status).map_or(String::new(), |hint| format!(" ({hint})"));
    match code_of(&status) {
        Some(code) => anyhow::anyhow!("{}: {}{hint}", code.as_str(), status.message()),
        None => anyhow::Error::new(status),
    }
}
