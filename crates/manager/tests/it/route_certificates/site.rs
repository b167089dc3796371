//! A cluster with one played worker, which answers challenges on a port of its own.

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

use crate::harness::{Cluster, Session, eventually, hang_timeout, spec};

/// What the worker serves, and what it was asked.
#[derive(Debug, Default)]
pub struct Front {
    pub certificates: BTreeMap<String, HostCertificate>,
    pub challenges: HashMap<String, String>,
    pub most_challenges: usize,
    pub requests: usize,
    /// Requests for challenges wait.
    pub is_held: bool,
    /// They get 404.
    pub is_broken: bool,
}

pub struct Site {
    pub cluster: Cluster,
    /// Stands for port 80.
    pub port: u16,
    pub front: Arc<watch::Sender<Front>>,
    /// User and worker talk to this one: a follower, if there is one.
    manager: usize,
}

impl Site {
    pub async fn on(cluster: Cluster) -> Self {
        let leader = eventually("a leader", async || cluster.leader(0).await).await;
        let manager = (leader + 1) % cluster.managers.len();
        let session = cluster.worker("worker-1").await.ready(&cluster.managers[manager]).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (port, front) = (listener.local_addr().unwrap().port(), Arc::default());
        tokio::spawn(follow(session, Arc::clone(&front)));
        tokio::spawn(answer(listener, Arc::clone(&front)));
        Self { cluster, port, front, manager }
    }

    pub fn control(&self) -> ControlClient<Channel> {
        self.cluster.control(self.manager)
    }

    pub async fn set(&self, edit: impl FnOnce(&mut pb::UpdateIngressSettingsRequest)) {
        let mut request = pb::UpdateIngressSettingsRequest::default();
        edit(&mut request);
        self.control().update_ingress_settings(request).await.unwrap();
    }

    pub async fn order_from(&self, directory: &str, root: &str) {
        self.set(|it| {
            (it.acme_directory, it.acme_ca) = (Some(directory.into()), Some(root.into()))
        })
        .await;
    }

    /// As `route`, with names that lead to the worker.
    pub async fn publish(&self, service: &str, hosts: &[&str]) -> String {
        hosts.iter().for_each(|host| self.cluster.add_name(host, "127.0.0.1"));
        self.route(service, hosts).await
    }

    pub async fn route(&self, service: &str, hosts: &[&str]) -> String {
        let route = |host: &&str| types::Route { host: (*host).to_owned(), ..Default::default() };
        let routing =
            Some(types::Routing { routes: hosts.iter().map(route).collect(), scaling: None });
        let spec = Some(spec(service, 0, 0));
        let request = pb::CreateServiceRequest { spec, routing, ..Default::default() };
        self.control().create_service(request).await.unwrap().into_inner().id
    }

    pub async fn retry(
        &self,
        host: &str,
        new_key: bool,
    ) -> Result<Response<pb::RetryRouteCertificateResponse>, Status> {
        let request = pb::RetryRouteCertificateRequest { host: host.into(), new_key };
        self.control().retry_route_certificate(request).await
    }

    /// Returns the result for the only account.
    pub async fn rotate_acme_key(&self, force: bool) -> pb::AcmeKeyRotation {
        let response = self.control().rotate_acme_keys(pb::RotateAcmeKeysRequest { force }).await;
        let mut accounts = response.unwrap().into_inner().accounts;
        assert_eq!(accounts.len(), 1);
        accounts.remove(0)
    }

    pub async fn status(&self, host: &str) -> pb::RouteStatus {
        let list = self.control().list_routes(pb::ListRoutesRequest::default()).await.unwrap();
        let mut routes = list.into_inner().routes.into_iter();
        routes.find(|it| it.route.as_ref().unwrap().host == host).unwrap()
    }

    /// Waits for a problem with these words.
    pub async fn problem(&self, host: &str, words: &str) -> String {
        let problem =
            async || Some(self.status(host).await.problem).filter(|it| it.contains(words));
        eventually(words, problem).await
    }

    pub async fn worker_until(&self, what: &str, done: impl FnMut(&Front) -> bool) {
        let mut front = self.front.subscribe();
        let waited = tokio::time::timeout(hang_timeout(), front.wait_for(done)).await;
        assert!(waited.is_ok(), "waited in vain for {what}");
    }

    pub async fn certificate(&self, host: &str) -> HostCertificate {
        self.next_certificate(&HostCertificate { host: host.into(), ..Default::default() }).await
    }

    pub async fn next_certificate(&self, old: &HostCertificate) -> HostCertificate {
        let is_new = |front: &Front| front.certificates.get(&old.host).is_some_and(|it| it != old);
        self.worker_until(&format!("a certificate for {}", old.host), is_new).await;
        self.front.borrow().certificates[&old.host].clone()
    }
}

async fn follow(mut session: Session, front: Arc<watch::Sender<Front>>) {
    let mut acknowledged = None;
    while session.listen().await {
        let heard = &session.heard;
        front.send_modify(|front| {
            front.certificates.clone_from(&heard.certificates);
            front.challenges = heard.rules.challenges.clone().into_iter().collect();
            front.most_challenges = front.most_challenges.max(front.challenges.len());
        });
        if acknowledged != heard.endpoints {
            acknowledged = heard.endpoints;
            session.acknowledge(acknowledged.unwrap()).await;
        }
    }
}

pub async fn answer(listener: TcpListener, front: Arc<watch::Sender<Front>>) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let Some((path, _)) = read_request(&mut stream).await else { continue };
        front.send_modify(|front| front.requests += 1);
        let mut watched = front.subscribe();
        let answer = {
            let front = watched.wait_for(|front| !front.is_held).await.unwrap();
            let token = path.strip_prefix("/.well-known/acme-challenge/").unwrap();
            match front.challenges.get(token).filter(|_| !front.is_broken) {
                Some(answer) => format!("HTTP/1.0 200 OK\r\n\r\n{answer}"),
                None => "HTTP/1.0 404 Not Found\r\n\r\n".to_owned(),
            }
        };
        let _ = stream.write_all(answer.as_bytes()).await;
    }
}

/// Path and body.
pub async fn read_request(stream: &mut (impl AsyncRead + Unpin)) -> Option<(String, Vec<u8>)> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?.into());
    }
    assert!(head.to_lowercase().contains("\r\nuser-agent: "), "RFC 8555 demands one: {head}");
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).await.ok()?;
    Some((head.split(' ').nth(1)?.to_owned(), body))
}

/// A root, and chain and key for an ACME server on 127.0.0.1.
pub fn server_certificate() -> [String; 3] {
    let ca = RouteCa::create("server", cluster_identity::now_unix()).unwrap();
    let ca_key = rcgen::KeyPair::from_pem(ca.key_pem().expose()).unwrap();
    let issuer = rcgen::Issuer::from_ca_cert_pem(ca.cert_pem(), ca_key).unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    [ca.cert_pem().to_owned(), params.signed_by(&key, &issuer).unwrap().pem(), key.serialize_pem()]
}

/// As a visitor's client does.
pub fn verify(root: &str, chain: &str, name: &str) {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let roots = Arc::new(trusted_roots(root).unwrap());
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider).build().unwrap();
    let chain: Vec<_> =
        CertificateDer::pem_slice_iter(chain.as_bytes()).map(Result::unwrap).collect();
    let name = name.try_into().unwrap();
    verifier.verify_server_cert(&chain[0], &chain[1..], &name, &[], UnixTime::now()).unwrap();
}
