//! Runs the worker's side and the companion's side in one process, with a test kind that only stores a set of words.

use std::collections::BTreeSet;
use std::net::{SocketAddr, TcpListener};

use async_trait::async_trait;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt as _;
use tokio::net::{UnixListener, UnixStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::link::{Frame, encode};
use super::messages::{ControlReplyOf, ExecutableId};
use super::serve::CompanionService;
use super::*;

/// Timeout that only serves to fail a hung test.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

struct WordSet;

#[derive(Serialize, Deserialize)]
enum WordRequest {
    Add(String),
    List,
}

impl CompanionKind for WordSet {
    const NAME: &str = "words";
    const DESCRIPTION: &str = "words";

    type Settings = String;
    type Request = WordRequest;
    type Reply = BTreeSet<String>;
    type DesiredState = BTreeSet<String>;

    fn node_id(settings: &String) -> &str {
        settings
    }

    fn record(desired: &mut Self::DesiredState, request: &WordRequest) {
        if let WordRequest::Add(word) = request {
            desired.insert(word.clone());
        }
    }

    fn replay(desired: Self::DesiredState) -> Vec<WordRequest> {
        desired.into_iter().map(WordRequest::Add).collect()
    }
}

#[async_trait]
impl CompanionService<WordSet> for WordSet {
    type Context = ();

    async fn start(_: &(), _: &String, _: Option<Vec<TcpListener>>) -> anyhow::Result<Self> {
        Ok(WordSet)
    }

    async fn handle(&self, _: WordRequest, desired: &Mutex<BTreeSet<String>>) -> BTreeSet<String> {
        lock(desired).clone()
    }

    fn set_port_sharing(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    fn listeners(&self, _: Option<SocketAddr>, _: usize) -> io::Result<Vec<TcpListener>> {
        Ok(Vec::new())
    }

    fn retire(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// Starts a companion server on `socket`, and returns once it is listening.
async fn spawn_server(socket: PathBuf) -> JoinHandle<anyhow::Result<()>> {
    let path = socket.clone();
    let server = tokio::spawn(async move { serve::run::<WordSet, WordSet>(&path, ()).await });
    while !socket.exists() && !server.is_finished() {
        tokio::task::yield_now().await;
    }
    server
}

#[tokio::test]
async fn successor_inherits_state_only_from_the_same_node() {
    for (node, expected) in [("n1", vec!["old"]), ("n2", vec![])] {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("words.sock");
        let old_process = spawn_server(socket.clone()).await;
        let old_worker = Companion::<WordSet>::start(dir.path(), "n1".into()).await.unwrap();
        old_worker.apply(WordRequest::Add("old".into())).await.unwrap();
        // Simulate a worker that started an upgrade and then died.
        std::fs::rename(&socket, dir.path().join("words-1.sock")).unwrap();
        let _new_process = spawn_server(socket).await;

        let new_worker = Companion::<WordSet>::start(dir.path(), node.into()).await.unwrap();
        assert_eq!(
            Vec::from_iter(new_worker.request_with_retry(&WordRequest::List).await.unwrap()),
            expected
        );
        timeout(HANG_TIMEOUT, old_process)
            .await
            .expect("the replaced process must exit")
            .unwrap()
            .unwrap();
    }
}

#[tokio::test]
async fn request_before_initialization_fails_but_link_stays_open() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("words.sock");
    let _server = spawn_server(socket.clone()).await;
    let link = CompanionLink::<WordSet>::connect(&socket).await.unwrap();
    assert!(matches!(link.request(&WordRequest::List).await, Err(LinkError::Refused)));
    link.control(ControlRequest::Initialize { settings: &"n1".to_owned(), share_ports: false })
        .await
        .unwrap();
    assert!(link.request(&WordRequest::List).await.is_ok());
}

/// Simulates a companion process that accepts every request.
async fn accept_all_requests(mut stream: UnixStream) {
    while let Ok(frame) = Frame::read(&mut stream).await {
        let reply: ControlReplyOf<WordSet> = match frame.decode() {
            Some((_, ControlRequest::Initialize { settings, .. })) => {
                ControlReply::Initialized { settings, executable: ExecutableId::current().unwrap() }
            }
            _ => ControlReply::Done,
        };
        stream.write_all(&encode(frame.request_id().unwrap(), &reply).unwrap()).await.unwrap();
    }
}

#[tokio::test]
async fn process_exiting_before_supervision_is_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(dir.path().join("words.sock")).unwrap();
    let accept = async || tokio::spawn(accept_all_requests(listener.accept().await.unwrap().0));
    let start = Companion::<WordSet>::start(dir.path(), "n1".into());
    let (started, first_process) = tokio::join!(start, accept());
    let companion = started.unwrap();
    first_process.abort();
    let link = companion.link.borrow().clone().unwrap();
    link.closed().await;

    let supervisor = tokio::spawn(async move { companion.supervise().await });
    let reconnected = timeout(HANG_TIMEOUT, accept()).await;
    assert!(reconnected.is_ok(), "the worker did not reconnect");
    supervisor.abort();
}
