//! The internal CA for routes, as the state keeps it: made on first use, by the leader or for `route ca`.

use cluster_daemon::chain;
use cluster_identity::SecretPem;
use cluster_identity::routes::{self, Chain, RouteCa};
use cluster_model::cluster::Secret;
use cluster_model::ingress::certificates::{
    Certificate, CertificateChange, HostStep, InternalCa, IssuanceStep, Source,
};
use cluster_model::{Command, State};
use cluster_wire::{Code, Failure};

use crate::context::Context;
use crate::lookup;

pub async fn get_or_create(context: &Context, state: &State) -> Result<InternalCa, Failure> {
    if let Some(known) = state.certificates().ca() {
        return Ok(known.clone());
    }
    let new = create(context, &lookup::cluster(state)?.id.to_string())?;
    context.propose(Command::ChangeCertificates(CertificateChange::CreateCa(new))).await?;
    // Another manager may have been quicker.
    let stored = context.raft.view().state.certificates().ca().cloned();
    stored.ok_or_else(|| Failure::new(Code::Internal, "the CA for routes was not stored"))
}

/// Stores a new CA as the successor of the current one, and returns its certificate.
pub async fn begin_rotation(context: &Context, state: &State) -> Result<String, Failure> {
    // The number lets users tell the roots apart in their trust stores. The first root has none.
    let number = u64::from(state.certificates().ca_generation()) + 2;
    let next = create(context, &format!("{} ({number})", lookup::cluster(state)?.id))?;
    let certificate_pem = next.certificate_pem.clone();
    context.propose(Command::ChangeCertificates(CertificateChange::BeginCaRotation(next))).await?;
    Ok(certificate_pem)
}

fn create(context: &Context, owner: &str) -> Result<InternalCa, Failure> {
    let new = RouteCa::create(owner, context.clock.date_ms() / 1000)
        .map_err(|error| Failure::new(Code::Internal, chain(&error)))?;
    let key_pem = Secret::new(new.key_pem().expose().to_owned());
    Ok(InternalCa { certificate_pem: new.cert_pem().to_owned(), key_pem })
}

/// New keys and certificates for these hosts.
pub fn issue(
    ca: &InternalCa,
    state: &State,
    hosts: Vec<String>,
    date_ms: u64,
) -> Result<Vec<HostStep>, routes::Error> {
    let ca = RouteCa::from_pem(&ca.certificate_pem, &SecretPem::new(ca.key_pem.expose()))?;
    let ca_generation = state.certificates().ca_generation();
    let step = |host: String| {
        let issued = stored(ca.issue(&host, date_ms / 1000)?, Source::Internal);
        let certificate = Certificate { ca_generation, ..issued }.into();
        let version = state.certificates().issuance(&host).map_or(0, |known| known.version);
        Ok(HostStep { host, version, step: IssuanceStep::Issued { certificate, at_ms: date_ms } })
    };
    hosts.into_iter().map(step).collect()
}

/// A chain of any source, as the state has it.
pub fn stored(chain: Chain, source: Source) -> Certificate {
    Certificate {
        chain_pem: chain.chain_pem,
        key_pem: Secret::new(chain.key_pem.expose().to_owned()),
        source,
        issuer: chain.issuer,
        not_before_ms: chain.not_before.saturating_mul(1000),
        not_after_ms: chain.not_after.saturating_mul(1000),
        ca_generation: 0,
    }
}
