//! Asking the machine's resolvers about the outside.
//!
//! The sockets are in the machine's namespace, so whatever resolves names for the machine does so for tasks,
//! a resolver on its loopback with rules of its own included.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use cluster_daemon::lock;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, interval, timeout_at};

use super::answer::Transport;
use super::files::Resolvers;

/// Programs wait for five seconds, and a name that nobody asked for lately may take as long.
const WITHIN: Duration = Duration::from_millis(4900);
/// Until the next server is asked, too.
const PATIENCE: Duration = Duration::from_millis(1600);
/// Until a server is asked again: the datagram may be lost.
const AGAIN: Duration = Duration::from_secs(2);
const HEADER: usize = 12;

/// The machine's `resolv.conf`, read again whenever it changes.
#[derive(Debug)]
pub struct Upstream {
    file: PathBuf,
    known: Mutex<(Option<SystemTime>, String)>,
}

impl Upstream {
    pub fn new(file: PathBuf) -> Self {
        Upstream { file, known: Mutex::default() }
    }

    /// Whom to ask now: devices that are named there come and go.
    pub fn resolvers(&self) -> Resolvers {
        let changed = std::fs::metadata(&self.file).and_then(|file| file.modified()).ok();
        let mut known = lock(&self.known);
        if known.0 != changed {
            *known = (changed, std::fs::read_to_string(&self.file).unwrap_or_default());
        }
        Resolvers::read(&known.1)
    }
}

/// Asks one server after the other until one knows. `None` when no one answers.
pub async fn ask(servers: &[SocketAddr], question: &[u8], by: Transport) -> Option<Vec<u8>> {
    let asked = servers.iter().map(async |server| {
        let answer = match by {
            Transport::Udp => by_datagram(*server, question).await,
            Transport::Tcp => by_stream(*server, question).await,
        };
        answer.inspect_err(|error| tracing::debug!(%server, %error, "a resolver cannot be asked"))
    });
    first(asked).await
}

/// The first answer of somebody who knows. Each may still answer while the next ones are asked.
async fn first(
    mut servers: impl ExactSizeIterator<Item = impl Future<Output = io::Result<Vec<u8>>>>,
) -> Option<Vec<u8>> {
    let end = Instant::now() + WITHIN;
    let mut asked = FuturesUnordered::new();
    let mut refusal = None;
    loop {
        asked.extend(servers.next());
        let is_last = servers.len() == 0;
        let until = if is_last { end } else { Instant::now() + PATIENCE };
        match timeout_at(until, asked.next()).await {
            // As the C library does: this server cannot say, another one may.
            Ok(Some(Ok(answer))) if refuses(&answer) => drop(refusal.get_or_insert(answer)),
            Ok(Some(Ok(answer))) => return Some(answer),
            Ok(None) => return refusal,
            Err(_) if is_last => return refusal,
            Ok(Some(Err(_))) | Err(_) => {}
        }
    }
}

/// SERVFAIL, NOTIMP or REFUSED.
fn refuses(answer: &[u8]) -> bool {
    matches!(answer[3] & 0xf, 2 | 4 | 5)
}

/// Under a number and from a port that nobody can guess.
async fn by_datagram(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let any: SocketAddr = match server {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    let mut asked = question.to_vec();
    let number = asked.get_mut(..2).ok_or(io::ErrorKind::InvalidInput)?;
    number.copy_from_slice(&rand::random::<[u8; 2]>());
    let mut answer = vec![0; usize::from(u16::MAX)];
    let mut turns = interval(AGAIN);
    loop {
        let length = tokio::select! {
            received = socket.recv(&mut answer) => received?,
            _ = turns.tick() => {
                socket.send(&asked).await?;
                continue;
            }
        };
        if answers(&answer[..length], &asked) {
            answer.truncate(length);
            answer[..2].copy_from_slice(&question[..2]);
            return Ok(answer);
        }
    }
}

async fn by_stream(server: SocketAddr, question: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    write(&mut stream, question).await?;
    let answer = read(&mut stream, usize::from(u16::MAX)).await?;
    if answers(&answer, question) { Ok(answer) } else { Err(io::ErrorKind::InvalidData.into()) }
}

/// A message behind its length. Longer ones than `most` are refused.
pub async fn read(stream: &mut TcpStream, most: usize) -> io::Result<Vec<u8>> {
    let length = usize::from(stream.read_u16().await?);
    if length > most {
        return Err(io::ErrorKind::InvalidData.into());
    }
    let mut message = vec![0; length];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub async fn write(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&length.to_be_bytes(), message].concat()).await
}

