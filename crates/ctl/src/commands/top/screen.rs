//! The interactive screen of `top`, which refreshes until the user quits.
//!
//! *Guarantees*: keys work while a request to a manager is pending. Stale values are removed from the screen. The
//! terminal is restored on every exit except SIGKILL.

use std::ops::ControlFlow;
use std::time::Duration;

use cluster_client::{Client, Error};
use cluster_input::quote::{one_line, truncate_with_ellipsis};
use cluster_pb::control::v1::GetUsageRequest;
use cluster_wire::Code;
use futures::{Stream, StreamExt as _, stream};
use tokio::io::AsyncReadExt as _;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};

use super::keys::ViewOptions;
use super::rows::{SortColumn, UsageRows};
use crate::commands::exec::terminal::RawModeGuard;
use crate::output::Printer;
use crate::signals::SignalListener;

/// Time between refreshes. Workers measure at the same interval while their usage is being watched.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Time for which values stay on the screen if no further response arrives.
const STALE_AFTER: Duration = Duration::from_secs(7);
/// Escape sequences that switch to the alternate screen, hide the cursor and disable line wrapping.
const ENTER_SCREEN: &str = "\x1b[?1049h\x1b[?25l\x1b[?7l";
/// Escape sequences that undo [`ENTER_SCREEN`].
const LEAVE_SCREEN: &str = "\x1b[?7h\x1b[?25h\x1b[?1049l";

pub async fn run(
    client: Client,
    request: GetUsageRequest,
    initial_rows: UsageRows,
    sort_column: SortColumn,
    printer: &mut Printer,
) -> Result<(), Error> {
    let listen = |kind| signal(kind).map_err(|error| Error::caused(&error));
    let (mut resizes, mut quits) =
        (listen(SignalKind::window_change())?, listen(SignalKind::quit())?);
    let mut signals = SignalListener::listen()?;
    let _raw = RawModeGuard::enable()?;
    let mut screen = AlternateScreen::enter(printer)?;
    let mut responses = Box::pin(poll_usage(client, request));
    let (mut keyboard, mut keys) = (tokio::io::stdin(), [0; 256]);
    let (mut content, mut stale_at) = (Ok(initial_rows), Instant::now() + STALE_AFTER);
    let mut options = ViewOptions::new(sort_column);
    loop {
        screen.draw(&mut content, &options)?;
        tokio::select! {
            Some(result) = responses.next() => {
                content = match result {
                    Err(error) if is_permanent(&error) => return Err(error),
                    result => result.map_err(|error| format!("{}; trying again", error.message)),
                };
                stale_at = Instant::now() + STALE_AFTER;
            }
            () = sleep_until(stale_at), if content.is_ok() => {
                content = Err("waiting for a manager".to_owned());
            }
            read = keyboard.read(&mut keys) => match read {
                Ok(count @ 1..) => if let ControlFlow::Break(result) = options.handle_keys(&keys[..count]) {
                    return result;
                },
                // The terminal is gone.
                _ => return Ok(()),
            },
            _ = resizes.recv() => {}
            _ = quits.recv() => return Err(Error::interrupted(SignalKind::quit().as_raw_value())),
            kind = signals.next() => return Err(Error::interrupted(kind.as_raw_value())),
        }
    }
}

fn poll_usage(
    client: Client,
    request: GetUsageRequest,
) -> impl Stream<Item = Result<UsageRows, Error>> {
    stream::unfold((client, request), async |(mut client, request)| {
        sleep(REFRESH_INTERVAL).await;
        let result = client.get_usage(request.clone()).await;
        if result.is_err() {
            // Send the next request to another manager.
            client.leave_manager();
        }
        Some((
            result.map(|response| UsageRows::from_response(&request, response)),
            (client, request),
        ))
    })
}

/// Returns whether a retry cannot help, for example because the service was removed.
fn is_permanent(error: &Error) -> bool {
    // `OlderManager` is not permanent: during an upgrade, a manager that supports the request may be back soon.
    error.code.is_some_and(|code| !code.is_retryable() && code != Code::OlderManager)
}

/// A guard that keeps the terminal on its alternate screen until it is dropped.
struct AlternateScreen<'a>(&'a mut Printer);

impl<'a> AlternateScreen<'a> {
    fn enter(printer: &'a mut Printer) -> Result<Self, Error> {
        printer.write_stdout(ENTER_SCREEN.as_bytes())?;
        Ok(Self(printer))
    }

    fn draw(
        &mut self,
        content: &mut Result<UsageRows, String>,
        options: &ViewOptions,
    ) -> Result<(), Error> {
        let lines = render_lines(content, options, self.0.window_size().unwrap_or((80, 24)));
        // Overwrite the old lines instead of clearing the screen, which would flicker.
        self.0.write_stdout(format!("\x1b[H\x1b[K{}", lines.join("\r\n\x1b[K")).as_bytes())
    }
}

impl Drop for AlternateScreen<'_> {
    fn drop(&mut self) {
        // Ignore errors: a closed terminal does not need to be restored.
        let _ = self.0.write_stdout(LEAVE_SCREEN.as_bytes());
    }
}

/// Renders the screen as exactly one string for each line of the window.
pub fn render_lines(
    content: &mut Result<UsageRows, String>,
    options: &ViewOptions,
    (columns, height): (usize, usize),
) -> Vec<String> {
    let (table, notices) = match content {
        Ok(rows) => {
            rows.sort(options.sort_column);
            (rows.terminal_table(&options.filter).render_for_width(columns), &rows.notices[..])
        }
        Err(message) => (one_line(message), &[][..]),
    };
    let mut lines: Vec<String> = table.lines().map(str::to_owned).collect();
    let table_height = height.saturating_sub(notices.len() + 1).max(1);
    if lines.len() > table_height {
        let hidden_count = lines.split_off(table_height - 1).len();
        lines.push(format!("… and {hidden_count} more lines"));
    }
    lines.resize(table_height, String::new());
    lines.extend(notices.iter().map(|notice| one_line(notice)));
    lines.push(options.status_line());
    lines.iter().take(height).map(|line| truncate_with_ellipsis(line, columns)).collect()
}
