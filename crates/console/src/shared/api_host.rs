//! The API host: each WebSocket is connected to the manager's usual port. The client's own TLS runs inside, so neither
//! ingress nor this code sees a request.

use axum::extract::ws::Message;
use axum::extract::{FromRequestParts as _, WebSocketUpgrade};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::{IntoResponse as _, Response};
use cluster_client::tunnel::{FRAME_BYTES_MAX, relay};

use super::SharedConsole;

pub(super) const TUNNELS_MAX: usize = 256;

pub(super) async fn serve(console: &SharedConsole, mut parts: Parts) -> Response {
    let Ok(upgrade) = WebSocketUpgrade::from_request_parts(&mut parts, &()).await else {
        return (StatusCode::BAD_REQUEST, "This host serves only clusterctl.\n").into_response();
    };
    let Ok(permit) = console.tunnels.clone().try_acquire_owned() else {
        return StatusCode::TOO_MANY_REQUESTS.into_response();
    };
    let Some(manager) = console.accounts.connect_to_manager().await else {
        return StatusCode::BAD_GATEWAY.into_response();
    };
    upgrade.max_message_size(FRAME_BYTES_MAX).max_frame_size(FRAME_BYTES_MAX).on_upgrade(
        |socket| async move {
            let payload =
                |message| if let Message::Binary(bytes) = message { Some(bytes) } else { None };
            relay(socket, manager, |bytes| Message::Binary(bytes.into()), payload).await;
            drop(permit);
        },
    )
}
