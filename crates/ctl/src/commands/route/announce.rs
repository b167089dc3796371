//! Prints the URLs of services at the end of a deploy, after waiting for their first certificates.
//!
//! Errors here do not fail the command: the services are running, and the managers keep retrying.

use std::time::Duration;

use cluster_client::view::RouteStatusView;
use cluster_client::{Client, Error};
use cluster_input::quote::one_line;
use tokio::time::Instant;

use crate::commands::service::converge::WaitArgs;
use crate::output::Printer;

const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of routes, and of problems, that are printed for each service. Hundreds would flood the screen.
const MAX_LINES_PER_SERVICE: usize = 10;

pub async fn announce_routes(
    services: &[&str],
    client: &mut Client,
    printer: &mut Printer,
    wait_args: &WaitArgs,
) {
    if services.is_empty() || wait_args.is_detached() {
        return;
    }
    let result = tokio::select! {
        settled = wait_for_certificates(services, client, printer, wait_args) => settled,
        _ = tokio::signal::ctrl_c() => return printer.message("detached; see `clusterctl route ls`"),
    };
    let (routes, warnings) = match result {
        Ok(listed) => listed,
        Err(error) => {
            return printer.message(&format!("warning: {error}; see `clusterctl route ls`"));
        }
    };
    let by_service = || routes.chunk_by(|route, next| route.service == next.service);
    for routes in by_service().filter(|_| !wait_args.is_quiet()) {
        truncated_lines(routes, format_url)
            .iter()
            .for_each(|line| printer.message(&one_line(line)));
    }
    let problems = by_service().flat_map(|routes| truncated_lines(routes, format_problem));
    problems
        .chain(warnings)
        .for_each(|warning| printer.message(&format!("warning: {}", one_line(&warning))));
}

fn format_url(route: &RouteStatusView) -> Option<String> {
    Some(match route.route.redirect.as_str() {
        "" => format!("{} leads to service {}", route.url, route.service),
        target => format!("{} redirects to {target}", route.url),
    })
}

fn format_problem(route: &RouteStatusView) -> Option<String> {
    let problem = match route.problem.as_str() {
        "" if route.awaits_certificate => "no certificate yet; see `clusterctl route ls`",
        "" => return None,
        problem => problem,
    };
    Some(format!("{}: {problem}", route.route.name()))
}

/// Formats the routes of one service, truncated to [`MAX_LINES_PER_SERVICE`] lines.
fn truncated_lines(
    routes: &[RouteStatusView],
    format_line: fn(&RouteStatusView) -> Option<String>,
) -> Vec<String> {
    let mut lines: Vec<String> = routes.iter().filter_map(format_line).collect();
    if lines.len() > MAX_LINES_PER_SERVICE {
        let omitted = lines.split_off(MAX_LINES_PER_SERVICE).len();
        lines.push(format!("and {omitted} more: `clusterctl route ls {}`", routes[0].service));
    }
    lines
}

/// Waits until no route awaits a certificate or the timeout expires. Returns the routes and the warnings about nodes.
async fn wait_for_certificates(
    services: &[&str],
    client: &mut Client,
    printer: &mut Printer,
    wait_args: &WaitArgs,
) -> Result<(Vec<RouteStatusView>, Vec<String>), Error> {
    let deadline = Instant::now() + CERTIFICATE_TIMEOUT.min(wait_args.wait_timeout());
    let (mut routes, mut warnings) = (Vec::new(), Vec::new());
    for service in services {
        let mut has_announced_wait = wait_args.is_quiet();
        let response = loop {
            let response = client.all_routes(service, false).await?;
            let waiting = response.routes.iter().find(|status| status.awaits_certificate);
            let route = waiting.and_then(|status| status.route.as_ref());
            let Some(route) = route.filter(|_| Instant::now() < deadline) else { break response };
            if !std::mem::replace(&mut has_announced_wait, true) {
                printer
                    .message(&format!("waiting for the certificate of {}", one_line(&route.host)));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        routes.extend(response.routes.into_iter().map(RouteStatusView::from));
        warnings = response.warnings;
    }
    Ok((routes, warnings))
}