/// Whether this is an answer to that question, by number and name.
pub fn answers(answer: &[u8], question: &[u8]) -> bool {
    let is_answer = answer.len() >= HEADER && answer[2] & 0x80 != 0 && answer[..2] == question[..2];
    let name = |message: &[u8]| {
        let name = message.get(HEADER..)?;
        let end = name.iter().position(|byte| *byte == 0)?;
        Some(name[..end].to_ascii_lowercase())
    };
    // A refusal may come without the question.
    is_answer && (answer[4..6] == [0, 0] || name(answer) == name(question))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Answers with this code for ever.
    async fn server(code: u8) -> SocketAddr {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut question = [0; 512];
            while let Ok((length, from)) = socket.recv_from(&mut question).await {
                question[2] |= 0x80;
                question[3] = code;
                socket.send_to(&question[..length], from).await.unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn another_server_is_asked_when_one_cannot_say() {
        const SERVFAIL: u8 = 2;
        const NXDOMAIN: u8 = 3;
        let question =
            [&[7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], b"\x02db\0\0\x01\0\x01"].concat();
        let [fails, unknown, knows] =
            [server(SERVFAIL).await, server(NXDOMAIN).await, server(0).await];
        for (servers, code) in [
            (vec![fails, knows], 0),
            (vec![unknown, knows], NXDOMAIN),
            (vec![fails, fails], SERVFAIL),
        ] {
            let answer = ask(&servers, &question, Transport::Udp).await.unwrap();
            assert_eq!(answer[3], code);
        }
    }

    /// When somebody has answered, if these servers take so long, and the last byte of the answer.
    async fn answered(servers: &[(u64, u8)]) -> (u128, Option<u8>) {
        let begun = Instant::now();
        let servers = servers.iter().map(async |(after, code)| {
            tokio::time::sleep(Duration::from_millis(*after)).await;
            Ok(vec![0, 0, 0x80, *code])
        });
        let answer = first(servers).await;
        (begun.elapsed().as_millis(), answer.map(|answer| answer[3]))
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_server_has_as_long_as_the_program_waits() {
        const NEVER: u64 = 60_000;
        assert_eq!(answered(&[(4000, 0)]).await, (4000, Some(0)));
        assert_eq!(answered(&[(4000, 0), (NEVER, 0)]).await, (4000, Some(0)));
        assert_eq!(answered(&[(NEVER, 0), (100, 0), (0, 3)]).await, (1700, Some(0)));
        assert_eq!(answered(&[(NEVER, 0), (NEVER, 0), (1000, 0)]).await, (4200, Some(0)));
        assert_eq!(answered(&[(50, 2), (3000, 0)]).await, (3050, Some(0)));
        assert_eq!(answered(&[(50, 2), (NEVER, 0)]).await, (4900, Some(2)));
        assert_eq!(answered(&[(NEVER, 0)]).await, (4900, None));
        assert_eq!(answered(&[]).await, (0, None));
    }

    #[tokio::test]
    async fn a_server_is_asked_again_when_the_question_is_lost() {
        let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let servers = [socket.local_addr().unwrap()];
        let question =
            [&[7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], b"\x02db\0\0\x01\0\x01"].concat();
        let answers_the_second = async {
            let mut asked = [0; 512];
            socket.recv_from(&mut asked).await.unwrap();
            let (length, from) = socket.recv_from(&mut asked).await.unwrap();
            asked[2] |= 0x80;
            socket.send_to(&asked[..length], from).await.unwrap();
        };
        let (answer, ()) =
            tokio::join!(ask(&servers, &question, Transport::Udp), answers_the_second);
        assert_eq!(answer.unwrap()[..2], question[..2]);
    }

    #[test]
    fn an_answer_has_number_and_name_of_its_question() {
        let question =
            [&[7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], b"\x02Db\0\0\x01\0\x01"].concat();
        assert!(!answers(&question, &question), "a question");
        let mut answer = question.clone();
        answer[2] |= 0x80;
        answer[13] = b'd';
        assert!(answers(&answer, &question));
        answer[14] = b'x';
        assert!(!answers(&answer, &question), "of another name");
        answer[14] = b'b';
        answer[0] = 1;
        assert!(!answers(&answer, &question), "of another number");
        assert!(!answers(&[7, 7, 0x80], &question));
    }
}
