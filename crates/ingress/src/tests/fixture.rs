//! Test fixture: a proxy on two loopback ports, with two kinds of mock task. An echo task responds by itself. A
//! scripted task is only a listener: the test accepts its connections and writes each response.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderName, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls_pki_types::ServerName;
use rustls_pki_types::pem::PemObject;
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;

use super::peer::{HttpMessage, RawPeer, with_timeout};
use crate::limits::ProxyLimits;
use crate::*;

#[derive(Default)]
pub struct MockBackends {
    /// The listening address of each task. Tasks without an entry refuse connections.
    pub addresses: Mutex<HashMap<String, SocketAddr>>,
    /// The task ID of each connection attempt.
    pub connect_attempts: Mutex<Vec<String>>,
    /// Connections that `connect` returns before it opens a real connection.
    pub injected_connections: Mutex<Vec<Box<dyn ByteStream>>>,
    /// Connection attempts wait while a test holds this lock.
    pub stall: tokio::sync::Mutex<()>,
    pub deploys: Mutex<Vec<DeployHookRequest>>,
}

#[async_trait]
impl ProxyBackends for MockBackends {
    async fn connect(
        &self,
        task_id: &str,
        _: u16,
        _: SocketAddr,
    ) -> io::Result<Box<dyn ByteStream>> {
        lock(&self.connect_attempts).push(task_id.to_owned());
        // The task ID `blackhole` simulates a connection attempt that never completes.
        if task_id == "blackhole" {
            std::future::pending::<()>().await;
        }
        drop(self.stall.lock().await);
        if let Some(connection) = lock(&self.injected_connections).pop() {
            return Ok(connection);
        }
        let address = lock(&self.addresses).get(task_id).copied();
        let stream = TcpStream::connect(address.ok_or(io::ErrorKind::ConnectionRefused)?).await?;
        stream.set_nodelay(true)?;
        Ok(Box::new(stream))
    }

    async fn deploy(&self, request: DeployHookRequest) -> DeployHookResponse {
        lock(&self.deploys).push(request);
        DeployHookResponse { status: 202, json: r#"{"revision":2}"#.into() }
    }
}

pub struct TestProxy {
    pub ingress: Ingress,
    pub backends: Arc<MockBackends>,
    pub config: ProxyConfig,
    pub http: SocketAddr,
    pub https: SocketAddr,
}

/// A mock task whose connections the test accepts and serves itself.
pub struct ScriptedTask(pub TcpListener);

impl ScriptedTask {
    pub async fn accept(&self) -> RawPeer {
        RawPeer::new(with_timeout(self.0.accept()).await.unwrap().0)
    }
}

/// Creates a plain HTTP route from `host` or `host/path`.
pub fn route(host_and_path: &str) -> Route {
    let (host, path) = host_and_path.split_once('/').unwrap_or((host_and_path, ""));
    Route { host: host.into(), path: format!("/{path}"), tls: TlsMode::Off, ..Route::default() }
}

pub async fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0").await.unwrap()
}

impl TestProxy {
    pub async fn new() -> Self {
        // Keep pooled connections open, so that no test depends on the speed of the host.
        Self::with_limits(|limits| limits.pool_idle_timeout = Duration::from_secs(60)).await
    }

    pub async fn with_limits(change: impl FnOnce(&mut ProxyLimits)) -> Self {
        let mut limits = ProxyLimits::default();
        change(&mut limits);
        Self::with_options(ProxyOptions::default(), limits).await
    }

    pub async fn with_options(options: ProxyOptions, limits: ProxyLimits) -> Self {
        let backends = Arc::new(MockBackends::default());
        let ingress = Ingress::with_limits(backends.clone(), options, limits);
        let serve = |listener: TcpListener, scheme| {
            let (address, ingress) = (listener.local_addr().unwrap(), ingress.clone());
            tokio::spawn(async move { ingress.serve(listener, scheme).await });
            address
        };
        let (http, https) =
            (serve(listen().await, Scheme::Http), serve(listen().await, Scheme::Https));
        Self { ingress, backends, config: ProxyConfig::default(), http, https }
    }

    pub fn update_config(&mut self, change: impl FnOnce(&mut ProxyConfig)) {
        change(&mut self.config);
        self.ingress.configure(self.config.clone());
    }

    pub fn update_service(&mut self, name: &str, change: impl FnOnce(&mut ServiceConfig)) {
        self.update_config(|config| {
            let service = Arc::make_mut(config.services.entry(name.into()).or_default());
            service.name = name.into();
            change(service);
        });
    }

    /// Replaces the task list of a service. Tasks whose ID starts with `local` run on this node.
    pub fn set_tasks(&mut self, service: &str, ids: &[&str]) {
        let task =
            |id: &&str| crate::TaskConfig { id: id.to_string(), is_local: id.starts_with("local") };
        self.update_service(service, |service| service.tasks = ids.iter().map(task).collect());
    }

