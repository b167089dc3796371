//! `console [SERVICE]`: serves the web console on a loopback address, and opens it in a browser.

use std::io::{BufRead as _, ErrorKind, IsTerminal as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::Arc;

use cluster_client::contexts::{Selection, Store};
use cluster_client::{Client, Error};
use cluster_console::{Cluster, Console};
use futures::future;
use tempfile::NamedTempFile;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::stack::project::qualify_service;
use crate::invocation::{GlobalArgs, Invocation};
use crate::local_time::UserTimeZone;
use crate::signals::SignalListener;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  clusterctl console                       # all your clusters\n  \
                   clusterctl --context production console shop_web",
    after_help = "The console runs on this machine, with the rights of your contexts, until Ctrl-C. Its link works \
                  once, for a minute; Enter prints another. It shows all stored contexts, unless a flag or a \
                  variable selects one."
)]
pub struct ConsoleArgs {
    /// Open the page of this service
    service: Option<String>,

    /// Use this loopback address instead of a random name below `localhost`, for browsers that do not resolve such names
    #[arg(long, value_name = "IP", value_parser = parse_loopback)]
    address: Option<IpAddr>,

    /// Local port to listen on; 0 means any free one
    #[arg(long, value_name = "PORT", default_value = "0")]
    port: u16,

    /// Only print the link, and do not open a browser
    #[arg(long)]
    no_browser: bool,
}

fn parse_loopback(text: &str) -> Result<IpAddr, String> {
    let address = text.parse().ok().filter(IpAddr::is_loopback);
    address.ok_or_else(|| {
        "write a loopback address, such as 127.0.0.1; from another machine, use `ssh -L`".to_owned()
    })
}

pub async fn run(args: &ConsoleArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let selections = select_contexts(&invocation.global)?;
    let start_page = match &args.service {
        Some(service) => {
            let path = invocation.global.context_selection().path()?;
            let current = selections
                .iter()
                .find(|(_, selection)| selection.path().is_ok_and(|other| other == path));
            current
                .map(|(name, _)| name.clone())
                .zip(Some(qualify_service(service, invocation).await))
        }
        None => None,
    };
    let listeners = listen(args).await?;
    let local = listeners[0].local_addr().map_err(|error| Error::caused(&error))?;
    let authority = match args.address {
        Some(_) => local.to_string(),
        None => format!("{}:{}", cluster_console::random_host_name(), local.port()),
    };
    let clusters = selections
        .into_iter()
        .map(|(name, selection)| to_cluster(name, selection, &invocation.global))
        .collect();
    let console = Console::new(authority, clusters, UserTimeZone::local_or_utc().into_inner());
    let new_link = || {
        console.sign_in_link(
            start_page.as_ref().map(|(cluster, service)| (cluster.as_str(), service.as_str())),
        )
    };

    let mut signals = SignalListener::listen()?;
    let (printer, link) = (&mut invocation.printer, new_link());
    printer.print_line(&link)?;
    let redirect_page = (!args.no_browser).then(|| open_browser(&link));
    if let Some(Err(reason)) = &redirect_page {
        let (port, ip) = (
            local.port(),
            if local.is_ipv6() { "[::1]".to_owned() } else { local.ip().to_string() },
        );
        printer.message(&format!("no browser was opened ({reason}); to use one on your own computer, run there: ssh -L {port}:{ip}:{port} USER@HOST"));
    }
    printer.message(
        "the link works once, for a minute; Enter prints another, and Ctrl-C ends the console",
    );
    let servers = listeners
        .into_iter()
        .map(|listener| tokio::spawn(cluster_console::serve(listener, console.clone())));
    let (mut servers, mut enter_presses) = (future::select_all(servers), read_enter_presses());
    // The page is deleted once its link has expired, or when the command ends.
    let mut delete_page = std::pin::pin!(async {
        tokio::time::sleep(cluster_console::LINK_LIFETIME).await;
        drop(redirect_page);
        future::pending::<()>().await;
    });
    loop {
        tokio::select! {
            () = &mut delete_page => {}
            Some(()) = enter_presses.recv() => printer.print_line(&new_link())?,
            _ = signals.next() => return Ok(()),
            _ = &mut servers => return Err(Error::refused("the console's server has stopped")),
        }
    }
}

/// Returns the contexts to show, each with its name.
fn select_contexts(global: &GlobalArgs) -> Result<Vec<(String, Selection)>, Error> {
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    let is_selected = global.context.is_some()
        || global.context_file.is_some()
        || is_set("CLUSTERCTL_CONTEXT")
        || is_set("CLUSTERCTL_CONTEXT_FILE");
    let names = if is_selected { Vec::new() } else { Store::of_user()?.names()? };
    if names.len() > 1 {
        return Ok(names
            .into_iter()
            .map(|name| (name.clone(), Selection { file: None, name: Some(name) }))
            .collect());
    }
    // The selection is fixed now, so that a later `context use` does not switch the console to another cluster.
    let path = global.context_selection().path()?;
    let name = cluster_client::contexts::load(&path)?.name;
    let is_stored = Store::of_user().is_ok_and(|store| store.path(&name) == path);
    let selection = if is_stored {
        Selection { file: None, name: Some(name.clone()) }
    } else {
        Selection { file: Some(path), name: None }
    };
    Ok(vec![(name, selection)])
}

