//! Both sides of a companion in one process, with a kind that only keeps a set of words.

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
use super::messages::{ControlReplyOf, ProgramId};
use super::serve::Service;
use super::*;

/// Only stops a test that hangs.
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

struct Words;

#[derive(Serialize, Deserialize)]
enum Request {
    Add(String),
    List,
}

impl Kind for Words {
    const NAME: &str = "words";
    const SERVES: &str = "words";

    type Settings = String;
    type Request = Request;
    type Reply = BTreeSet<String>;
    type Wanted = BTreeSet<String>;

    fn node(settings: &String) -> &str {
        settings
    }

    fn note(wanted: &mut Self::Wanted, request: &Request) {
        if let Request::Add(word) = request {
            wanted.insert(word.clone());
        }
    }

    fn replay(wanted: Self::Wanted) -> Vec<Request> {
        wanted.into_iter().map(Request::Add).collect()
    }
}

#[async_trait]
impl Service<Words> for Words {
    type Context = ();

    async fn begin(_: &(), _: &String, _: Option<Vec<TcpListener>>) -> anyhow::Result<Self> {
        Ok(Words)
    }

    async fn handle(&self, _: Request, wanted: &Mutex<BTreeSet<String>>) -> BTreeSet<String> {
        lock(wanted).clone()
    }

    fn share(&self, _: bool) -> io::Result<()> {
        Ok(())
    }

    fn listening(&self, _: Option<SocketAddr>, _: usize) -> io::Result<Vec<TcpListener>> {
        Ok(Vec::new())
    }

    fn retire(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

/// Starts a process on this socket, and returns when it listens.
async fn process(socket: PathBuf) -> JoinHandle<anyhow::Result<()>> {
    let bound = socket.clone();
    let running = tokio::spawn(async move { serve::run::<Words, Words>(&bound, ()).await });
    while !socket.exists() && !running.is_finished() {
        tokio::task::yield_now().await;
    }
    running
}

#[tokio::test]
async fn a_successor_receives_what_its_predecessor_knew_if_that_served_the_same_node() {
    for (node, expected) in [("n1", vec!["old"]), ("n2", vec![])] {
        let folder = tempfile::tempdir().unwrap();
        let socket = folder.path().join("words.sock");
        let old = process(socket.clone()).await;
        let first = Companion::<Words>::begin(folder.path(), "n1".into()).await.unwrap();
        first.want(Request::Add("old".into())).await.unwrap();
        // A worker began an upgrade, and died.
        std::fs::rename(&socket, folder.path().join("words-1.sock")).unwrap();
        let _new = process(socket).await;

        let second = Companion::<Words>::begin(folder.path(), node.into()).await.unwrap();
        assert_eq!(Vec::from_iter(second.insist(&Request::List).await.unwrap()), expected);
        timeout(HANG_TIMEOUT, old).await.expect("the older process ends").unwrap().unwrap();
    }
}

#[tokio::test]
async fn a_request_is_refused_before_the_beginning_and_the_link_goes_on() {
    let folder = tempfile::tempdir().unwrap();
    let socket = folder.path().join("words.sock");
    let _running = process(socket.clone()).await;
    let link = Link::<Words>::connect(&socket).await.unwrap();
    assert!(matches!(link.request(&Request::List).await, Err(CallError::Refused)));
    link.control(Control::Begin { settings: &"n1".to_owned(), shares: false }).await.unwrap();
    assert!(link.request(&Request::List).await.is_ok());
}

/// Plays a process that agrees to everything.
async fn agree(mut stream: UnixStream) {
    while let Ok(frame) = Frame::read(&mut stream).await {
        let reply: ControlReplyOf<Words> = match frame.decode() {
            Some((_, Control::Begin { settings, .. })) => {
                ControlReply::Begun { settings, program: ProgramId::own().unwrap() }
            }
            _ => ControlReply::Done,
        };
        stream.write_all(&encode(frame.number().unwrap(), &reply).unwrap()).await.unwrap();
    }
}

#[tokio::test]
async fn a_process_that_ends_while_the_worker_starts_is_replaced() {
    let folder = tempfile::tempdir().unwrap();
    let listener = UnixListener::bind(folder.path().join("words.sock")).unwrap();
    let accept = async || tokio::spawn(agree(listener.accept().await.unwrap().0));
    let begin = Companion::<Words>::begin(folder.path(), "n1".into());
    let (begun, first) = tokio::join!(begin, accept());
    let companion = begun.unwrap();
    first.abort();
    let link = companion.link.borrow().clone().unwrap();
    link.closed().await;

    let keeping = tokio::spawn(async move { companion.keep().await });
    let next = timeout(HANG_TIMEOUT, accept()).await;
    assert!(next.is_ok(), "nobody looks for the next one");
    keeping.abort();
}
