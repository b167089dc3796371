//! The demo application: a tiny web server that responds with its task and node, and that can be made to misbehave. It
//! is not meant for production.
//!
//! `cargo xtask image` links it statically and packs it into an otherwise empty image, so it uses only the standard
//! library. `/web check [PATH]` probes the server in the same container, as a health check would. `/web hang` never
//! exits, and neither does its child.
//!
//! `settings` reads the environment, `http` implements a minimal HTTP/1.1 server, `routes` has the request handlers,
//! `streams` has the streaming ones, and `terminate` shuts down gracefully on SIGTERM.

mod check;
mod counter;
mod http;
mod logging;
mod routes;
mod settings;
mod streams;
mod terminate;

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::process::ExitCode;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use crate::logging::log_line;
use crate::routes::AppState;
use crate::settings::WebSettings;

fn main() -> ExitCode {
    let settings = match WebSettings::from_env() {
        Ok(settings) => settings,
        Err(reason) => {
            eprintln!("web: {reason}");
            return ExitCode::from(2);
        }
    };
    let mut arguments = std::env::args().skip(1);
    match arguments.next().as_deref() {
        Some("check") => return check::probe(settings.port, arguments.next().as_deref()),
        Some("hang") => return check::hang(),
        _ => {}
    }
    let app = Arc::new(AppState::new(settings));

    // Install the handler before anything slow. PID 1 of a container ignores SIGTERM if it has no handler, so it would
    // be killed only after the grace period.
    if let Err(error) = terminate::install_sigterm_handler(Arc::clone(&app)) {
        eprintln!("web: cannot handle SIGTERM: {error}");
        return ExitCode::FAILURE;
    }
    schedule_exit(&app);
    if !app.settings.start_delay.is_zero() {
        log_line(format_args!("web: starting in {:?}", app.settings.start_delay));
        thread::sleep(app.settings.start_delay);
    }

    let listener = match listen(app.settings.port) {
        Ok(listener) => listener,
        Err(error) => {
            eprintln!("web: cannot listen on port {}: {error}", app.settings.port);
            return ExitCode::FAILURE;
        }
    };
    log_line(format_args!(
        "web: version {} listens on port {}",
        app.settings.version, app.settings.port
    ));
    http::serve(&listener, &app);
    ExitCode::SUCCESS
}

/// Listens on both IPv6 and IPv4, or only on IPv4 if the container has no IPv6.
fn listen(port: u16) -> std::io::Result<TcpListener> {
    TcpListener::bind(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))
        .or_else(|_| TcpListener::bind(SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))))
}

/// Starts the timers for `CRASH_AFTER_MS` and `EXIT_AFTER_MS`. Both count from the start of the process.
fn schedule_exit(app: &Arc<AppState>) {
    if let Some(delay) = app.settings.crash_after {
        run_after(delay, || {
            log_line(format_args!("web: crashing as CRASH_AFTER_MS asks"));
            std::process::abort();
        });
    }
    if let Some(delay) = app.settings.exit_after {
        let code = app.settings.exit_code;
        run_after(delay, move || {
            log_line(format_args!("web: exiting with code {code} as EXIT_AFTER_MS asks"));
            std::process::exit(code);
        });
    }
}

fn run_after(delay: Duration, action: impl FnOnce() + Send + 'static) {
    thread::spawn(move || {
        thread::sleep(delay);
        action();
    });
}
