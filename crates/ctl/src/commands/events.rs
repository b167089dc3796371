//! `events`: what happened in the cluster.
//!
//! *On failure* of the manager asked, another goes on after the last cursor.

mod lines;
mod story;

use std::time::{Duration, Instant};

use clap::builder::PossibleValuesParser;
use cluster_client::view::ClusterEventView;
use cluster_client::{Client, Error, Exit};
use cluster_model::event::{Cursor, Kind};
use cluster_pb::control::v1::{EventQuery, GetClusterRequest, WatchRequest, WatchResponse};

use self::story::Story;
use crate::invocation::Invocation;
use crate::local_time::{Time, Zone, time};
use crate::output::{Format, Printer};

/// For so long a stream that has begun is asked for again.
const BLIND_MAX: Duration = Duration::from_secs(60);
/// Streams that may end early, as they do when their manager stops.
const UNFINISHED_MAX: u32 = 5;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Show what happened in the cluster during the last day
///
/// A condition that is given twice admits either value. An indented line follows from the one above it. After three
/// repeats, one line counts the rest.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Follow new events until Ctrl-C
    #[arg(long, short, conflicts_with = "until")]
    follow: bool,

    /// Only since then: 1h (ago), '2026-12-01 14:00' (local time), or RFC 3339
    #[arg(long, value_name = "MOMENT", value_parser = time)]
    since: Option<Time>,

    /// Only until then
    #[arg(long, value_name = "MOMENT", value_parser = time)]
    until: Option<Time>,

    /// Go on after this cursor of --output json. If events in between were forgotten, it says so and exits with 1
    #[arg(long, value_name = "CURSOR")]
    after: Option<Cursor>,

    /// Only of this service, by name; it may have been removed
    #[arg(long, value_name = "NAME")]
    service: Vec<String>,

    /// Only of this stack's services
    #[arg(long, value_name = "NAME")]
    stack: Vec<String>,

    /// Only of this node and its tasks
    #[arg(long, value_name = "NAME")]
    node: Vec<String>,

    /// Only of this kind
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(Kind::ALL.map(Kind::as_str)))]
    kind: Vec<String>,

    /// Last log lines to show below recent failures, in a table
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(..=100))]
    lines: u64,

    /// Output format; json prints one object on each line
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,

    /// Read from any manager without asking the leader; the result may be slightly out of date
    #[arg(long)]
    stale: bool,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let query = query(args, &mut client).await?;
    let story = Story::new(Zone::local_or_utc());
    let mut reading =
        Reading { args, query, story, has_begun: false, lost_at: None, has_gap: false };
    let mut unfinished = 0;
    loop {
        let error = match reading.read(&mut client, &mut invocation.printer).await {
            Ok(true) => break,
            Ok(false) if unfinished < UNFINISHED_MAX || args.follow => {
                unfinished += 1;
                Error { exit: Exit::Unreachable, ..Error::refused("the manager ended the stream") }
            }
            Ok(false) => return Err(Error::refused("the managers do not send the last events")),
            Err(error) if reading.has_begun && error.exit == Exit::Unreachable => error,
            Err(error) => return Err(error),
        };
        if reading.lost_at.is_none() {
            invocation.printer.say(&format!("notice: {error}; asking another manager"));
        }
        if reading.lost_at.get_or_insert_with(Instant::now).elapsed() > BLIND_MAX {
            return Err(error.hint(format!("to go on later, add --after {}", reading.query.after)));
        }
        client.leave_manager();
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    if reading.has_gap {
        return Err(Error::refused("some events were forgotten before they were read"));
    }
    if args.output == Format::Table && reading.story.is_empty() {
        invocation.printer.say("No event matches.");
    }
    Ok(())
}

async fn query(args: &Args, client: &mut Client) -> Result<EventQuery, Error> {
    // The cluster's time is known only after a response.
    if args.since.or(args.until).is_some() {
        client.get_cluster(GetClusterRequest { stale: true, ..Default::default() }).await?;
    }
    let now_ms = client.clock().now_ms();
    let at_ms = |time: Option<Time>| time.map(|time| time.at_ms(now_ms, Zone::local)).transpose();
    let (since_ms, until_ms) = (at_ms(args.since)?.unwrap_or(0), at_ms(args.until)?);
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
    })
}

struct Reading<'a> {
    args: &'a Args,
    /// `after` follows what was printed.
    query: EventQuery,
    story: Story,
    has_begun: bool,
    /// Since when no manager responds.
    lost_at: Option<Instant>,
    has_gap: bool,
}

impl Reading<'_> {
    /// One stream, to its end. False: it ended early.
    async fn read(&mut self, client: &mut Client, printer: &mut Printer) -> Result<bool, Error> {
        let Args { follow, stale, .. } = *self.args;
        let request =
            WatchRequest { events: Some(self.query.clone()), follow, stale, ..Default::default() };
        let mut stream = client.watch(request).await?;
        while let Some(response) =
            stream.message().await.map_err(|status| Error::from_status(&status))?
        {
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
        let kept_since = Zone::local_or_utc().show(kept_since_ms);
        if gap {
            printer.say(&format!(
                "notice: events before {kept_since} were forgotten before they were read"
            ));
        }
        let is_first = !self.has_begun;
        (self.has_begun, self.lost_at, self.has_gap) = (true, None, self.has_gap || gap);
        if self.args.output == Format::Json {
            for event in events {
                let line = serde_json::to_string(&ClusterEventView::from(event));
                printer
                    .data(&line.map_err(|error| {
                        Error::refused("writing JSON").cause(error.to_string())
                    })?)?;
            }
        } else {
            if is_first {
                printer.say(&format!("Events are kept since {kept_since}."));
            }
            let wanted = if current { self.args.lines } else { 0 };
            let lines = lines::of_failures(client, &events, wanted).await;
            for line in
                events.iter().flat_map(|event| self.story.tell(event, lines.get(&event.cursor)))
            {
                printer.data(&line)?;
            }
        }
        self.query.after = cursor;
        Ok(())
    }
}
