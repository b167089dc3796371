//! Checks that a name resolves to the workers before a certificate is ordered, because failed validations count against
//! the CA's rate limits.
//!
//! Workers usually know only their private addresses, while DNS has the address of a NAT gateway, a load balancer or a
//! CDN. An address that belongs to no worker is therefore probed with a challenge that only this cluster can answer.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use cluster_model::ingress::certificates::{
    AcmeChallenge, CertificateChange, DnsProblem, IssuanceStep,
};
use cluster_planner::acme::{AcmeJobOutcome, missing_txt_record, serving_nodes};
use futures::future::join_all;
use http::header::HOST;
use rustls::RootCertStore;
use tokio::time::timeout;

use super::dns_challenge;
use super::host::{HostJob, JobInterrupted};
use crate::ids;
use crate::leader::https::{client_builder, read_body};

const DNS_TIMEOUT: Duration = Duration::from_secs(15);
const PROBE_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of addresses that are checked per address family.
const MAX_ADDRESSES_PER_FAMILY: usize = 4;
const MAX_RESPONSE_BYTES: usize = 1024;

/// The result of probing port 80 of an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ProbeResult {
    OwnWorker,
    ForeignServer,
    Redirect,
    ConnectionRefused,
    /// The probe timed out, or this host has no route to the address.
    Unreachable,
    /// A loopback, link-local or similar address, which is never contacted.
    LocalAddress,
}

pub enum DnsCheckResult {
    NoAddress(&'static str),
    Addresses(Vec<ProbedAddress>),
}

pub struct ProbedAddress(IpAddr, ProbeResult);

pub async fn run(host: &mut HostJob) -> Result<AcmeJobOutcome, JobInterrupted> {
    if let Some(record) = missing_txt_record(&host.state, &host.name) {
        let exists = dns_challenge::has_persistent_record(host, record).await;
        if exists {
            host.commit_step(IssuanceStep::LookedUp(None)).await?;
        }
        return Ok(AcmeJobOutcome::DnsChecked { points_to_cluster: exists });
    }
    let problem = check_host(host).await?.blocking_problem();
    let (previous, points_to_cluster) = (host.issuance.dns.as_ref(), problem.is_none());
    if previous.map(|previous| &previous.problem) != problem.as_ref() {
        let since_ms = previous.map_or(host.wall_clock_ms(), |previous| previous.since_ms);
        let dns = problem.map(|problem| DnsProblem { problem, since_ms, missing_record: None });
        host.commit_step(IssuanceStep::LookedUp(dns)).await?;
    }
    Ok(AcmeJobOutcome::DnsChecked { points_to_cluster })
}

pub async fn check_host(host: &HostJob) -> Result<DnsCheckResult, JobInterrupted> {
    let addresses = match resolve(&host.name).await {
        Ok(addresses) => addresses,
        Err(reason) => return Ok(DnsCheckResult::NoAddress(reason)),
    };
    let worker_ips =
        serving_nodes(&host.state).filter_map(|node| node.description.address.parse().ok());
    let worker_ips: Vec<IpAddr> = worker_ips.collect();
    let classify = |address: &IpAddr| match () {
        () if worker_ips.contains(address) => Some(ProbeResult::OwnWorker),
        () if is_local(*address) => Some(ProbeResult::LocalAddress),
        () => None,
    };
    let challenge = if addresses.iter().all(|address| classify(address).is_some()) {
        None
    } else {
        Some(ensure_probe_challenge(host).await?)
    };
    let probes = addresses.into_iter().map(async |address| {
        let result = match (classify(&address), &challenge) {
            (None, Some(challenge)) => probe((address, 80).into(), &host.name, challenge).await,
            (classified, _) => classified.unwrap_or(ProbeResult::Unreachable),
        };
        ProbedAddress(address, result)
    });
    Ok(DnsCheckResult::Addresses(join_all(probes.collect::<Vec<_>>()).await))
}

/// Resolves a name. The addresses are sorted, so that a resolver that rotates them does not change the problem's text.
async fn resolve(name: &str) -> Result<Vec<IpAddr>, &'static str> {
    const NO_RESPONSE: &str = "DNS does not answer for this name";
    let resolved = timeout(DNS_TIMEOUT, tokio::net::lookup_host((name, 80))).await;
    let resolved = resolved.map_err(|_| NO_RESPONSE)?.map_err(|error| {
        // The standard library keeps only the message of getaddrinfo's error. These are the texts of glibc and musl.
        let message = error.to_string();
        let is_temporary = message.contains("Temporary failure") || message.contains("Try again");
        if is_temporary { NO_RESPONSE } else { "DNS has no such name" }
    })?;
    let mut all: Vec<IpAddr> = resolved.map(|address| address.ip().to_canonical()).collect();
    all.sort_unstable();
    all.dedup();
    let (v4, v6): (Vec<_>, Vec<_>) = all.into_iter().partition(IpAddr::is_ipv4);
    Ok([v4, v6]
        .into_iter()
        .flat_map(|family| family.into_iter().take(MAX_ADDRESSES_PER_FAMILY))
        .collect())
}

