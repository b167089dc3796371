//! Syslog messages (RFC 5424) over TLS (RFC 5425).
//!
//! Syslog acknowledges nothing, and what is written to a connection that has just broken is gone unnoticed. But a
//! receiver answers the end of a connection only after it has read all before it. So each batch has a connection of its
//! own, and counts as sent when the receiver has closed that in turn.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use cluster_model::log_target::Address;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::batch::{Entry, Stream};
use super::http::cause;
use super::outcome::{CONNECT_TIMEOUT, Failure, SetupError};

/// A longer line becomes several messages. With its header it stays below the 8 KiB at which rsyslog cuts.
const TEXT_BYTES_MAX: usize = 7680;
/// The facility `daemon`, times 8.
const DAEMON: u8 = 24;

pub struct Client {
    server: String,
    name: ServerName<'static>,
    tls: TlsConnector,
}

impl Client {
    /// `published` is where to connect in place of the address's host.
    pub fn new(
        address: &Address,
        published: Option<SocketAddr>,
        tls: ClientConfig,
    ) -> Result<Self, SetupError> {
        let name = ServerName::try_from(address.host.clone());
        Ok(Self {
            server: published.map_or_else(|| address.server(), |at| at.to_string()),
            name: name.map_err(|_| SetupError::ServerName)?,
            tls: Arc::new(tls).into(),
        })
    }

    pub async fn send(&self, messages: &[u8]) -> Result<(), Failure> {
        self.transfer(messages).await.map_err(|error| Failure::new(cause(&error)))
    }

    async fn transfer(&self, messages: &[u8]) -> io::Result<()> {
        let connect = async {
            let socket = TcpStream::connect(&self.server).await?;
            socket.set_nodelay(true)?;
            self.tls.connect(self.name.clone(), socket).await
        };
        let mut stream = tokio::time::timeout(CONNECT_TIMEOUT, connect).await??;
        stream.write_all(messages).await?;
        // Both TLS and our half of the socket: receivers built on Netty do not answer the end of TLS 1.3 alone.
        stream.shutdown().await?;
        match tokio::io::copy(&mut stream, &mut tokio::io::sink()).await {
            // Many close the socket without ending TLS. With anything unread, that would have been a reset.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(()),
        }
    }
}

/// Each message comes after its length.
pub fn encode(entries: &[Entry]) -> Vec<u8> {
    let (mut out, mut header) = (Vec::new(), Vec::new());
    for entry in entries {
        let severity = match entry.stream {
            Stream::Stderr => 3,
            Stream::Cluster => 4,
            Stream::Stdout => 6,
        };
        let time = UNIX_EPOCH + Duration::from_nanos(entry.unix_nanos);
        let (time, source) = (humantime::format_rfc3339_micros(time), &entry.source);
        let (host, application, process) = (&source.node, &source.service, &source.task);
        header.clear();
        // Names are ASCII without spaces. Writing to a Vec cannot fail.
        let _ = write!(
            header,
            "<{}>1 {time} {host} {application:.48} {process:.128} {} - ",
            DAEMON + severity,
            entry.stream.name()
        );
        let mut rest = entry.text.as_slice();
        loop {
            let text;
            (text, rest) = rest.split_at(piece_length(rest));
            let _ = write!(out, "{} ", header.len() + text.len());
            out.extend_from_slice(&header);
            out.extend_from_slice(text);
            if rest.is_empty() {
                break;
            }
        }
    }
    out
}

/// Cuts no UTF-8 character in two.
fn piece_length(text: &[u8]) -> usize {
    let begins_character = |at: &usize| text.get(*at).is_none_or(|byte| byte & 0xc0 != 0x80);
    let cut = (TEXT_BYTES_MAX - 3..=TEXT_BYTES_MAX).rfind(begins_character);
    cut.unwrap_or(TEXT_BYTES_MAX).min(text.len())
}

#[cfg(test)]
mod tests {
    use rustls::ServerConfig;
    use rustls::pki_types::PrivateKeyDer;
    use tokio::io::AsyncReadExt as _;
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    #[tokio::test]
    async fn a_receiver_that_closes_only_after_the_senders_socket_acknowledges_too() {
        let made = rcgen::generate_simple_self_signed(["logs".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(made.signing_key.serialize_der().into());
        let provider = rustls::crypto::ring::default_provider().into();
        let server = ServerConfig::builder_with_provider(provider);
        let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let server = server.with_single_cert(vec![made.cert.der().clone()], key).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = Address::parse("syslog+tls://logs").unwrap();
        let trust = cluster_image::tls_trusting(&made.cert.pem()).unwrap();
        let client = Client::new(&address, listener.local_addr().ok(), trust).unwrap();
        let receive = async {
            let (socket, _) = listener.accept().await.unwrap();
            let mut stream = TlsAcceptor::from(Arc::new(server)).accept(socket).await.unwrap();
            let mut got = Vec::new();
            stream.read_to_end(&mut got).await.unwrap();
            stream.get_mut().0.read_to_end(&mut got).await.unwrap();
            got
        };
        let both = async { tokio::join!(client.send(b"5 hello"), receive) };
        let (sent, got) = tokio::time::timeout(Duration::from_secs(30), both).await.unwrap();
        assert_eq!((sent, got), (Ok(()), b"5 hello".to_vec()));
    }
}
