//! Probes the managers through which this host joins the cluster: reachability, round-trip time and clock skew.
//!
//! A manager's time is read from the HTTP `date` header of its response to an unauthenticated request, which has a
//! resolution of one second. The manager is authenticated by its CA before the response is trusted. The probe sends
//! neither a token nor a client certificate.

use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use cluster_identity::{CaDigest, ChannelOptions, ConnectError, TlsClient, connect};
use cluster_pb::control::v1::GetClusterRequest;
use cluster_pb::control::v1::control_client::ControlClient;
use futures::future::join_all;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::preflight::PreflightOptions;
use crate::preflight::facts::{ClockReading, ManagerClock, ManagerProbe};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn probe_all(
    options: &PreflightOptions,
) -> (Vec<ManagerProbe>, Vec<ManagerClock>) {
    let probes = join_all(options.managers.iter().map(|address| probe_connection(address))).await;
    let Some(ca) = options.ca_digest else { return (probes, Vec::new()) };
    let clock_probes = probes.into_iter().map(|mut manager| async move {
        if manager.rtt.is_err() {
            return (manager, None);
        }
        let reading = match timeout(RESPONSE_TIMEOUT, read_clock(&manager.address, ca)).await {
            Ok(Ok(reading)) => reading,
            // The port is open, but the server is not a manager of this cluster.
            Ok(Err(error)) => {
                manager.rtt = Err(error);
                return (manager, None);
            }
            Err(_) => {
                ClockReading::Unknown(format!("no answer within {} s", RESPONSE_TIMEOUT.as_secs()))
            }
        };
        let clock = ManagerClock { address: manager.address.clone(), reading };
        (manager, Some(clock))
    });
    let (probes, clocks): (Vec<ManagerProbe>, Vec<Option<ManagerClock>>) =
        join_all(clock_probes).await.into_iter().unzip();
    (probes, clocks.into_iter().flatten().collect())
}

async fn probe_connection(address: &str) -> ManagerProbe {
    let measure_rtt = async {
        // Resolve the name first, so that DNS does not count towards the round-trip time.
        let addresses: Vec<SocketAddr> = lookup_host(address).await?.collect();
        let started = Instant::now();
        TcpStream::connect(&*addresses).await?;
        std::io::Result::Ok(started.elapsed())
    };
    let rtt = match timeout(CONNECT_TIMEOUT, measure_rtt).await {
        Ok(Ok(elapsed)) => Ok(elapsed),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("no answer within {} s", CONNECT_TIMEOUT.as_secs())),
    };
    ManagerProbe { address: address.to_owned(), rtt }
}

/// Reads the manager's clock. Fails if the server is not a manager of the cluster with this CA.
async fn read_clock(address: &str, ca: CaDigest) -> Result<ClockReading, String> {
    let tls = TlsClient::pinned(ca).map_err(|error| error.to_string())?;
    let options = ChannelOptions { request_timeout: Some(RESPONSE_TIMEOUT), ..Default::default() };
    let channel = match connect(address, &tls, &options).await {
        Ok(channel) => channel,
        Err(error @ (ConnectError::PeerNotYetValid { .. } | ConnectError::PeerExpired { .. })) => {
            return Ok(ClockReading::InvalidCertificateDates(error.to_string()));
        }
        Err(error) => return Err(error.to_string()),
    };
    let started = Instant::now();
    let result = ControlClient::new(channel).get_cluster(GetClusterRequest::default()).await;
    let (elapsed, local_time) = (started.elapsed(), SystemTime::now());
    let metadata = match &result {
        Ok(response) => response.metadata(),
        Err(status) => status.metadata(),
    };
    let header = metadata.get("date").and_then(|date| date.to_str().ok());
    let remote_time = header.and_then(|date| httpdate::parse_http_date(date).ok());
    Ok(match remote_time {
        Some(remote_time) => estimate_skew(remote_time, local_time, elapsed),
        None => ClockReading::Unknown("it states no time".to_owned()),
    })
}

/// Estimates the clock skew. The manager's time was truncated to the second, and was taken at some point between the
/// request and the response.
fn estimate_skew(
    remote_time: SystemTime,
    local_time: SystemTime,
    elapsed: Duration,
) -> ClockReading {
    let estimate = remote_time + Duration::from_millis(500) + elapsed / 2;
    let to_ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    let ms = match estimate.duration_since(local_time) {
        Ok(ahead) => to_ms(ahead),
        Err(behind) => -to_ms(behind.duration()),
    };
    let margin_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX).saturating_add(1000);
    ClockReading::Skew { ms, margin_ms }
}

#[cfg(test)]
mod tests {
    use std::future::{Ready, ready};
    use std::task::{Context, Poll};

