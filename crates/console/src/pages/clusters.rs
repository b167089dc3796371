//! The start page of a console with several clusters.

use std::time::Duration;

use futures::future::join_all;
use maud::{Html, html};

use super::overview;
use crate::context::PageContext;
use crate::html::{self, Tone};
use crate::snapshot::Connection;
use crate::{Site, layout};

/// A cluster that has not responded within this time is listed as connecting, so that it does not delay the others.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(150);

pub async fn render(site: &Site) -> Html {
    let contexts = site.clusters.iter().map(|cluster| async move {
        let snapshot = cluster.monitor.get().snapshot(RESPONSE_TIMEOUT).await;
        PageContext::new(cluster.clone(), cluster.url(), snapshot, site.time_zone.clone())
    });
    let contexts = join_all(contexts).await;
    html! {
        div.narrow #content {
            (layout::logo())
            (html::title("Your clusters", "These are the contexts on this machine."))
            ul.card.troubles { @for context in &contexts { (render_cluster(context)) } }
        }
    }
}

fn render_cluster(context: &PageContext) -> Html {
    let connection = layout::connection_status(context);
    let (tone, note, text) = match (&context.snapshot.connection, context.troubles.first()) {
        (Connection::Failed(error), _) => {
            (Tone::Bad, connection.label, crate::format::sentence(&error.message))
        }
        (Connection::Connecting, _) => (Tone::Info, connection.label, String::new()),
        (_, Some(trouble)) => {
            (trouble.status.tone, overview::headline(context).1, trouble.heading.clone())
        }
        (_, None) => {
            let (tone, headline) = overview::headline(context);
            (tone, headline, overview::summary(context))
        }
    };
    let button = html! { a.button href=(context.link(&[])) aria-label={ "Open " (context.cluster.name) } { "Open" } };
    html::message_row(tone, &context.cluster.name, &note, html::prose(&text), button)
}
