//! Runs the example against a fake manager that implements two RPCs, over real mutual TLS on a loopback port.

use std::path::Path;
use std::pin::Pin;
use std::task::{Context as Wakes, Poll};
use std::time::Duration;

use cluster_client::Context;
use cluster_client::control::{
    CreateServiceRequest, CreateServiceResponse, WatchServiceRequest, WatchServiceResponse,
};
use cluster_client::types::Service;
use cluster_identity::{
    AlpnProtocol, ClusterCa, Identity, Role, Subject, TlsIdentity, TlsServer, now_unix, serve_tls,
};
use tokio::net::TcpListener;
use tokio::process::Command;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService};
use tonic::transport::Server;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

#[derive(Clone)]
struct FakeManager;

impl NamedService for FakeManager {
    const NAME: &'static str = "cluster.control.v1.Control";
}

impl tower::Service<http::Request<Body>> for FakeManager {
    type Response = http::Response<Body>;
    type Error = !;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, !>> + Send>>;

    fn poll_ready(&mut self, _: &mut Wakes<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(async move {
            Ok(match request.uri().path() {
                "/cluster.control.v1.Control/CreateService" => {
                    Grpc::new(ProstCodec::default())
                        .unary(service_fn(create_service), request)
                        .await
                }
                "/cluster.control.v1.Control/WatchService" => {
                    let watch = service_fn(async |request: Request<WatchServiceRequest>| {
                        assert_eq!(request.into_inner().service, "s1");
                        let responses = [0, 1, 2].map(|count| Ok::<_, Status>(running(count)));
                        Ok::<_, Status>(Response::new(tokio_stream::iter(responses)))
                    });
                    Grpc::new(ProstCodec::default()).server_streaming(watch, request).await
                }
                _ => Status::unimplemented("not in this test").into_http(),
            })
        })
    }
}

async fn create_service(
    request: Request<CreateServiceRequest>,
) -> Result<Response<CreateServiceResponse>, Status> {
    let spec = request.into_inner().spec.unwrap();
    let image = spec.task.unwrap().container.unwrap().image;
    assert_eq!((spec.name.as_str(), spec.replicas, image.as_str()), ("hello", 2, "web:1"));
    Ok(Response::new(CreateServiceResponse { id: "s1".into(), ..Default::default() }))
}

fn running(running: u32) -> WatchServiceResponse {
    let service = Service { running, ..Default::default() };
    WatchServiceResponse { service: Some(service), ..Default::default() }
}

fn issue_identity(ca: &ClusterCa, role: Role) -> Identity {
    let subject = Subject { role, node_id: "n1".into(), cluster_id: ca.cluster_id().into() };
    ca.issue(&subject, now_unix(), Duration::from_secs(3600)).unwrap()
}

#[tokio::test]
async fn example_creates_service_and_waits_until_running() {
    let ca = ClusterCa::create("c1", now_unix()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let identity = TlsIdentity::new(issue_identity(&ca, Role::Manager)).unwrap();
    let incoming = serve_tls(listener, TlsServer::new(&identity, AlpnProtocol::Grpc));
    tokio::spawn(Server::builder().add_service(FakeManager).serve_with_incoming(incoming));

    let context = Context::new("test", vec![address], &issue_identity(&ca, Role::Admin)).unwrap();
    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join("example-client-context.json");
    context.save(&file).unwrap();
    let mut program = Command::new(env!("CARGO_BIN_EXE_client"));
    let output = program.env("CLUSTERCTL_CONTEXT_FILE", &file).output().await.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let expected = [0, 1, 2].map(|count| format!("hello: {count} of 2 tasks run\n")).concat();
    assert_eq!(String::from_utf8_lossy(&output.stdout), expected);
}

#[test]
fn example_has_at_most_30_lines() {
    assert!(include_str!("../src/main.rs").lines().count() <= 30);
}
