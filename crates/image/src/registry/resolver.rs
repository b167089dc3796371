//! A DNS resolver that sorts the first reachable address to the front.
//!
//! The HTTP client tries the addresses of one family in sequence, and a dead address uses up half of its connect
//! timeout. This resolver therefore races staggered connections to all addresses, as browsers do (Happy Eyeballs).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::options::split_host;

/// A failed DNS lookup.
#[derive(Debug, thiserror::Error)]
#[error("the name `{host}` cannot be resolved: {error}")]
pub(super) struct ResolveError {
    host: String,
    error: io::Error,
}

/// Delay between the starts of two connection attempts.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Time limit for the race. If no connection succeeds in time, the client tries the addresses in DNS order.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Environment variables from which the HTTP client reads its proxy.
const PROXY_ENV_VARS: [&str; 6] =
    ["HTTPS_PROXY", "https_proxy", "HTTP_PROXY", "http_proxy", "ALL_PROXY", "all_proxy"];

pub(super) struct HappyEyeballsResolver {
    /// The registry's host, which is probed on `port`. The resolver also receives other names: a proxy is probed on its
    /// own port, and any other host on port 443.
    pub(super) host: String,
    pub(super) port: u16,
}

impl Resolve for HappyEyeballsResolver {
    fn resolve(&self, name: Name) -> Resolving {
        let host = name.as_str().to_owned();
        let port = if host == self.host {
            self.port
        } else {
            let proxies = PROXY_ENV_VARS.iter().filter_map(|name| std::env::var(name).ok());
            proxy_port(&host, proxies).unwrap_or(443)
        };
        Box::pin(async move {
            let addresses = tokio::net::lookup_host((host.as_str(), port))
                .await
                .map_err(|error| ResolveError { host: host.clone(), error })?;
            let mut addresses: Vec<SocketAddr> = addresses.collect();
            if addresses.len() > 1
                && let Some(reachable) = first_reachable(&addresses).await
            {
                addresses.sort_by_key(|address| *address != reachable);
            }
            // The client fills in the port from the request URL.
            let without_port = addresses.into_iter().map(|a| SocketAddr::new(a.ip(), 0));
            Ok(Box::new(without_port) as Addrs)
        })
    }
}

/// Returns the port of the proxy whose host is `host`. Proxies have the form `[http://][USER:PASSWORD@]HOST[:PORT][/]`.
fn proxy_port(host: &str, mut proxies: impl Iterator<Item = String>) -> Option<u16> {
    proxies.find_map(|proxy| {
        let (scheme, rest) = proxy.split_once("://").unwrap_or(("http", proxy.as_str()));
        let address = rest.rsplit('@').next()?.trim_end_matches('/');
        let (name, port) = split_host(address);
        let default_port = if scheme == "https" { 443 } else { 80 };
        name.eq_ignore_ascii_case(host).then_some(port.unwrap_or(default_port))
    })
}

async fn first_reachable(addresses: &[SocketAddr]) -> Option<SocketAddr> {
    let attempts = addresses.iter().zip(0..).map(|(address, n)| async move {
        sleep(ATTEMPT_DELAY * n).await;
        TcpStream::connect(address).await.ok().map(|_| *address)
    });
    let mut attempts: FuturesUnordered<_> = attempts.collect();
    let race = async {
        while let Some(connected) = attempts.next().await {
            if connected.is_some() {
                return connected;
            }
        }
        None
    };
    timeout(PROBE_TIMEOUT, race).await.ok().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxy_port_is_parsed_from_its_url() {
        let port = |proxy: &str| proxy_port("proxy.example", [proxy.to_owned()].into_iter());
        for (proxy, expected) in [
            ("http://proxy.example:3128", Some(3128)),
            ("http://me:a%40b@Proxy.Example:3128/", Some(3128)),
            ("proxy.example:8080", Some(8080)),
            ("http://proxy.example", Some(80)),
            ("https://proxy.example", Some(443)),
            ("http://other.example:3128", None),
            ("", None),
        ] {
            assert_eq!(port(proxy), expected, "{proxy}");
        }
    }

    #[tokio::test]
    async fn first_reachable_skips_dead_addresses() {
        let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
        let alive = listener.local_addr().unwrap();
        // This address refuses connections, because only 127.0.0.2 is bound.
        let dead = SocketAddr::new("127.0.0.3".parse().unwrap(), alive.port());
        assert_eq!(first_reachable(&[dead, alive]).await, Some(alive));
        assert_eq!(first_reachable(&[dead]).await, None);
    }
}
