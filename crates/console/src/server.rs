//! Routes HTTP requests to pages, actions and WebSockets.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts as _, Request, State, WebSocketUpgrade};
use axum::http::request::Parts;
use axum::http::{Method, StatusCode, header};
use axum::response::{Html, IntoResponse as _, Redirect, Response};
use futures::future::BoxFuture;
use maud::html;

use crate::context::PageContext;
use crate::location::Url;
use crate::{
    Cluster, Console, Site, actions, assets, files, format, guard, layout, live, log_stream, pages,
    shell,
};

const MAX_SIGN_IN_BYTES: usize = 16 << 10;
/// A sheet can have the value of a variable, such as a certificate.
const MAX_SHEET_BYTES: usize = 128 << 10;
const MAX_SOCKET_MESSAGE_BYTES: usize = 1 << 20;
/// A page waits this long for a cluster's first response. It is then sent empty, and filled by a live update.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Handles a request to the local console.
pub async fn handle(State(console): State<Arc<Console>>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let url = request_url(&parts);
    let mut response = match url.segments().as_slice() {
        _ if !console.guard.is_own_request(&parts.method, &parts.headers) => foreign_request(),
        ["assets", _, name] => assets::response(name).unwrap_or_else(not_found),
        ["sign-in"] if parts.method == Method::POST => {
            sign_in(&console, &read_sign_in_form(body).await)
        }
        _ if !console.guard.is_signed_in(&parts.headers) => local_sign_in_page(false),
        _ => Box::pin(route(console.site.clone(), parts, body, std::future::pending())).await,
    };
    guard::add_headers(response.headers_mut());
    response
}

pub fn request_url(parts: &Parts) -> Url {
    Url::parse(parts.uri.path(), parts.uri.query().unwrap_or_default().as_bytes())
}

pub fn foreign_request() -> Response {
    (StatusCode::FORBIDDEN, "This request is for another host, or comes from another site.\n")
        .into_response()
}

/// Handles a request of a signed-in browser. `session_ended` ends its WebSocket, download or upload.
pub async fn route(
    site: Arc<Site>,
    mut parts: Parts,
    body: Body,
    session_ended: impl Future<Output = ()> + Send + 'static,
) -> Response {
    let url = request_url(&parts);
    let (segments, is_post) = (url.segments(), parts.method == Method::POST);
    if !is_post && !matches!(parts.method, Method::GET | Method::HEAD) {
        return StatusCode::METHOD_NOT_ALLOWED.into_response();
    }
    let cluster = match segments.as_slice() {
        [] => None,
        ["c", name, ..] => match site.clusters.iter().find(|cluster| cluster.name == *name) {
            Some(cluster) => Some(cluster.clone()),
            None => return not_found(),
        },
        _ => return not_found(),
    };
    if parts.headers.contains_key(header::UPGRADE) {
        return match WebSocketUpgrade::from_request_parts(&mut parts, &()).await {
            Ok(upgrade) => open_socket(site, cluster, url, upgrade, Box::pin(session_ended)),
            Err(rejection) => rejection.into_response(),
        };
    }
    let Some(cluster) = cluster else {
        return match site.clusters.as_slice() {
            [only] => Redirect::to(&only.url().to_string()).into_response(),
            _ => plain_page(
                StatusCode::OK,
                "Clusters",
                html! { main data-live { (pages::clusters::render(&site).await) } },
            ),
        };
    };
    let snapshot = cluster.monitor.get().snapshot(FIRST_RESPONSE_TIMEOUT).await;
    let context = PageContext::new(cluster, url.clone(), snapshot, site.time_zone.clone());
    match (is_post, &segments[2..]) {
        (true, ["action"]) => {
            // The action has its own task, so that its outcome is recorded even if the browser leaves the page.
            let next_page =
                tokio::spawn(actions::submit(context, read_form(body, MAX_SHEET_BYTES).await))
                    .await;
            next_page.map_or_else(
                |_| StatusCode::INTERNAL_SERVER_ERROR.into_response(),
                |url| Redirect::to(&url.to_string()).into_response(),
            )
        }
        (true, ["action", "preview"]) => {
            let url =
                context.link(&["action"]).with_query_of(read_form(body, MAX_SHEET_BYTES).await);
            cluster_page(&site, &PageContext { url, ..context }).await
        }
        (true, ["files", target, "upload"]) => tokio::select! {
            response = Box::pin(files::upload(&context, target, body)) => response,
            () = session_ended => StatusCode::UNAUTHORIZED.into_response(),
        },
        (true, _) => StatusCode::METHOD_NOT_ALLOWED.into_response(),
        // A download can wake a service and is audited, so only the user may start it.
        (false, ["files", _, "download"] | ["volumes", _, "backups", _, "download"])
            if parts.method == Method::HEAD || guard::is_from_other_site(&parts.headers) =>
        {
            foreign_request()
        }
        (false, ["files", target, "download"]) => {
            Box::pin(files::download_path(&context, target, session_ended)).await
        }
        (false, ["volumes", volume, "backups", part, "download"]) => {
            Box::pin(files::download_backup(&context, volume, part, session_ended)).await
        }
        (false, ["logs", "download"]) => log_stream::download(&context).await,
        (false, _) => cluster_page(&site, &context).await,
    }
}

