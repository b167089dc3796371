//! The internal CA that issues certificates for HTTPS routes. It is stored in the replicated state and created on first
//! use, by the leader or by the command `clusterctl route ca`.

use cluster_daemon::error_chain;
use cluster_identity::SecretPem;
use cluster_identity::routes::{self, CertificateChain, RouteCa};
use cluster_model::cluster::Secret;
use cluster_model::ingress::certificates::{
    CertificateChange, CertificateSource, InternalCa, IssuanceStep, IssuanceUpdate, TlsCertificate,
};
use cluster_model::{Command, State};
use cluster_wire::{ApiError, Code};

use crate::context::ManagerContext;
use crate::lookup;

pub async fn get_or_create(
    context: &ManagerContext,
    state: &State,
) -> Result<InternalCa, ApiError> {
    if let Some(existing) = state.certificates().ca() {
        return Ok(existing.clone());
    }
    let ca = generate_ca(context, &lookup::cluster(state)?.id.to_string())?;
    context.propose(Command::ChangeCertificates(CertificateChange::CreateCa(ca))).await?;
    // Read the CA back, because another manager may have stored its own first.
    let stored = context.raft.view().state.certificates().ca().cloned();
    stored.ok_or_else(|| ApiError::new(Code::Internal, "the CA for routes was not stored"))
}

/// Stores a new CA as the successor of the current one, and returns its certificate.
pub async fn begin_rotation(context: &ManagerContext, state: &State) -> Result<String, ApiError> {
    // The CA's name includes a number, so that users can distinguish the root certificates in their trust stores. The
    // first root has no number, so the first rotation creates number 2.
    let number = u64::from(state.certificates().ca_generation()) + 2;
    let next_ca = generate_ca(context, &format!("{} ({number})", lookup::cluster(state)?.id))?;
    let certificate_pem = next_ca.certificate_pem.clone();
    context
        .propose(Command::ChangeCertificates(CertificateChange::BeginCaRotation(next_ca)))
        .await?;
    Ok(certificate_pem)
}

fn generate_ca(context: &ManagerContext, owner: &str) -> Result<InternalCa, ApiError> {
    let ca = RouteCa::create(owner, context.clock.wall_clock_ms() / 1000)
        .map_err(|error| ApiError::new(Code::Internal, error_chain(&error)))?;
    let key_pem = Secret::new(ca.key_pem().expose().to_owned());
    Ok(InternalCa { certificate_pem: ca.cert_pem().to_owned(), key_pem })
}

/// Issues a new key and certificate for each host.
pub fn issue_certificates(
    ca: &InternalCa,
    state: &State,
    hosts: Vec<String>,
    now_ms: u64,
) -> Result<Vec<IssuanceUpdate>, routes::RouteCertError> {
    let ca = RouteCa::from_pem(&ca.certificate_pem, &SecretPem::new(ca.key_pem.expose()))?;
    let ca_generation = state.certificates().ca_generation();
    let issue_for_host = |host: String| {
        let issued =
            to_stored_certificate(ca.issue(&host, now_ms / 1000)?, CertificateSource::Internal);
        let certificate = TlsCertificate { ca_generation, ..issued }.into();
        let version = state.certificates().issuance(&host).map_or(0, |existing| existing.version);
        Ok(IssuanceUpdate {
            host,
            version,
            step: IssuanceStep::Issued { certificate, at_ms: now_ms },
        })
    };
    hosts.into_iter().map(issue_for_host).collect()
}

/// Converts a certificate chain from any source to the form that the state stores.
pub fn to_stored_certificate(chain: CertificateChain, source: CertificateSource) -> TlsCertificate {
    TlsCertificate {
        chain_pem: chain.chain_pem,
        key_pem: Secret::new(chain.key_pem.expose().to_owned()),
        source,
        issuer: chain.issuer,
        not_before_ms: chain.not_before.saturating_mul(1000),
        not_after_ms: chain.not_after.saturating_mul(1000),
        ca_generation: 0,
    }
}
