//! Sends syslog messages (RFC 5424) over TLS (RFC 5425).
//!
//! Syslog has no acknowledgements, and data that is written to a broken connection is lost silently. However, a
//! receiver closes its side of a connection only after it has read all preceding data. Each batch therefore uses its
//! own connection, and counts as delivered once the receiver has closed it.

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use cluster_model::log_target::LogTargetAddress;
use rustls::ClientConfig;
use rustls::pki_types::ServerName;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::batch::{BatchEntry, EntryStream};
use super::http::root_cause_message;
use super::outcome::{CONNECT_TIMEOUT, ClientSetupError, SendError};

/// Maximum text in one message; a longer line is split. With its header, a message stays below the 8 KiB at which
/// rsyslog truncates.
const TEXT_BYTES_MAX: usize = 7680;
/// The syslog facility `daemon`, multiplied by 8 as in the priority value.
const FACILITY_DAEMON: u8 = 24;

pub struct SyslogClient {
    server_addr: String,
    tls_server_name: ServerName<'static>,
    tls: TlsConnector,
}

impl SyslogClient {
    /// Creates a client. `published_addr` is set for a target that runs in the cluster, and the client then connects
    /// there instead of to the host in `address`.
    pub fn new(
        address: &LogTargetAddress,
        published_addr: Option<SocketAddr>,
        tls: ClientConfig,
    ) -> Result<Self, ClientSetupError> {
        let name = ServerName::try_from(address.host.clone());
        Ok(Self {
            server_addr: published_addr
                .map_or_else(|| address.host_and_port(), |addr| addr.to_string()),
            tls_server_name: name.map_err(|_| ClientSetupError::InvalidServerName)?,
            tls: Arc::new(tls).into(),
        })
    }

    pub async fn send(&self, messages: &[u8]) -> Result<(), SendError> {
        self.transfer(messages).await.map_err(|error| SendError::new(root_cause_message(&error)))
    }

    async fn transfer(&self, messages: &[u8]) -> io::Result<()> {
        let connect = async {
            let socket = TcpStream::connect(&self.server_addr).await?;
            socket.set_nodelay(true)?;
            self.tls.connect(self.tls_server_name.clone(), socket).await
        };
        let mut stream = tokio::time::timeout(CONNECT_TIMEOUT, connect).await??;
        stream.write_all(messages).await?;
        // Shut down both TLS and the socket's write half: Netty-based receivers do not react to a TLS 1.3
        // `close_notify` alone.
        stream.shutdown().await?;
        match tokio::io::copy(&mut stream, &mut tokio::io::sink()).await {
            // Many receivers close the socket without `close_notify`. That is a success: unread data would have caused
            // a reset.
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(()),
        }
    }
}

/// Encodes the entries as syslog messages, each prefixed with its length.
pub fn encode(entries: &[BatchEntry]) -> Vec<u8> {
    let (mut out, mut header) = (Vec::new(), Vec::new());
    for entry in entries {
        let severity = match entry.stream {
            EntryStream::Stderr => 3,
            EntryStream::LossNotice => 4,
            EntryStream::Stdout => 6,
        };
        let time = UNIX_EPOCH + Duration::from_nanos(entry.unix_nanos);
        let (time, source) = (humantime::format_rfc3339_micros(time), &entry.source);
        let (host, application, process) = (&source.node, &source.service, &source.task);
        header.clear();
        // Names are ASCII without spaces. Writing to a Vec cannot fail.
        let _ = write!(
            header,
            "<{}>1 {time} {host} {application:.48} {process:.128} {} - ",
            FACILITY_DAEMON + severity,
            entry.stream.name()
        );
        let mut rest = entry.text.as_slice();
        loop {
            let text;
            (text, rest) = rest.split_at(chunk_length(rest));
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

/// Returns the length of the next message's text, without splitting a UTF-8 character.
fn chunk_length(text: &[u8]) -> usize {
    let is_char_boundary = |index: &usize| text.get(*index).is_none_or(|byte| byte & 0xc0 != 0x80);
    let boundary = (TEXT_BYTES_MAX - 3..=TEXT_BYTES_MAX).rfind(is_char_boundary);
    boundary.unwrap_or(TEXT_BYTES_MAX).min(text.len())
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
    async fn send_succeeds_if_receiver_waits_for_tcp_eof() {
        let cert = rcgen::generate_simple_self_signed(["logs".to_owned()]).unwrap();
        let key = PrivateKeyDer::Pkcs8(cert.signing_key.serialize_der().into());
        let provider = cluster_identity::crypto_provider();
        let server = ServerConfig::builder_with_provider(provider);
        let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let server = server.with_single_cert(vec![cert.cert.der().clone()], key).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = LogTargetAddress::parse("syslog+tls://logs").unwrap();
        let client_tls = cluster_image::tls_config_from_pem(&cert.cert.pem()).unwrap();
        let client = SyslogClient::new(&address, listener.local_addr().ok(), client_tls).unwrap();
        let receive = async {
            let (socket, _) = listener.accept().await.unwrap();
            let mut stream = TlsAcceptor::from(Arc::new(server)).accept(socket).await.unwrap();
            let mut received = Vec::new();
            stream.read_to_end(&mut received).await.unwrap();
            stream.get_mut().0.read_to_end(&mut received).await.unwrap();
            received
        };
        let both = async { tokio::join!(client.send(b"5 hello"), receive) };
        let (sent, received) = tokio::time::timeout(Duration::from_secs(30), both).await.unwrap();
        assert_eq!((sent, received), (Ok(()), b"5 hello".to_vec()));
    }
}
