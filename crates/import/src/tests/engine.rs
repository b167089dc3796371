//! The client, against sockets of the test's own.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixListener;

use crate::Snapshot;
use crate::digests::is_public;
use crate::engine::{Error, Host, Reader};

#[test]
fn hosts_are_read_as_docker_reads_them() {
    let chosen = |flag, variables: &[(&str, &str)]| {
        let variable = |name: &str| {
            variables.iter().find(|(key, _)| *key == name).map(|(_, it)| (*it).to_owned())
        };
        Host::chosen(flag, variable)
            .map(|host| host.to_string())
            .map_err(cluster_client::Error::from)
    };
    assert_eq!(chosen(None, &[("DOCKER_HOST", "")]).unwrap(), Host::DEFAULT);
    assert_eq!(chosen(None, &[("DOCKER_HOST", "tcp://[::1]")]).unwrap(), "tcp://[::1]:2375");
    assert_eq!(chosen(Some("/a.sock"), &[("DOCKER_HOST", "tcp://a")]).unwrap(), "unix:///a.sock");
    for refused in [
        chosen(Some("ssh://me@a"), &[]),
        chosen(Some("tcp://a:2376"), &[]),
        chosen(Some("tcp://a:1"), &[("DOCKER_TLS_VERIFY", "1")]),
    ] {
        assert!(refused.unwrap_err().hint.unwrap().contains("ssh -NL"));
    }
    assert!(chosen(Some("tcp://a:b"), &[]).is_err());
}

/// Opens a socket that gives this answer, or none.
async fn open(answer: Option<&'static str>) -> Error {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    let serve = async {
        let (mut socket, _) = listener.accept().await.unwrap();
        assert!(socket.read(&mut [0; 1024]).await.unwrap() > 0);
        socket.write_all(answer.unwrap_or_default().as_bytes()).await.unwrap();
        socket
    };
    let patience = Duration::from_millis(if answer.is_some() { 60_000 } else { 200 });
    tokio::join!(serve, Reader::open(Host::Unix(path), patience)).1.unwrap_err()
}

#[tokio::test]
async fn refusals_other_servers_and_silence_are_told_apart() {
    let refusal =
        open(Some("HTTP/1.1 403 No\r\nContent-Length: 20\r\n\r\n{\"message\":\"denied\"}")).await;
    assert_eq!(refusal.to_string(), "GET /version: Docker answered 403: denied");
    let page = open(Some("HTTP/1.1 200 OK\r\nContent-Length: 6\r\n\r\n<html>")).await;
    assert!(matches!(page, Error::Unreadable { .. }), "{page}");
    assert!(matches!(open(Some("SSH-2.0\r\n")).await, Error::Broken { .. }));
    assert!(matches!(open(None).await, Error::Silent { .. }));
}

/// Serves these answers by their paths, and status 500 for all others.
async fn serve(folder: &std::path::Path, answers: Value) -> Reader {
    let path = folder.join("docker.sock");
    let listener = UnixListener::bind(&path).unwrap();
    tokio::spawn(async move {
        loop {
            let (mut socket, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(socket.read_u8().await.unwrap());
            }
            let head = String::from_utf8(head).unwrap();
            let body = &answers[head.split(' ').nth(1).unwrap()];
            let status = if body.is_null() { 500 } else { 200 };
            let answer = format!("HTTP/1.0 {status} Any\r\n\r\n{body}");
            socket.write_all(answer.as_bytes()).await.unwrap();
        }
    });
    Reader::open(Host::Unix(path), Duration::from_secs(60)).await.unwrap()
}

#[tokio::test]
async fn registry_is_asked_for_the_digest_rather_than_the_tag() {
    let folder = tempfile::tempdir().unwrap();
    let answers = json!({
        "/version": {},
        "/distribution/postgres:17@sha256:aa/json": {"Descriptor": {"digest": "sha256:aa"}},
    });
    let docker = serve(folder.path(), answers).await;
    assert!(is_public(&docker, "postgres:17", "sha256:aa").await);
    assert!(!is_public(&docker, "postgres:17", "sha256:bb").await);
}

#[tokio::test]
async fn snapshot_has_the_files_of_layers_and_survives_a_failure_to_list_them() {
    let folder = tempfile::tempdir().unwrap();
    let answers = json!({
        "/version": {}, "/info": {}, "/networks": [], "/volumes": {},
        "/containers/json?all=1": [{"Id": "a"}, {"Id": "b"}],
        "/containers/a/json": {"Id": "a", "State": {"Running": true}},
        "/containers/b/json": {"Id": "b", "State": {"Running": true}},
        "/containers/a/changes": [{"Path": "/inline", "Kind": 1}],
    });
    let snapshot = Snapshot::read(&serve(folder.path(), answers).await).await.unwrap();
    assert_eq!(snapshot.layer_files["a"], Ok(vec!["/inline".to_owned()]));
    assert!(snapshot.layer_files["b"].is_err());
}
