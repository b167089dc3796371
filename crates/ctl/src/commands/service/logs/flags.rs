//! The flags of `service logs` and `stack logs`, which select and format log lines.

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{GetClusterRequest, LogSearch, LogsRequest};
use cluster_values::amount::{LogTail, tail};
use cluster_values::timestamp::PointInTime;

use crate::local_time::parse_log_time;

#[derive(Debug, Default, clap::Args)]
pub struct LogArgs {
    /// Follow new lines until Ctrl-C
    #[arg(long, short)]
    pub follow: bool,

    /// Only the last lines of each task; with --grep, the last matches
    #[arg(long, short = 'n', value_name = "N|all", value_parser = tail, allow_hyphen_values = true)]
    pub tail: Option<LogTail>,

    /// Only lines since then: 5m (ago), seconds since 1970, or '2026-12-01 14:00' (UTC, unless it ends like +01:00)
    #[arg(long, value_name = "MOMENT", value_parser = parse_log_time)]
    pub since: Option<PointInTime>,

    /// Only lines until then; --follow ends there
    #[arg(long, value_name = "MOMENT", value_parser = parse_log_time)]
    pub until: Option<PointInTime>,

    #[command(flatten)]
    pub grep: GrepArgs,

    /// Show the time of each line
    #[arg(long, short)]
    pub timestamps: bool,

    /// Do not show task ids in the prefix
    #[arg(long)]
    pub no_task_ids: bool,

    /// Print lines as they are, without a prefix
    #[arg(long, conflicts_with = "no_task_ids")]
    pub raw: bool,
}

#[derive(Debug, Default, clap::Args)]
pub struct GrepArgs {
    /// Only lines that match this regular expression, such as 'timeout|refused'
    #[arg(long = "grep", value_name = "PATTERN", allow_hyphen_values = true)]
    pattern: Option<String>,

    /// Match upper and lower case alike
    #[arg(long, short, requires = "pattern")]
    ignore_case: bool,

    /// Also show N lines around each match
    // grep calls this flag `--context`, but here that name selects the cluster.
    #[arg(long, short = 'C', value_name = "N", requires = "pattern", value_parser = context_lines_parser())]
    context_lines: Option<u32>,

    /// Also show N lines before each match
    #[arg(long, short = 'B', value_name = "N", requires = "pattern", value_parser = context_lines_parser())]
    before_context: Option<u32>,

    /// Also show N lines after each match
    #[arg(long, short = 'A', value_name = "N", requires = "pattern", value_parser = context_lines_parser())]
    after_context: Option<u32>,
}

fn context_lines_parser() -> clap::builder::RangedI64ValueParser<u32> {
    clap::value_parser!(u32).range(..=i64::from(cluster_wire::search::MAX_CONTEXT_LINES))
}

impl LogArgs {
    /// Builds the request from these flags. `target` names the service, stack or route.
    pub async fn to_request(
        &self,
        target: LogsRequest,
        client: &mut Client,
    ) -> Result<LogsRequest, Error> {
        if [self.since, self.until].iter().any(|moment| matches!(moment, Some(PointInTime::Ago(_))))
        {
            // Relative times need the cluster's clock, which the client learns only from a response.
            client.get_cluster(GetClusterRequest { stale: true, ..Default::default() }).await?;
        }
        let now_ms = client.clock().now_ms();
        let [since_ms, until_ms] = [self.since, self.until]
            .map(|moment| moment.map_or(0, |moment| moment.unix_ms(now_ms)));
        if until_ms != 0 && until_ms < since_ms {
            let hint = "the earlier moment comes first, as in --since 2h --until 1h";
            return Err(Error::usage("--until is before --since").hint(hint));
        }
        let GrepArgs { pattern, ignore_case, context_lines, before_context, after_context } =
            &self.grep;
        let search = LogSearch {
            pattern: pattern.clone().unwrap_or_default(),
            ignore_case: *ignore_case,
            lines_before: before_context.or(*context_lines).unwrap_or(0),
            lines_after: after_context.or(*context_lines).unwrap_or(0),
            until_ms,
        };
        Ok(LogsRequest {
            follow: self.follow,
            tail: self.tail.and_then(|tail| match tail {
                LogTail::All => None,
                LogTail::Last(count) => Some(count),
            }),
            since_ms,
            search: (search != LogSearch::default()).then_some(search),
            ..target
        })
    }
}
