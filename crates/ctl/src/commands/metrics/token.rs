//! `metrics token [--rotate] [--grace DURATION] [--revoke]`

use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_identity::metrics_auth::{digest, new_token};
use cluster_pb::control::v1::update_scraping_request::Change;
use cluster_pb::control::v1::{
    GetScrapingRequest, GetScrapingResponse, MetricsToken, NewMetricsToken, RevokeMetricsTokens,
    UpdateScrapingRequest,
};
use cluster_values::duration::duration;

use crate::invocation::Invocation;
use crate::text;

/// How long the previous token stays valid after a rotation, unless `--grace` is given.
pub const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug, clap::Args)]
pub struct MetricsTokenArgs {
    /// Create a new token and print it, this once; the previous one works for another day
    #[arg(long)]
    rotate: bool,

    /// Expire previous tokens after this long at the latest; 0s expires them now
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    grace: Option<Duration>,

    /// Revoke all tokens now and close the nodes' ports. Prometheus then needs a new set of files
    #[arg(long, conflicts_with_all = ["rotate", "grace"])]
    revoke: bool,
}

pub async fn run(args: &MetricsTokenArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    if args.rotate {
        let scraping = client.get_scraping(GetScrapingRequest {}).await?;
        let token = generate()?;
        register(&mut client, &token, &scraping, args.grace.unwrap_or(DEFAULT_GRACE_PERIOD))
            .await?;
        invocation.printer.print_line(&token)?;
    } else if let Some(grace) = args.grace {
        update(&mut client, Change::GraceMs(millis(grace))).await?;
    } else if args.revoke {
        update(&mut client, Change::Revoke(RevokeMetricsTokens {})).await?;
    }
    let scraping = client.get_scraping(GetScrapingRequest {}).await?;
    let mut lines = vec![match &scraping.token {
        Some(token) => {
            let ago = text::format_time_ago(token.created_at_ms, scraping.now_ms);
            format!("the token was created {ago}; the cluster keeps only its hash")
        }
        None => {
            "there is no token, and no node serves metrics; `clusterctl metrics config --out DIR` \
                 creates one"
                .to_owned()
        }
    }];
    lines.extend(scraping.previous.iter().map(|token| format_expiry(token, scraping.now_ms)));
    if args.rotate {
        // Standard output carries only the token, so the status goes to stderr.
        lines.iter().for_each(|line| invocation.printer.message(line));
        return Ok(());
    }
    invocation.printer.print_line(&lines.join("\n"))
}

pub fn generate() -> Result<String, Error> {
    new_token().map_err(|error| Error::caused(&error))
}

/// Registers `token` as the cluster's token. Fails if the cluster's token has changed since `scraping` was read.
pub async fn register(
    client: &mut Client,
    token: &str,
    scraping: &GetScrapingResponse,
    grace: Duration,
) -> Result<(), Error> {
    let new = NewMetricsToken {
        sha256: digest(token.as_bytes()),
        replaces: scraping.token.as_ref().map(|token| token.sha256.clone()).unwrap_or_default(),
        grace_ms: millis(grace),
    };
    update(client, Change::NewToken(new)).await
}

pub fn format_expiry(previous: &MetricsToken, now_ms: u64) -> String {
    format!("a previous token ends {}", text::format_until(previous.ends_at_ms, now_ms))
}

async fn update(client: &mut Client, change: Change) -> Result<(), Error> {
    client.update_scraping(UpdateScrapingRequest { change: Some(change) }).await.map(drop)
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