    pub async fn add_scripted_task(&self, id: &str) -> ScriptedTask {
        let listener = listen().await;
        lock(&self.backends.addresses).insert(id.into(), listener.local_addr().unwrap());
        ScriptedTask(listener)
    }

    /// Adds a service with one scripted task of the same name.
    pub async fn add_scripted_service(
        &mut self,
        name: &str,
        routes: impl Into<Vec<Route>>,
    ) -> ScriptedTask {
        self.update_service(name, |service| service.routes = routes.into());
        self.set_tasks(name, &[name]);
        self.add_scripted_task(name).await
    }

    /// Adds a service with one echo task of the same name.
    pub async fn add_echo_service(&mut self, name: &str, routes: impl Into<Vec<Route>>) {
        spawn_echo_server(name, self.add_scripted_service(name, routes).await);
    }

    pub async fn add_echo_task(&self, id: &str) {
        spawn_echo_server(id, self.add_scripted_task(id).await);
    }

    pub fn add_certificate(&mut self, hosts: &[&str]) {
        let names: Vec<_> = hosts.iter().map(|host| host.to_string()).collect();
        let generated = rcgen::generate_simple_self_signed(names.clone()).unwrap();
        let certificate = Certificate {
            chain_pem: generated.cert.pem(),
            key_pem: generated.signing_key.serialize_pem(),
        };
        let certificate = Arc::new(certificate);
        let by_host: BTreeMap<_, _> =
            names.into_iter().map(|name| (name, certificate.clone())).collect();
        self.update_config(|config| config.certificates.extend(by_host));
    }

    pub async fn client(&self) -> RawPeer {
        RawPeer::new(TcpStream::connect(self.http).await.unwrap())
    }

    pub async fn get(&self, host: &str, path: &str) -> HttpMessage {
        self.client().await.get(host, path).await
    }

    pub async fn round_trip(&self, text: &str) -> HttpMessage {
        self.client().await.round_trip(text).await
    }

    /// Sends a request from a new client and reads its head at the task. Returns the client's connection to the proxy
    /// and the task's connection from the proxy.
    pub async fn start_request(&self, task: &ScriptedTask, request: &str) -> (RawPeer, RawPeer) {
        let mut client = self.client().await;
        client.send(request).await;
        let mut connection = task.accept().await;
        connection.read_head().await;
        (client, connection)
    }

    pub async fn connect_tls(
        &self,
        server_name: &str,
        alpn: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        self.tls_handshake(TcpStream::connect(self.https).await?, server_name, alpn).await
    }

    pub async fn tls_handshake(
        &self,
        stream: TcpStream,
        server_name: &str,
        alpn: &str,
    ) -> io::Result<TlsStream<TcpStream>> {
        let mut roots = rustls::RootCertStore::empty();
        let chains =
            self.config.certificates.values().map(|certificate| certificate.chain_pem.as_bytes());
        roots.add_parsable_certificates(chains.flat_map(PemObject::from_pem_slice));
        #[expect(deprecated, reason = "ring has no post-quantum algorithms; see deny.toml")]
        let mut config = rustls::ClientConfig::builder_with_provider(
            rustls::crypto::ring::default_provider().into(),
        )
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
        config.alpn_protocols = vec![alpn.into()];
        let server_name = ServerName::try_from(server_name.to_owned()).unwrap();
        with_timeout(
            tokio_rustls::TlsConnector::from(Arc::new(config)).connect(server_name, stream),
        )
        .await
    }

    pub async fn tls_client(&self, server_name: &str) -> RawPeer {
        RawPeer::new(self.connect_tls(server_name, "http/1.1").await.unwrap())
    }
}

/// Spawns a server that echoes the request body. Response headers carry each request header as `got-NAME`, the request
/// `target` and the `task` ID.
fn spawn_echo_server(id: &str, task: ScriptedTask) {
    let id = id.to_owned();
    let respond = move |request: Request<Incoming>| {
        let mut response = Response::builder()
            .header("task", &id)
            .header("target", request.uri().to_string().into_bytes());
        for (name, value) in request.headers() {
            response = response.header(HeaderName::try_from(format!("got-{name}")).unwrap(), value);
        }
        async move {
            let body = request.collect().await?.to_bytes();
            Ok::<_, hyper::Error>(response.body(Full::<Bytes>::new(body)).unwrap())
        }
    };
    tokio::spawn(async move {
        while let Ok((stream, _)) = task.0.accept().await {
            let service = service_fn(respond.clone());
            tokio::spawn(
                http1::Builder::new()
                    .max_headers(200)
                    .serve_connection(TokioIo::new(stream), service),
            );
        }
    });
}
