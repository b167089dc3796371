//! Reaches the managers through the *API host*, on port 443, so that their own port need not be reachable.
//!
//! Each connection is a WebSocket, which proxies such as Cloudflare's pass on. Like SSH, it is only the transport: client and
//! manager authenticate each other with TLS inside it. The host's own certificate is therefore not checked.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use cluster_identity::net::{CustomNetwork, NetListener, NetSocket, NetTransport};
use futures::future::BoxFuture;
use futures::{Sink, SinkExt as _, Stream, StreamExt as _};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::WebSocketConfig;

/// Maximum size of a WebSocket message.
pub const FRAME_BYTES_MAX: usize = 64 << 10;

/// The byte stream at one end of a tunnel.
pub trait TunnelEnd: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> TunnelEnd for T {}

/// Parses `HOST` or `HOST:PORT`, and returns it with a port.
pub fn parse_api_host(text: &str) -> Result<String, String> {
    let text = text.trim_start_matches("https://").trim_end_matches('/');
    let (host, port) = text.split_once(':').unwrap_or((text, "443"));
    match (ServerName::try_from(host), port.parse::<u16>()) {
        (Ok(ServerName::DnsName(_)), Ok(port)) => {
            Ok(format!("{}:{port}", host.to_ascii_lowercase()))
        }
        _ => Err("write the cluster's API host, such as ci.example.com".to_owned()),
    }
}

/// Returns a transport that opens each connection through the API host (`HOST:PORT`), whose ingress chooses the manager.
pub fn transport(api_host: &str) -> NetTransport {
    NetTransport::custom(Arc::new(TunnelNetwork(api_host.to_owned())))
}

/// Copies bytes between a WebSocket and a stream, until either ends.
pub async fn relay<M, B: AsRef<[u8]>, E>(
    socket: impl Stream<Item = Result<M, E>> + Sink<M>,
    stream: impl TunnelEnd,
    to_message: impl Fn(Vec<u8>) -> M,
    payload: impl Fn(M) -> Option<B>,
) {
    let ((mut sink, mut messages), (mut reader, mut writer)) =
        (socket.split(), tokio::io::split(stream));
    let sending = async {
        let mut chunk = vec![0; FRAME_BYTES_MAX];
        while let Ok(length @ 1..) = reader.read(&mut chunk).await {
            if sink.send(to_message(chunk[..length].to_vec())).await.is_err() {
                break;
            }
        }
    };
    let receiving = async {
        while let Some(bytes) = messages.next().await.and_then(Result::ok).map(&payload) {
            if writer.write_all(bytes.as_ref().map_or(&[], AsRef::as_ref)).await.is_err() {
                break;
            }
        }
    };
    tokio::select! { () = sending => {}, () = receiving => {} }
}

struct TunnelNetwork(String);

impl TunnelNetwork {
    async fn open(&self) -> io::Result<NetSocket> {
        let host = self.0.split(':').next().unwrap_or_default().to_owned();
        let provider = cluster_identity::crypto_provider();
        let schemes = provider.signature_verification_algorithms.supported_schemes();
        let builder =
            ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config = builder.map_err(io::Error::other)?.dangerous();
        let config = config
            .with_custom_certificate_verifier(Arc::new(AnyCertificate(schemes)))
            .with_no_client_auth();
        let tcp = NetTransport::default().connect(&self.0).await?;
        tcp.set_tcp_options();
        let name = ServerName::try_from(host).map_err(io::Error::other)?;
        let tls = tokio_rustls::TlsConnector::from(Arc::new(config)).connect(name, tcp).await?;
        let limits = WebSocketConfig::default()
            .max_message_size(Some(FRAME_BYTES_MAX))
            .max_frame_size(Some(FRAME_BYTES_MAX));
        let url = format!("wss://{}/", self.0.trim_end_matches(":443"));
        let (socket, _) = tokio_tungstenite::client_async_with_config(url, tls, Some(limits))
            .await
            .map_err(io::Error::other)?;
        let (near, far) = tokio::io::duplex(FRAME_BYTES_MAX);
        let payload =
            |message| if let Message::Binary(bytes) = message { Some(bytes) } else { None };
        // The task ends when the returned socket is dropped.
        tokio::spawn(relay(socket, far, Message::binary, payload));
        Ok(NetSocket::custom(Box::new(near), SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0))))
    }
}

impl CustomNetwork for TunnelNetwork {
    fn connect<'a>(&'a self, _: &'a str) -> BoxFuture<'a, io::Result<NetSocket>> {
        Box::pin(async {
            let describe = |error: io::Error| {
                io::Error::other(format!("the API host {} failed: {error}", self.0))
            };
            self.open().await.map_err(describe)
        })
    }

    fn listen(&self, _: SocketAddr) -> io::Result<NetListener> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[derive(Debug)]
struct AnyCertificate(Vec<SignatureScheme>);

type SignatureResult = Result<HandshakeSignatureValid, rustls::Error>;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> SignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> SignatureResult {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.clone()
    }
}
