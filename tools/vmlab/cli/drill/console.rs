//! Tests the shared console: a request passes the sandboxed ingress process, the worker and a manager.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use tempfile::NamedTempFile;

use super::super::client::{EntryPoint, HttpClient, ROUTE_HOST, run_curl};
use super::{DrillContext, print_progress};

const SERVICE: &str = "seen-in-console";
const USER: &str = "drill-viewer";

pub(super) fn run(drill: &DrillContext<'_>) -> Result<()> {
    drill.create_service(SERVICE, "")?;
    drill.ctl(&format!("cluster update --console {ROUTE_HOST}"))?;
    let result = sign_in_and_revoke(drill);
    // Other steps use the host name for routes.
    result.and(drill.ctl("cluster update --console none").map(drop))
}

fn sign_in_and_revoke(drill: &DrillContext<'_>) -> Result<()> {
    let started = Instant::now();
    let clients = drill
        .workers()
        .into_iter()
        .map(|worker| HttpClient::new(drill.lab, &worker, EntryPoint::Route));
    let clients: Vec<HttpClient<'_>> = clients.collect::<Result<_>>()?;
    let cookies = NamedTempFile::new().context("creating a file")?;
    let expect_overview = |is_signed_in: bool| {
        clients.iter().try_for_each(|client| {
            drill.retry(&format!("the console at {client}"), || {
                let mut curl = client.command("/");
                let page = run_curl(
                    curl.args(["--no-fail", "--location", "--cookie"]).arg(cookies.path()),
                )?;
                let shows = (page.contains(SERVICE), page.contains("invitation link"));
                ensure!(shows == (is_signed_in, !is_signed_in), "unexpected page: {page}");
                Ok(())
            })
        })
    };
    expect_overview(false)?;

    let link = drill.ctl(&format!("user invite {USER} --role viewer"))?;
    let (_, key) = link.trim().split_once('#').context("the invitation link has no key")?;
    let mut sign_in = clients.first().context("there is no worker")?.command("/sign-in");
    sign_in.args(["--header", &format!("Origin: https://{ROUTE_HOST}")]);
    sign_in.args(["--data-urlencode", &format!("key={key}"), "--cookie-jar"]).arg(cookies.path());
    run_curl(&mut sign_in).context("signing in")?;
    expect_overview(true)?;
    print_progress(started, "an invited user sees the services through every worker");

    drill.ctl(&format!("user rm {USER}"))?;
    expect_overview(false)?;
    print_progress(started, "the session has ended with the user's removal");
    Ok(())
}
