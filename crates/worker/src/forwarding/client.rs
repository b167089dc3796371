//! The client for one log target, which encodes and sends batches in the target's protocol.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::run_blocking;
use cluster_model::log_target::{LogTargetAddress, LogTargetFormat};
use cluster_pb::dispatcher::v1 as pb;

use super::batch::LogBatch;
use super::outcome::{ClientSetupError, SendError, SendOutcome};
use super::{http, loki, otlp, syslog};

/// Timeout for a response. It is long because a batch that times out may still arrive, and is then delivered twice.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

pub struct TargetClient {
    format: LogTargetFormat,
    client: ProtocolClient,
}

enum ProtocolClient {
    Http(http::HttpLogClient),
    Syslog(syslog::SyslogClient),
}

impl TargetClient {
    /// Creates a client without connecting. Blocks while it reads the host's CA certificates.
    pub fn new(config: &pb::LogOrder, own_address: IpAddr) -> Result<Self, ClientSetupError> {
        let address = LogTargetAddress::parse(&config.url);
        let address = address.map_err(|_| ClientSetupError::UnsupportedAddress)?;
        // A target that runs in the cluster is reached through its published port on this node. Port 0 means that it
        // has none.
        let published_addr = match config.published_port.map(u16::try_from) {
            None => None,
            Some(Ok(port @ 1..)) => Some(SocketAddr::new(own_address, port)),
            Some(_) => {
                return Err(ClientSetupError::PortNotPublished {
                    service: address.host,
                    port: address.port,
                });
            }
        };
        let tls =
            address.is_tls.then(|| cluster_image::tls_config_from_pem(&config.ca)).transpose();
        let tls = tls.map_err(|error| ClientSetupError::Client(error.to_string()))?;
        let client = match (address.format, tls) {
            (LogTargetFormat::Syslog, Some(tls)) => {
                ProtocolClient::Syslog(syslog::SyslogClient::new(&address, published_addr, tls)?)
            }
            (_, tls) => ProtocolClient::Http(http::HttpLogClient::new(
                &address,
                published_addr,
                tls,
                &config.headers,
            )?),
        };
        Ok(Self { format: address.format, client })
    }

    pub async fn send(
        &self,
        batch: &Arc<LogBatch>,
        range: Range<usize>,
    ) -> Result<SendOutcome, SendError> {
        let (batch, entry_count) = (batch.clone(), range.len());
        let encode = match self.format {
            LogTargetFormat::Loki => loki::encode,
            LogTargetFormat::Otlp => otlp::encode,
            LogTargetFormat::Syslog => syslog::encode,
        };
        let body = run_blocking(move || encode(&batch.entries[range])).await;
        let body = body.map_err(|error| SendError::new(error.to_string()))?;
        let send = async {
            match &self.client {
                ProtocolClient::Http(client) => client.send(body, entry_count).await,
                ProtocolClient::Syslog(client) => {
                    client.send(&body).await.map(|()| SendOutcome::Accepted)
                }
            }
        };
        tokio::time::timeout(RESPONSE_TIMEOUT, send).await.unwrap_or_else(|_| {
            let reason = format!("no answer within {} s", RESPONSE_TIMEOUT.as_secs());
            Err(SendError { may_be_too_large: true, ..SendError::new(reason) })
        })
    }
}
