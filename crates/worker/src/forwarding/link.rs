//! The way to one target, whatever its protocol, and what it may answer.

use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::blocking;
use cluster_model::log_target::{Address, Format};
use cluster_pb::dispatcher::v1 as pb;

use super::batch::Batch;
use super::outcome::{Answer, Failure, SetupError};
use super::{http, loki, otlp, syslog};

/// Long, because a batch that is given up on may still arrive, and then arrives twice.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

pub struct Link {
    format: Format,
    client: Client,
}

enum Client {
    Http(http::Client),
    Syslog(syslog::Client),
}

impl Link {
    /// Connects to nothing yet. Blocking: it reads the machine's CAs.
    pub fn new(order: &pb::LogOrder, own_address: IpAddr) -> Result<Self, SetupError> {
        let address = Address::parse(&order.url);
        let address = address.map_err(|_| SetupError::UnknownAddress)?;
        let published = match order.published_port.map(u16::try_from) {
            None => None,
            Some(Ok(port @ 1..)) => Some(SocketAddr::new(own_address, port)),
            Some(_) => {
                return Err(SetupError::Unpublished { service: address.host, port: address.port });
            }
        };
        let tls = address.is_tls.then(|| cluster_image::tls_trusting(&order.ca)).transpose();
        let tls = tls.map_err(|error| SetupError::Client(error.to_string()))?;
        let client = match (address.format, tls) {
            (Format::Syslog, Some(tls)) => {
                Client::Syslog(syslog::Client::new(&address, published, tls)?)
            }
            (_, tls) => Client::Http(http::Client::new(&address, published, tls, &order.headers)?),
        };
        Ok(Self { format: address.format, client })
    }

    pub async fn send(&self, batch: &Arc<Batch>, part: Range<usize>) -> Result<Answer, Failure> {
        let (batch, entries) = (batch.clone(), part.len());
        let encode = match self.format {
            Format::Loki => loki::encode,
            Format::Otlp => otlp::encode,
            Format::Syslog => syslog::encode,
        };
        let body = blocking(move || encode(&batch.entries[part])).await;
        let body = body.map_err(|error| Failure::new(error.to_string()))?;
        let sent = async {
            match &self.client {
                Client::Http(client) => client.send(body, entries).await,
                Client::Syslog(client) => client.send(&body).await.map(|()| Answer::Taken),
            }
        };
        tokio::time::timeout(ANSWER_TIMEOUT, sent).await.unwrap_or_else(|_| {
            let why = format!("no answer within {} s", ANSWER_TIMEOUT.as_secs());
            Err(Failure { may_be_size: true, ..Failure::new(why) })
        })
    }
}
