//! A cluster with one fake worker, which serves ACME challenges on its own port.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use cluster_identity::routes::{RouteCa, trusted_roots};
use cluster_pb::control::v1 as pb;
use cluster_pb::control::v1::control_client::ControlClient;
use cluster_pb::dispatcher::v1::HostCertificate;
use cluster_pb::types::v1 as types;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::harness::{FakeWorker, TestCluster, WorkerSession, eventually, hang_timeout, spec};

/// State of the fake worker's ingress: the certificates and challenges that it serves, and its request count.
#[derive(Debug, Default)]
pub struct FakeIngress {
    pub certificates: BTreeMap<String, HostCertificate>,
    pub challenges: HashMap<String, String>,
    pub peak_challenges: usize,
    pub request_count: usize,
    /// While set, challenge requests block.
    pub is_paused: bool,
    /// While set, challenge requests get a 404 response.
    pub responds_not_found: bool,
}

pub struct RouteTestEnv {
    pub cluster: TestCluster,
    /// The port that serves challenges in place of port 80.
    pub challenge_port: u16,
    pub ingress: Arc<watch::Sender<FakeIngress>>,
    /// Index of the manager that the user and the worker connect to: a follower, if there is one.
    manager: usize,
    worker: FakeWorker,
}

impl RouteTestEnv {
    pub async fn new(cluster: TestCluster) -> Self {
        let leader = eventually("a leader", async || cluster.leader(0).await).await;
        let manager = (leader + 1) % cluster.managers.len();
        let worker = cluster.join_worker("worker-1").await;
        let session = worker.connect(&cluster.managers[manager]).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, ingress) = (listener.local_addr().unwrap().port(), Arc::default());
        tokio::spawn(sync_ingress(session, Arc::clone(&ingress)));
        tokio::spawn(serve_challenges(listener, Arc::clone(&ingress)));
        Self { cluster, challenge_port: port, ingress, manager, worker }
    }

    /// Kills the leader, resumes the ingress, and waits for the next leader. The fake worker then reconnects, because its
    /// manager may be the dead one, or may have closed its session during a long election.
    pub async fn kill_leader(&mut self) {
        let leader = eventually("the leader", async || self.cluster.leader(0).await).await;
        if leader == self.manager {
            self.manager = (leader + 1) % self.cluster.managers.len();
        }
        self.cluster.managers[leader].kill();
        self.ingress.send_modify(|ingress| ingress.is_paused = false);
        let successor =
            async || self.cluster.leader(self.manager).await.filter(|new| *new != leader);
        eventually("a new leader", successor).await;
        let session = self.worker.connect(&self.cluster.managers[self.manager]).await;
        tokio::spawn(sync_ingress(session, Arc::clone(&self.ingress)));
    }

    pub fn control(&self) -> ControlClient<Channel> {
        self.cluster.control(self.manager)
    }

    pub async fn update_settings(&self, edit: impl FnOnce(&mut pb::UpdateIngressSettingsRequest)) {
        let mut request = pb::UpdateIngressSettingsRequest::default();
        edit(&mut request);
        self.control().update_ingress_settings(request).await.unwrap();
    }

    pub async fn use_acme_server(&self, directory_url: &str, root_pem: &str) {
        self.update_settings(|settings| {
            (settings.acme_directory, settings.acme_ca) =
                (Some(directory_url.into()), Some(root_pem.into()))
        })
        .await;
    }

    /// Like `create_routes`, but also makes the host names resolve to the worker.
    pub async fn create_routes_with_dns(&self, service: &str, hosts: &[&str]) -> String {
        hosts.iter().for_each(|host| self.cluster.add_host_entry(host, "127.0.0.1"));
        self.create_routes(service, hosts).await
    }

    pub async fn create_routes(&self, service: &str, hosts: &[&str]) -> String {
        let route = |host: &&str| types::Route { host: (*host).to_owned(), ..Default::default() };
        let routing = Some(types::Routing {
            routes: hosts.iter().map(route).collect(),
            scaling: None,
            removes_omitted: false,
        });
        let spec = Some(spec(service, 0, 0));
        let request = pb::CreateServiceRequest { spec, routing, ..Default::default() };
        self.control().create_service(request).await.unwrap().into_inner().id
    }

    pub async fn retry_certificate(
        &self,
        host: &str,
        new_key: bool,
    ) -> Result<Response<pb::RetryRouteCertificateResponse>, Status> {
        let request = pb::RetryRouteCertificateRequest { host: host.into(), new_key };
        self.control().retry_route_certificate(request).await
    }

    /// Rotates the ACME account keys, and returns the result for the only account.
    pub async fn rotate_acme_key(&self, force: bool) -> pb::AcmeKeyRotation {
        let response = self.control().rotate_acme_keys(pb::RotateAcmeKeysRequest { force }).await;
        let mut accounts = response.unwrap().into_inner().accounts;
        assert_eq!(accounts.len(), 1);
        accounts.remove(0)
    }

    pub async fn route_status(&self, host: &str) -> pb::RouteStatus {
        let list = self.control().list_routes(pb::ListRoutesRequest::default()).await.unwrap();
        let mut routes = list.into_inner().routes.into_iter();
        routes.find(|status| status.route.as_ref().unwrap().host == host).unwrap()
    }

    /// Waits until the route reports a problem that contains `substring`, and returns the problem.
    pub async fn wait_for_problem(&self, host: &str, substring: &str) -> String {
        let poll_problem = async || {
            Some(self.route_status(host).await.problem).filter(|text| text.contains(substring))
        };
        eventually(substring, poll_problem).await
    }

    pub async fn wait_for_ingress(
        &self,
        description: &str,
        condition: impl FnMut(&FakeIngress) -> bool,
    ) {
        let mut ingress = self.ingress.subscribe();
        let result = tokio::time::timeout(hang_timeout(), ingress.wait_for(condition)).await;
        assert!(result.is_ok(), "timed out waiting for {description}");
    }

    pub async fn wait_for_certificate(&self, host: &str) -> HostCertificate {
        self.wait_for_new_certificate(&HostCertificate { host: host.into(), ..Default::default() })
            .await
    }

    pub async fn wait_for_new_certificate(&self, old: &HostCertificate) -> HostCertificate {
        let is_new = |ingress: &FakeIngress| {
            ingress.certificates.get(&old.host).is_some_and(|cert| cert != old)
        };
        self.wait_for_ingress(&format!("a certificate for {}", old.host), is_new).await;
        self.ingress.borrow().certificates[&old.host].clone()
    }
}

