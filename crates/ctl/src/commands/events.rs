//! `events`: prints the cluster's event history, and optionally follows new events.
//!
//! *On failure* of the connected manager, the stream resumes on another manager after the last cursor.

mod failure_logs;
mod formatter;

use std::time::{Duration, Instant};

use clap::builder::PossibleValuesParser;
use cluster_client::view::ClusterEventView;
use cluster_client::{Client, Error, Exit};
use cluster_model::event::{EventCursor, EventKind};
use cluster_pb::control::v1::{EventQuery, GetClusterRequest, WatchRequest, WatchResponse};

use self::formatter::EventFormatter;
use crate::invocation::Invocation;
use crate::local_time::{TimeArg, UserTimeZone, parse_time};
use crate::output::{OutputFormat, Printer};

/// Maximum time to keep reconnecting after an established stream was lost.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of retries, without `--follow`, after a stream ends early, which happens when its manager stops.
const MAX_EARLY_CLOSES: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Show what happened in the cluster during the last day
///
/// A filter that is given twice matches either value. An indented line is a consequence of the line above it. After
/// three repeats, one line counts the rest.
#[derive(Debug, clap::Args)]
pub struct EventsArgs {
    /// Follow new events until Ctrl-C
    #[arg(long, short, conflicts_with = "until")]
    follow: bool,

    /// Only since then: 1h (ago), '2026-12-01 14:00' (local time), or RFC 3339
    #[arg(long, value_name = "MOMENT", value_parser = parse_time)]
    since: Option<TimeArg>,

    /// Only until then
    #[arg(long, value_name = "MOMENT", value_parser = parse_time)]
    until: Option<TimeArg>,

    /// Resume after this cursor of --output json. If events in between were discarded, this is reported and the exit
    /// code is 1
    #[arg(long, value_name = "CURSOR")]
    after: Option<EventCursor>,

    /// Only of this service, by name; it may have been removed
    #[arg(long, value_name = "NAME")]
    service: Vec<String>,

    /// Only of this stack's services
    #[arg(long, value_name = "NAME")]
    stack: Vec<String>,

    /// Only of this node and its tasks
    #[arg(long, value_name = "NAME")]
    node: Vec<String>,

    /// Read the audit trail instead: the changes that users made in the last 90 days
    #[arg(long)]
    audit: bool,

    /// Only the changes of this user; implies --audit
    #[arg(long, value_name = "NAME")]
    user: Vec<String>,

    /// Only of this kind
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(EventKind::ALL.map(EventKind::as_str)))]
    kind: Vec<String>,

    /// Last log lines to show below recent failures, in a table
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(..=100))]
    lines: u64,

    /// Output format; json prints one object on each line
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,

    /// Read from any manager without asking the leader; the result may be slightly out of date
    #[arg(long)]
    stale: bool,
}

pub async fn run(args: &EventsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let query = build_query(args, &mut client).await?;
    let formatter = EventFormatter::new(UserTimeZone::local_or_utc());
    let mut reader = EventReader {
        args,
        query,
        formatter,
        has_received_response: false,
        disconnected_at: None,
        has_missed_events: false,
    };
    let mut early_closes = 0;
    loop {
        let error = match reader.read(&mut client, &mut invocation.printer).await {
            Ok(true) => break,
            Ok(false) if early_closes < MAX_EARLY_CLOSES || args.follow => {
                early_closes += 1;
                Error { exit: Exit::Unreachable, ..Error::refused("the manager ended the stream") }
            }
            Ok(false) => return Err(Error::refused("the managers do not send the last events")),
            Err(error) if reader.has_received_response && error.exit == Exit::Unreachable => error,
            Err(error) => return Err(error),
        };
        if reader.disconnected_at.is_none() {
            invocation.printer.message(&format!("notice: {error}; asking another manager"));
        }
        if reader.disconnected_at.get_or_insert_with(Instant::now).elapsed() > RECONNECT_TIMEOUT {
            return Err(error.hint(format!("to go on later, add --after {}", reader.query.after)));
        }
        client.leave_manager();
        tokio::time::sleep(RETRY_DELAY).await;
    }
    if reader.has_missed_events {
        return Err(Error::refused("some events were forgotten before they were read"));
    }
    if args.output == OutputFormat::Table && reader.formatter.is_empty() {
        invocation.printer.message("No event matches.");
    }
    Ok(())
}

