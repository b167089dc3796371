//! The whole audit trail, for admins.

use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_pb::control::v1::{ClusterEvent, EventQuery, WatchRequest};
use maud::html;

use super::{Page, users};
use crate::context::PageContext;
use crate::format;
use crate::html::{self, ROWS_PER_PAGE, Status, Tone};

/// A full trail has 20,000 events.
const READ_TIMEOUT: Duration = Duration::from_secs(15);

async fn read_trail(
    mut client: Client,
    user: &str,
    stale: bool,
) -> Result<Vec<ClusterEvent>, Error> {
    let users = Vec::from_iter((!user.is_empty()).then(|| user.to_owned()));
    let events = Some(EventQuery { audit: true, users, ..Default::default() });
    let mut stream = client.watch(WatchRequest { events, stale, ..Default::default() }).await?;
    let mut events = Vec::new();
    while let Some(response) =
        stream.message().await.map_err(|status| Error::from_status(&status))?
    {
        events.extend(response.events);
        if response.current {
            return Ok(events);
        }
    }
    Err(Error::unreachable("the manager did not send the whole trail"))
}

pub async fn render(context: &PageContext) -> Page {
    let (url, user) = (&context.url, context.url.get("user"));
    let read = async { read_trail(context.client()?, user, !context.has_leader()).await };
    let trail = tokio::time::timeout(READ_TIMEOUT, Box::pin(read)).await;
    let trail =
        trail.unwrap_or_else(|_| Err(Error::timed_out("the manager did not answer in time")));
    let events = Vec::from_iter(
        trail
            .iter()
            .flatten()
            .rev()
            .filter(|event| html::matches_search(url, &[&event.text, &event.user])),
    );
    let (events, footer) = html::paginate(url, &events, ROWS_PER_PAGE);
    let rows = html! {
        @for event in events {
            tr {
                td.moment { (context.format_time(event.at_ms, "%Y-%m-%d %H:%M:%S")) }
                th scope="row" { a href=(context.link(&["audit"]).with("user", &event.user)) { (event.user) } }
                td.wide { @if event.action == "refused" { (Status::new(Tone::Warn, "Refused")) } (html::prose(&format::shorten(&event.text))) }
            }
        }
    };
    let heading = if user.is_empty() {
        "Who did what".to_owned()
    } else {
        format!("What {} did", format::shorten(user))
    };
    let content = html! {
        (html::title(&heading, "Changes, shells, copies, sign-ins and refusals of up to 90 days, newest first."))
        (users::tabs(context))
        @match &trail {
            Ok(_) => section.card {
                header { (html::search_form(url, "Filter the trail")) @if !user.is_empty() { a href=(context.link(&["audit"])) { "All users" } } }
                (html::table(&["Time", "User", "Event"], rows)) (footer)
            }
            Err(error) => (html::failed_region("the audit trail", error)),
        }
    };
    Page::new("Audit trail", content)
}