fn to_cluster(name: String, selection: Selection, global: &GlobalArgs) -> Cluster {
    let is_only_context =
        Store::of_user().and_then(|store| store.names()).is_ok_and(|names| names == [name.clone()]);
    let flags = match &selection.file {
        Some(file) => vec![
            "--context-file".to_owned(),
            std::path::absolute(file).unwrap_or(file.clone()).display().to_string(),
        ],
        None if is_only_context => Vec::new(),
        None => vec!["--context".to_owned(), name.clone()],
    };
    let timeout = global.timeout;
    Cluster::new(name, flags, Arc::new(move || Client::open(&selection, timeout)))
}

/// A browser may resolve a name below `localhost` to either loopback address. Both are bound, because another user of
/// this machine could otherwise listen on the second one, and receive the sign-in.
async fn listen(args: &ConsoleArgs) -> Result<Vec<TcpListener>, Error> {
    let failure = |error: std::io::Error| {
        Error::refused(format!("cannot listen on local port {}", args.port))
            .cause(error.to_string())
            .hint("choose another --port")
    };
    let mut attempts = if args.port == 0 { 10 } else { 1 };
    loop {
        let first =
            TcpListener::bind((args.address.unwrap_or(Ipv4Addr::LOCALHOST.into()), args.port))
                .await
                .map_err(failure)?;
        if args.address.is_some() {
            return Ok(vec![first]);
        }
        attempts -= 1;
        match TcpListener::bind((Ipv6Addr::LOCALHOST, first.local_addr().map_err(failure)?.port()))
            .await
        {
            Ok(second) => return Ok(vec![first, second]),
            Err(error) if error.kind() == ErrorKind::AddrInUse && attempts == 0 => {
                return Err(failure(error));
            }
            Err(error) if error.kind() == ErrorKind::AddrInUse => {}
            // This machine has no IPv6.
            Err(_) => return Ok(vec![first]),
        }
    }
}

/// Starts a browser with a private file that redirects to the link, and returns that file. The link itself is not an
/// argument, because other users of the machine can read arguments. The file is in the home directory, because browsers
/// in a snap cannot read `/tmp`.
fn open_browser(link: &str) -> Result<NamedTempFile, String> {
    let has_display =
        ["DISPLAY", "WAYLAND_DISPLAY"].iter().any(|name| std::env::var_os(name).is_some());
    let program = match std::env::var("BROWSER") {
        Ok(browser) if !browser.is_empty() => browser,
        _ if cfg!(target_os = "macos") => "open".to_owned(),
        _ if has_display => "xdg-open".to_owned(),
        _ => return Err("there is no display".to_owned()),
    };
    let directory = std::env::home_dir().unwrap_or_else(std::env::temp_dir);
    let write_page = || {
        let mut page = tempfile::Builder::new()
            .prefix("clusterctl-console-")
            .suffix(".html")
            .tempfile_in(&directory)?;
        write!(
            page,
            "<!doctype html><meta http-equiv=refresh content=\"0;url={link}\"><a href=\"{link}\">Open the console</a>"
        )?;
        Ok(page)
    };
    let page = write_page()
        .map_err(|error: std::io::Error| format!("{}: {error}", directory.display()))?;
    let mut words = shlex::split(&program).unwrap_or_default().into_iter();
    let mut command = Command::new(words.next().unwrap_or_default());
    command
        .args(words)
        .arg(page.path())
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    // In its own process group, a browser that this starts survives Ctrl-C.
    let mut child =
        command.process_group(0).spawn().map_err(|error| format!("{program}: {error}"))?;
    std::thread::spawn(move || {
        if let Some(status) = child.wait().ok().filter(|status| !status.success()) {
            let message = format!("{program} failed ({status}); open the link above in a browser");
            drop(writeln!(std::io::stderr(), "{message}"));
        }
    });
    Ok(page)
}

/// Reads standard input on a thread. A background job does not read its terminal, because that would stop it.
fn read_enter_presses() -> mpsc::Receiver<()> {
    let (sender, receiver) = mpsc::channel(1);
    let is_background = std::io::stdin().is_terminal()
        && rustix::termios::tcgetpgrp(std::io::stdin())
            .is_ok_and(|group| group != rustix::process::getpgrp());
    if !is_background {
        std::thread::spawn(move || {
            std::io::stdin()
                .lock()
                .lines()
                .map_while(Result::ok)
                .try_for_each(|_| sender.blocking_send(()))
        });
    }
    receiver
}

#[cfg(test)]
mod tests;
