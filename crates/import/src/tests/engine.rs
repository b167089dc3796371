//! Tests of the Engine API client against mock servers on Unix sockets.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;

use crate::DockerSnapshot;
use crate::digests::is_in_public_registry;
use crate::engine::{DockerEndpoint, DockerReader, EngineError};

#[test]
fn endpoint_resolution_matches_the_docker_cli() {
    let resolve = |flag, variables: &[(&str, &str)]| {
        let get_env = |name: &str| {
            variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        };
        DockerEndpoint::resolve(flag, get_env)
            .map(|host| host.to_string())
            .map_err(cluster_client::Error::from)
    };
    assert_eq!(resolve(None, &[("DOCKER_HOST", "")]).unwrap(), DockerEndpoint::DEFAULT);
    assert_eq!(resolve(None, &[("DOCKER_HOST", "tcp://[::1]")]).unwrap(), "tcp://[::1]:2375");
    assert_eq!(resolve(Some("/a.sock"), &[("DOCKER_HOST", "tcp://a")]).unwrap(), "unix:///a.sock");
    for unsupported in [
        resolve(Some("ssh://me@a"), &[]),
        resolve(Some("tcp://a:2376"), &[]),
        resolve(Some("tcp://a:1"), &[("DOCKER_TLS_VERIFY", "1")]),
    ] {
        assert!(unsupported.unwrap_err().hint.unwrap().contains("ssh -NL"));
    }
    assert!(resolve(Some("tcp://a:b"), &[]).is_err());
}

/// Connects to a mock server that sends `response`, or never responds, and returns the client's error.
async fn connect_error(response: Option<&'static str>) -> EngineError {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let serve = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
        socket.write_all(response.unwrap_or_default().as_bytes()).await.unwrap();
        socket
    };
    let timeout = Duration::from_millis(if response.is_some() { 60_000 } else { 200 });
    tokio::join!(serve, DockerReader::open(DockerEndpoint::Unix(path), timeout)).1.unwrap_err()
}

#[tokio::test]
async fn api_protocol_and_timeout_errors_are_distinguished() {
    let api_error = connect_error(Some(
        "HTTP/1.1 403 No\r\nContent-Length: 20\r\n\r\n{\"message\":\"denied\"}",
    ))
    .await;
    assert_eq!(api_error.to_string(), "GET /version: Docker answered 403: denied");
    let html_error =
        connect_error(Some("HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n<html>")).await;
    assert!(matches!(html_error, EngineError::InvalidJson { .. }), "{html_error}");
    assert!(matches!(connect_error(Some("SSH-2.0\r\n")).await, EngineError::Connection { .. }));
    assert!(matches!(connect_error(None).await, EngineError::Timeout { .. }));
}

/// Starts a mock server and returns a client for it. The server serves `responses` by request path, and status 500 for
/// all other paths.
async fn connect_to_mock(dir: &std::path::Path, responses: Value) -> DockerReader {
    let path = dir.join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        loop {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(socket.read_u8().await.unwrap());
            }
            let head = String::from_utf8(head).unwrap();
            let body = &responses[head.split(' ').nth(1).unwrap()];
            let status = if body.is_null() { 500 } else { 200 };
            let response = format!("HTTP/1.0 {status} Any\r\n\r\n{body}");
            socket.write_all(response.as_bytes()).await.unwrap();
        }
    });
    DockerReader::open(DockerEndpoint::Unix(path), Duration::from_secs(60)).await.unwrap()
}

#[tokio::test]
async fn registry_lookup_uses_digest_instead_of_tag() {
    let dir = tempfile::tempdir().unwrap();
    let responses = json!({
        "/version": {},
        "/distribution/postgres:17@sha256:aa/json": {"Descriptor": {"digest": "sha256:aa"}},
    });
    let docker = connect_to_mock(dir.path(), responses).await;
    assert!(is_in_public_registry(&docker, "postgres:17", "sha256:aa").await);
    assert!(!is_in_public_registry(&docker, "postgres:17", "sha256:bb").await);
}

#[tokio::test]
async fn snapshot_lists_layer_files_and_tolerates_failures() {
    let dir = tempfile::tempdir().unwrap();
    let responses = json!({
        "/version": {}, "/info": {}, "/networks": [], "/volumes": {},
        "/containers/json?all=1": [{"Id": "a"}, {"Id": "b"}],
        "/containers/a/json": {"Id": "a", "State": {"Running": true}},
        "/containers/b/json": {"Id": "b", "State": {"Running": true}},
        "/containers/a/changes": [{"Path": "/inline", "Kind": 1}],
    });
    let snapshot =
        DockerSnapshot::read(&connect_to_mock(dir.path(), responses).await).await.unwrap();
    assert_eq!(snapshot.layer_files["a"], Ok(vec!["/inline".to_owned()]));
    assert!(snapshot.layer_files["b"].is_err());
}