fn open_socket(
    site: Arc<Site>,
    cluster: Option<Arc<Cluster>>,
    url: Url,
    upgrade: WebSocketUpgrade,
    session_ended: BoxFuture<'static, ()>,
) -> Response {
    let Ok(permit) = site.sockets.clone().try_acquire_owned() else {
        return (StatusCode::SERVICE_UNAVAILABLE, "Too many tabs are open.\n").into_response();
    };
    upgrade.max_message_size(MAX_SOCKET_MESSAGE_BYTES).on_upgrade(move |socket| async move {
        let segments = url.segments();
        let serve = async {
            match (cluster, segments.get(2..).unwrap_or_default()) {
                (None, _) => Box::pin(live::update_cluster_list(&site, socket)).await,
                (Some(cluster), ["shell", target, "terminal"]) => {
                    Box::pin(shell::relay(&cluster, target, socket)).await
                }
                (Some(cluster), _) => {
                    Box::pin(live::update_page(&site, cluster, &url, socket)).await
                }
            }
        };
        tokio::select! {
            () = serve => {}
            () = session_ended => {}
        }
        drop(permit);
    })
}

async fn cluster_page(site: &Site, context: &PageContext) -> Response {
    let page = pages::render(context).await;
    let (segments, is_empty) = (context.url.segments(), context.snapshot.objects.is_none());
    let is_shell = segments.get(2) == Some(&"shell") && !is_empty;
    // A page without live content is loaded again once the banner no longer has one of these classes.
    let reload_after = match segments.get(2) {
        _ if pages::is_live(&context.url) => None,
        _ if is_empty => Some(".info, .offline"),
        Some(&("action" | "volumes" | "users")) if !context.has_leader() => Some(".banner"),
        _ => None,
    };
    let head = html! {
        @if is_shell {
            link rel="stylesheet" href=(assets::url("xterm.css"));
            script type="module" src=(assets::url("shell.js")) {}
        }
    };
    let body = html! {
        (layout::navigation(context, site.clusters.len()))
        main data-live data-reload-after=[reload_after] data-logs[log_stream::LogSelection::from_url(&context.url).is_some()] {
            (layout::banner(context))
            (actions::outcome_message(context))
            (layout::content(context, &page.content))
        }
    };
    let document =
        layout::document(&format!("{} · {}", page.title, context.cluster.name), head, body);
    let status = if page.is_found { StatusCode::OK } else { StatusCode::NOT_FOUND };
    let policy =
        is_shell.then(|| [(header::CONTENT_SECURITY_POLICY, guard::shell_content_policy())]);
    (status, policy, Html(format::finish(document))).into_response()
}

pub async fn read_sign_in_form(body: Body) -> Url {
    read_form(body, MAX_SIGN_IN_BYTES).await
}

/// Returns the fields of a form as a query. A body that is too large yields no fields.
async fn read_form(body: Body, max_bytes: usize) -> Url {
    Url::parse("", &axum::body::to_bytes(body, max_bytes).await.unwrap_or_default())
}

fn sign_in(console: &Console, form: &Url) -> Response {
    match console.guard.sign_in(submitted_key(form)) {
        Some(cookie) => ([(header::SET_COOKIE, cookie)], Redirect::to("/")).into_response(),
        None => local_sign_in_page(true),
    }
}

/// Returns the key of a sign-in form, into which the user may have pasted the whole link.
pub fn submitted_key(form: &Url) -> &str {
    form.get("key").trim().rsplit('#').next().unwrap_or_default()
}

fn local_sign_in_page(was_refused: bool) -> Response {
    let help = html! { "Press Enter in the terminal where " code { "clusterctl console" } " runs, and open or paste the new link." };
    sign_in_page(was_refused, help, false)
}

/// With `needs_click`, the script only fills the key in, so that the preview of a link in a chat cannot spend it.
pub fn sign_in_page(was_refused: bool, help: maud::Html, needs_click: bool) -> Response {
    let content = html! {
        main.narrow {
            (layout::logo())
            h1 { "Sign in" }
            p #refused .toned.bad hidden[!was_refused] { "This link was already used, or has expired." }
            p.soft { (help) }
            form.field #sign-in method="post" action="/sign-in" data-needs-click[needs_click] {
                input name="key" aria-label="Link" placeholder="Link" autocomplete="off" required;
                button.button.first { "Sign in" }
            }
        }
    };
    plain_page(StatusCode::UNAUTHORIZED, "Sign in", content)
}

pub fn not_found() -> Response {
    let content = html! { main.narrow { h1 { "There is no such page" } p { a href="/" { "Go to the start page" } } } };
    plain_page(StatusCode::NOT_FOUND, "Not found", content)
}

/// Returns a page without the navigation of a cluster.
pub fn plain_page(status: StatusCode, title: &str, content: maud::Html) -> Response {
    let document = layout::document(&format!("{title} · clusterctl"), html! {}, content);
    (status, Html(format::finish(document))).into_response()
}
