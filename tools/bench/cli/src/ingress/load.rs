//! Generates load with h2load and curl. Any failed request aborts the benchmark.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::report::ProxyMetric;
use super::site::{BenchSite, PLAIN_HTTP_HOST};
use super::{ProxyEndpoint, SMALL_RESPONSE_PATH};

/// The only cipher suite that the client offers, so that all proxies do the same work.
const CIPHER: &str = "TLS_AES_128_GCM_SHA256";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TransferDirection {
    Download,
    Upload,
}

/// Keeps 32 small requests in flight during the measurement window, or opens new connections for about as long. Returns
/// the number of successful requests.
pub(super) fn send_small_requests(
    site: &BenchSite,
    endpoint: &ProxyEndpoint,
    metric: ProxyMetric,
) -> Result<f64> {
    let (address, url) = match metric {
        ProxyMetric::PlainHttp => {
            (endpoint.http, format!("http://{PLAIN_HTTP_HOST}{SMALL_RESPONSE_PATH}"))
        }
        _ => (endpoint.https, format!("https://{}{SMALL_RESPONSE_PATH}", endpoint.host)),
    };
    let options: &[&str] = match metric {
        ProxyMetric::Http2 => &["--clients=4", "--max-concurrent-streams=8", "--npn-list=h2"],
        // h2load never resumes a TLS session.
        ProxyMetric::Handshake => &["--h1", "--clients=8", "--header=Connection: close"],
        _ => &["--h1", "--clients=32"],
    };
    let mut h2load = site.cluster.lab.command("client", &["timeout", "60", "h2load"])?;
    let window_ms = site.size.window.as_millis();
    h2load.args(options).arg(match metric {
        // With `--duration`, each new connection would restart the timer.
        ProxyMetric::Handshake => format!("--requests={window_ms}"),
        _ => format!("--duration={window_ms}ms"),
    });
    h2load.args([
        "--groups=X25519",
        "--tls13-ciphers",
        CIPHER,
        "--connect-to",
        &address.to_string(),
        &url,
    ]);
    let stdout = capture_stdout(&mut h2load)?;
    parse_success_count(&stdout).with_context(|| format!("some requests failed: {stdout}"))
}

/// Returns the number of successful requests in h2load's summary, or `None` if any request failed.
fn parse_success_count(summary: &str) -> Option<f64> {
    let count = |word: &str| {
        let (before, _) = summary.split_once(&format!(" {word}"))?;
        before.rsplit(' ').next()?.parse::<f64>().ok()
    };
    let is_clean = ["failed", "errored", "3xx", "4xx", "5xx"].map(count) == [Some(0.0); 5];
    count("succeeded").filter(|succeeded| is_clean && *succeeded > 0.0)
}

/// Transfers one large body over HTTP/1.1 with TLS.
pub(super) fn transfer(
    site: &BenchSite,
    endpoint: &ProxyEndpoint,
    direction: TransferDirection,
) -> Result<()> {
    let (host, bytes) = (endpoint.host, site.size.transfer_bytes);
    let line = "curl --disable --silent --show-error --fail --noproxy * --http1.1 --max-time 120";
    let mut curl = site.cluster.lab.command("client", &line.split(' ').collect::<Vec<_>>())?;
    curl.args(["--tls13-ciphers", CIPHER, "--connect-to", &format!("::{}", endpoint.https)]);
    curl.arg("--cacert").arg(site.file("ca.pem"));
    match direction {
        TransferDirection::Download => {
            curl.args(["--output", "/dev/null", "--write-out", "received %{size_download}\n"]);
            curl.arg(format!("https://{host}/bytes?count={bytes}"))
        }
        TransferDirection::Upload => {
            curl.args(["--header", "Expect:", "--upload-file"]).arg(site.file("upload"));
            curl.arg(format!("https://{host}/echo"))
        }
    };
    let stdout = capture_stdout(&mut curl)?;
    ensure!(stdout.contains(&format!("received {bytes}\n")), "incomplete transfer: {stdout}");
    Ok(())
}

fn capture_stdout(command: &mut Command) -> Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.output().with_context(|| format!("running {program}"))?;
    ensure!(output.status.success(), "{program}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_with_failures_is_rejected() {
        let summary = "requests: 90 total, 98 started, 90 done, 90 succeeded, 0 failed, 0 errored, 0 timeout\n\
                       status codes: 90 2xx, 0 3xx, 0 4xx, 0 5xx\n";
        assert_eq!(parse_success_count(summary), Some(90.0));
        assert_eq!(parse_success_count(&summary.replace("0 failed", "10 failed")), None);
        assert_eq!(parse_success_count(&summary.replace("0 3xx", "90 3xx")), None);
        assert_eq!(parse_success_count(""), None);
    }
}