async fn build_query(args: &EventsArgs, client: &mut Client) -> Result<EventQuery, Error> {
    // Relative times need the cluster's clock, which the client learns only from a response, so send a request first.
    if args.since.or(args.until).is_some() {
        client.get_cluster(GetClusterRequest { stale: true, ..Default::default() }).await?;
    }
    let now_ms = client.clock().now_ms();
    let to_unix_ms = |time: Option<TimeArg>| {
        time.map(|time| time.at_ms(now_ms, UserTimeZone::local)).transpose()
    };
    let (since_ms, until_ms) = (to_unix_ms(args.since)?.unwrap_or(0), to_unix_ms(args.until)?);
    if until_ms.is_some_and(|until_ms| until_ms < since_ms) {
        return Err(
            Error::usage("--until is before --since").hint("`--since 2h --until 1h` is one hour")
        );
    }
    Ok(EventQuery {
        after: args.after.map(|cursor| cursor.to_string()).unwrap_or_default(),
        since_ms,
        until_ms: until_ms.map_or(0, |until_ms| until_ms.max(1)),
        services: args.service.clone(),
        stacks: args.stack.clone(),
        nodes: args.node.clone(),
        kinds: args.kind.clone(),
        audit: args.audit || !args.user.is_empty(),
        users: args.user.clone(),
    })
}

/// State of the command that is kept across reconnects.
struct EventReader<'a> {
    args: &'a EventsArgs,
    /// The event filter. Its `after` cursor advances as events are printed.
    query: EventQuery,
    formatter: EventFormatter,
    has_received_response: bool,
    /// The time at which the stream was lost, if no manager has responded since.
    disconnected_at: Option<Instant>,
    has_missed_events: bool,
}

impl EventReader<'_> {
    /// Reads one stream to its end. Returns false if the stream ended before the last requested event.
    async fn read(&mut self, client: &mut Client, printer: &mut Printer) -> Result<bool, Error> {
        let EventsArgs { follow, stale, .. } = *self.args;
        let request =
            WatchRequest { events: Some(self.query.clone()), follow, stale, ..Default::default() };
        let mut stream = client.watch(request).await?;
        while let Some(response) =
            stream.message().await.map_err(|status| Error::from_status(&status))?
        {
            // `current` means that the stream has caught up with the event history.
            let is_last = response.current && !follow;
            self.print(response, client, printer).await?;
            if is_last {
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn print(
        &mut self,
        response: WatchResponse,
        client: &mut Client,
        printer: &mut Printer,
    ) -> Result<(), Error> {
        let WatchResponse { events, cursor, kept_since_ms, gap, current, .. } = response;
        let kept_since = UserTimeZone::local_or_utc().format(kept_since_ms);
        if gap {
            printer.message(&format!(
                "notice: events before {kept_since} were forgotten before they were read"
            ));
        }
        let is_first = !self.has_received_response;
        (self.has_received_response, self.disconnected_at, self.has_missed_events) =
            (true, None, self.has_missed_events || gap);
        if self.args.output == OutputFormat::Json {
            for event in events {
                let line = serde_json::to_string(&ClusterEventView::from(event));
                printer
                    .print_line(&line.map_err(|error| {
                        Error::refused("writing JSON").cause(error.to_string())
                    })?)?;
            }
        } else {
            if is_first && kept_since_ms > 0 {
                printer.message(&format!("Events are kept since {kept_since}."));
            }
            let log_line_count = if current { self.args.lines } else { 0 };
            let logs = failure_logs::fetch(client, &events, log_line_count).await;
            for line in events
                .iter()
                .flat_map(|event| self.formatter.format_event(event, logs.get(&event.cursor)))
            {
                printer.print_line(&line)?;
            }
        }
        self.query.after = cursor;
        Ok(())
    }
}