/// Copies the certificates and challenges that the session receives to the fake ingress, and acknowledges them.
async fn sync_ingress(mut session: WorkerSession, ingress: Arc<watch::Sender<FakeIngress>>) {
    let mut acked_version = None;
    loop {
        let view = &session.view;
        ingress.send_modify(|ingress| {
            ingress.certificates.clone_from(&view.certificates);
            ingress.challenges = view.ingress_rules.challenges.clone().into_iter().collect();
            ingress.peak_challenges = ingress.peak_challenges.max(ingress.challenges.len());
        });
        if acked_version != view.endpoints_version {
            acked_version = view.endpoints_version;
            session.acknowledge_endpoints(acked_version.unwrap()).await;
        }
        if !session.receive_one().await {
            return;
        }
    }
}

pub async fn serve_challenges(listener: TcpListener, ingress: Arc<watch::Sender<FakeIngress>>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let Some((path, _)) = read_request(&mut stream).await else { continue };
        ingress.send_modify(|ingress| ingress.request_count += 1);
        let mut receiver = ingress.subscribe();
        let response = {
            let ingress = receiver.wait_for(|ingress| !ingress.is_paused).await.unwrap();
            let token = path.strip_prefix("/.well-known/acme-challenge/").unwrap();
            match ingress.challenges.get(token).filter(|_| !ingress.responds_not_found) {
                Some(key_authorization) => format!("HTTP/1.0 200 OK\r\n\r\n{key_authorization}"),
                None => "HTTP/1.0 404 Not Found\r\n\r\n".to_owned(),
            }
        };
        let _ = stream.write_all(response.as_bytes()).await;
    }
}

/// Reads an HTTP request, and returns its path and body.
pub async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> Option<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?.into());
    }
    assert!(
        head.to_lowercase().contains("\r\nuser-agent: "),
        "RFC 8555 requires a user agent: {head}"
    );
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await.ok()?;
    Some((head.split(' ').nth(1)?.to_owned(), body))
}

/// Generates the root certificate, chain and key for an ACME server on 127.0.0.1.
pub fn server_certificate() -> [String; 3] {
    let ca = RouteCa::create("server", cluster_identity::now_unix()).unwrap();
    let ca_key = rcgen::KeyPair::from_pem(ca.key_pem().expose()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(ca.cert_pem(), ca_key).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    [ca.cert_pem().to_owned(), params.signed_by(&key, &issuer).unwrap().pem(), key.serialize_pem()]
}

/// Verifies a certificate chain for `name` as a TLS client would.
pub fn verify_chain(root: &str, chain: &str, name: &str) {
    let provider = cluster_identity::crypto_provider();
    let roots = Arc::new(trusted_roots(root).unwrap());
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider).build().unwrap();
    let chain: Vec<_> =
        CertificateDer::pem_slice_iter(chain.as_bytes()).map(Result::unwrap).collect();
    let name = name.try_into().unwrap();
    verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()).unwrap();
}