/// Returns whether an address must not be probed. The owner of a name's DNS records must not be able to direct the
/// leader to services that are reachable only from its own host or link.
fn is_local(address: IpAddr) -> bool {
    match address.to_canonical() {
        IpAddr::V4(ip) => {
            ip.is_loopback() || ip.is_link_local() || matches!(ip.octets(), [0 | 224.., ..])
        }
        IpAddr::V6(ip) => {
            ip.is_loopback()
                || ip.is_unspecified()
                || ip.is_unicast_link_local()
                || ip.is_multicast()
        }
    }
}

/// Returns the challenge that only this cluster can answer (the self-check), and creates it if none is stored.
async fn ensure_probe_challenge(host: &HostJob) -> Result<AcmeChallenge, JobInterrupted> {
    let stored = || host.context.raft.view().state.certificates().self_check().cloned();
    if stored().is_none() {
        let new = AcmeChallenge { token: ids::request_id(), answer: ids::request_id() };
        host.propose(CertificateChange::CreateSelfCheck(new)).await?;
    }
    // Wait even if the challenge existed: the workers may not know the route yet.
    host.wait_for_workers().await;
    stored().ok_or(JobInterrupted)
}

async fn probe(address: SocketAddr, name: &str, challenge: &AcmeChallenge) -> ProbeResult {
    let request = async {
        let client =
            client_builder(RootCertStore::empty())?.no_proxy().timeout(PROBE_TIMEOUT).build()?;
        let url = format!("http://{address}/.well-known/acme-challenge/{}", challenge.token);
        let response = client.get(url).header(HOST, name).send().await?;
        if response.status().is_redirection() {
            return Ok(ProbeResult::Redirect);
        }
        let body = read_body(response, MAX_RESPONSE_BYTES).await?;
        let is_ours = body.is_some_and(|body| body.trim_ascii() == challenge.answer.as_bytes());
        anyhow::Ok(if is_ours { ProbeResult::OwnWorker } else { ProbeResult::ForeignServer })
    };
    request.await.unwrap_or_else(|error| {
        let mut causes = error.chain().filter_map(|cause| cause.downcast_ref::<std::io::Error>());
        let is_refused = causes.any(|cause| cause.kind() == ErrorKind::ConnectionRefused);
        if is_refused { ProbeResult::ConnectionRefused } else { ProbeResult::Unreachable }
    })
}

impl DnsCheckResult {
    /// Returns the problem that makes an order pointless, if there is one.
    fn blocking_problem(&self) -> Option<String> {
        let Self::Addresses(addresses) = self else { return self.possible_problem() };
        if !addresses.iter().any(|address| address.1 == ProbeResult::OwnWorker) {
            return self.possible_problem();
        }
        // One of several workers may be down, so an address that is unreachable or refuses connections is tolerated. A
        // refusal on IPv6 is not: CAs try IPv6 first, and fall back to IPv4 only if the IPv6 address is unreachable.
        let blocks_order = |address: &&ProbedAddress| match address.1 {
            ProbeResult::OwnWorker | ProbeResult::Unreachable => false,
            ProbeResult::ConnectionRefused => address.0.is_ipv6(),
            ProbeResult::ForeignServer | ProbeResult::Redirect | ProbeResult::LocalAddress => true,
        };
        addresses.iter().find(blocks_order).map(ProbedAddress::problem)
    }

    /// Returns a problem that may explain why the CA's validation failed.
    pub fn possible_problem(&self) -> Option<String> {
        match self {
            Self::NoAddress(reason) => Some((*reason).to_owned()),
            Self::Addresses(addresses) => addresses
                .iter()
                .find(|address| address.1 != ProbeResult::OwnWorker)
                .map(ProbedAddress::problem),
        }
    }
}

impl ProbedAddress {
    fn problem(&self) -> String {
        const RETRY_HINT: &str = "`clusterctl route retry` orders all the same";
        let Self(address, result) = self;
        let record =
            if address.is_ipv6() { "AAAA record, which CAs try first" } else { "A record" };
        match result {
            ProbeResult::OwnWorker | ProbeResult::ForeignServer => {
                format!("{address} is none of our workers: correct the {record}")
            }
            ProbeResult::ConnectionRefused | ProbeResult::Unreachable => format!(
                "{address} is none of our workers, or its port 80 is closed: check that and the \
                 {record} (if only the leader cannot get there, {RETRY_HINT})"
            ),
            ProbeResult::Redirect => format!(
                "{address} is none of our workers, or a proxy there redirects \
                 /.well-known/acme-challenge/: check that and the {record} ({RETRY_HINT})"
            ),
            ProbeResult::LocalAddress => format!(
                "the leader resolves the name to {address}, which no CA can reach (if only its \
                 /etc/hosts says so, {RETRY_HINT})"
            ),
        }
    }
}

#[cfg(test)]
mod tests;
