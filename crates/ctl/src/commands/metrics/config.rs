//! `metrics config --out DIR [--rotate]`

use std::fmt::Write as _;
use std::path::PathBuf;

use cluster_client::Error;
use cluster_identity::metrics_auth::digest;
use cluster_identity::{Role, role_server_name};
use cluster_pb::control::v1::{GetScrapingRequest, GetScrapingResponse};

use super::config_dir::{CA_FILE, CONFIG_FILE, ConfigDir, TOKEN_FILE};
use super::token;
use crate::invocation::Invocation;
use crate::text;

/// Maximum number of workers that a warning lists by name.
const MAX_LISTED_WORKERS: usize = 5;

#[derive(Debug, clap::Args)]
pub struct MetricsConfigArgs {
    /// The directory to write to; it is created if it is missing
    #[arg(long, value_name = "DIR")]
    out: PathBuf,

    /// Also create a new token; the previous one works for another day
    #[arg(long)]
    rotate: bool,
}

pub async fn run(args: &MetricsConfigArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let mut scraping = client.get_scraping(GetScrapingRequest {}).await?;
    if scraping.managers.is_empty() {
        return Err(Error::refused("no manager serves metrics, so Prometheus would find no node")
            .hint("start at least one manager without `--metrics-port 0`"));
    }
    let dir = ConfigDir::open(&args.out, &config_header(&scraping))?;
    let local_hash = dir.read_token()?.map(|token| digest(token.as_bytes()));
    let previous =
        scraping.previous.iter().find(|token| Some(&token.sha256) == local_hash.as_ref());
    let is_registered = previous.is_some()
        || local_hash.as_ref() == scraping.token.as_ref().map(|current| &current.sha256);
    if local_hash.is_some() && !is_registered {
        dir.check_replaceable(TOKEN_FILE)?;
    }
    let printer = &mut invocation.printer;
    if args.rotate || scraping.token.is_none() {
        let token = token::generate()?;
        // Stage the file first, so that the cluster never registers a token that cannot be written.
        let file = dir.stage(TOKEN_FILE, &format!("{token}\n"))?;
        token::register(&mut client, &token, &scraping, token::DEFAULT_GRACE_PERIOD).await?;
        file.commit()?;
        scraping = client.get_scraping(GetScrapingRequest {}).await?;
        printer.message(&format!(
            "created a token; Prometheus' user must be able to read `{TOKEN_FILE}`"
        ));
        for previous in &scraping.previous {
            printer.message(&token::format_expiry(previous, scraping.now_ms));
        }
    } else if let Some(previous) = previous {
        let expires = text::format_until(previous.ends_at_ms, scraping.now_ms);
        printer.message(&format!(
            "warning: the token in this directory was replaced and ends {expires}: copy the new one there"
        ));
    } else if !is_registered {
        let path = args.out.join(TOKEN_FILE);
        let message = format!(
            "{} does not hold the cluster's token, of which the cluster keeps only a hash",
            path.display()
        );
        return Err(Error::refused(message).hint(
            "copy the token there and repeat, or create a new one with --rotate; the previous one \
             then ends after a day",
        ));
    }
    // The configuration's header marks the directory as this cluster's. It is written first, because a later run
    // refuses to replace a CA file in an unmarked directory.
    dir.stage(CONFIG_FILE, &render_config(&scraping))?.commit()?;
    dir.stage(CA_FILE, &scraping.ca_certificate)?.commit()?;
    if let Some(warning) = older_workers_warning(&scraping.older_workers) {
        printer.message(&warning);
    }
    printer.print_line(&args.out.join(CONFIG_FILE).display().to_string())
}

/// Returns the first line of the configuration, by which a later run recognizes its own file.
fn config_header(scraping: &GetScrapingResponse) -> String {
    format!("# Written by `clusterctl metrics config` for cluster {}.\n", scraping.cluster_id)
}

/// Renders a complete Prometheus configuration. Prometheus resolves the other files relative to its directory.
fn render_config(scraping: &GetScrapingResponse) -> String {
    // `type` is explicit, because otherwise Prometheus' service discovery sends the token without the `Bearer` prefix.
    let authorization = format!("authorization: {{type: Bearer, credentials_file: {TOKEN_FILE}}}");
    let tls_config = |role| {
        let name = role_server_name(role, &scraping.cluster_id);
        format!("tls_config: {{ca_file: {CA_FILE}, server_name: {name}}}")
    };
    let mut text = config_header(scraping) + "scrape_configs:\n";
    for (role, path) in [(Role::Worker, "targets"), (Role::Manager, "targets/managers")] {
        // Writing to a String cannot fail.
        let _ = writeln!(
            text,
            "- job_name: cluster-{role}s\n  scrape_interval: 10s\n  scheme: https\n  {authorization}\n  {}\n  \
             http_sd_configs:",
            tls_config(role)
        );
        for manager in &scraping.managers {
            let _ = writeln!(
                text,
                "  - url: https://{manager}/{path}\n    refresh_interval: 30s\n    {authorization}\n    {}",
                tls_config(Role::Manager)
            );
        }
    }
    text
}

fn older_workers_warning(workers: &[String]) -> Option<String> {
    let omitted = workers.len().saturating_sub(MAX_LISTED_WORKERS);
    let names = workers[..workers.len() - omitted].join(", ");
    let more = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
    (!workers.is_empty()).then(|| {
        format!("warning: workers of an earlier release serve no metrics until they are upgraded: {names}{more}")
    })
}