    use cluster_identity::{
        AlpnProtocol, ClusterCa, Role, Subject, TlsIdentity, TlsServer, serve_tls,
    };
    use tonic::body::Body;
    use tonic::server::NamedService;
    use tower_service::Service;

    use super::*;

    #[test]
    fn skew_is_positive_when_manager_is_ahead() {
        let local_time = SystemTime::UNIX_EPOCH + Duration::from_secs(10_000);
        let hour = Duration::from_secs(3600);
        let elapsed = Duration::from_millis(20);
        let skew_of = |remote_time| match estimate_skew(remote_time, local_time, elapsed) {
            ClockReading::Skew { ms, margin_ms } => (ms, margin_ms),
            other => panic!("{other:?}"),
        };
        assert_eq!(skew_of(local_time + hour), (3_600_510, 1020));
        assert_eq!(skew_of(local_time - hour), (-3_599_490, 1020));
    }

    /// A gRPC service that rejects every request, with a fixed time in the `date` header.
    #[derive(Clone)]
    struct RejectingService(SystemTime);

    impl NamedService for RejectingService {
        const NAME: &'static str = "cluster.control.v1.Control";
    }

    impl Service<http::Request<Body>> for RejectingService {
        type Response = http::Response<Body>;
        type Error = !;
        type Future = Ready<Result<Self::Response, !>>;

        fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _: http::Request<Body>) -> Self::Future {
            let mut response = tonic::Status::unauthenticated("no certificate").into_http();
            let date = httpdate::fmt_http_date(self.0).parse().expect("a header");
            response.headers_mut().insert("date", date);
            ready(Ok(response))
        }
    }

    /// Starts a fake manager whose clock shows `now` and whose certificate was issued at `issued_at`.
    async fn start_manager(now: SystemTime, issued_at: SystemTime) -> (String, CaDigest) {
        let unix_secs =
            |at: SystemTime| at.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
        let ca = ClusterCa::create("c1", unix_secs(issued_at)).unwrap();
        let subject =
            Subject { role: Role::Manager, node_id: "m1".into(), cluster_id: "c1".into() };
        let identity =
            ca.issue(&subject, unix_secs(issued_at), Duration::from_secs(86_400)).unwrap();
        let digest = CaDigest::from_pem(&identity.ca_pem).unwrap();
        let identity = TlsIdentity::new(identity).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let incoming = serve_tls(listener, TlsServer::new(&identity, AlpnProtocol::Grpc));
        let server = tonic::transport::Server::builder().add_service(RejectingService(now));
        tokio::spawn(server.serve_with_incoming(incoming));
        (address, digest)
    }

    async fn probe_one(address: String, ca: CaDigest) -> (ManagerProbe, Option<ClockReading>) {
        let options = PreflightOptions {
            managers: vec![address],
            ca_digest: Some(ca),
            ..PreflightOptions::new(crate::preflight::DaemonRole::Worker)
        };
        let (mut probes, mut clocks) = probe_all(&options).await;
        (probes.remove(0), clocks.pop().map(|clock| clock.reading))
    }

    #[tokio::test]
    async fn manager_clock_is_read_from_rejected_request() {
        let now = SystemTime::now();
        let hour = Duration::from_secs(3600);
        let (address, ca) = start_manager(now + hour, now).await;
        let (probe, reading) = probe_one(address, ca).await;
        assert!(probe.rtt.is_ok(), "{probe:?}");
        match reading {
            Some(ClockReading::Skew { ms, margin_ms }) => {
                assert!((ms - 3_600_000).unsigned_abs() <= margin_ms, "{ms} within {margin_ms}");
            }
            other => panic!("{other:?}"),
        }
    }

    #[tokio::test]
    async fn not_yet_valid_certificate_reports_clock_behind() {
        // Certificates are backdated by an hour, so this certificate becomes valid an hour from now.
        let ahead = SystemTime::now() + Duration::from_secs(2 * 3600);
        let (address, ca) = start_manager(ahead, ahead).await;
        let (_, reading) = probe_one(address, ca).await;
        assert!(
            matches!(&reading, Some(ClockReading::InvalidCertificateDates(text)) if text.contains("behind")),
            "{reading:?}"
        );
    }

    #[tokio::test]
    async fn manager_of_another_cluster_is_rejected() {
        let now = SystemTime::now();
        let (address, _) = start_manager(now, now).await;
        let (probe, reading) = probe_one(address, CaDigest::from_der(b"another")).await;
        let error = probe.rtt.unwrap_err();
        assert!(error.contains("another cluster than the join token"), "{error}");
        assert_eq!(reading, None);
    }

    #[tokio::test]
    async fn closed_port_reports_connection_refused() {
        let closed = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let error = probe_connection(&closed.to_string()).await.rtt.unwrap_err();
        assert!(error.contains("refused"), "{error}");
    }
}
