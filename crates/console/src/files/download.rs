//! Downloads of a task's file or directory, and of a backup.

use std::pin::Pin;

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use cluster_client::{Error, Exit};
use cluster_pb::control::v1::copy_files::Action;
use cluster_pb::control::v1::{BackupDownload, ExecStart, PackFiles};
use maud::html;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use super::{Transfer, split};
use crate::context::PageContext;
use crate::{html, server};

const TAR_HEADER_BYTES: usize = 512;

struct Download {
    transfer: Transfer,
    file_name: String,
    /// Output that was read before the response began, so that an early failure gets an error page.
    first_bytes: Vec<u8>,
    /// The number of bytes that are still to be sent, if the size is known. Further output is dropped.
    remaining: Option<u64>,
}

/// Sends the file at the parameter `path`, or with the parameter `archive` a tar archive of that directory.
pub async fn download_path(
    context: &PageContext,
    target: &str,
    session_ended: impl Future<Output = ()> + Send + 'static,
) -> Response {
    let (path, is_archive) = (context.url.get("path"), !context.url.get("archive").is_empty());
    let name = Some(split(path).1).filter(|name| !["", ".", ".."].contains(name)).unwrap_or("root");
    let start = async {
        // With a short name, a single file is one header that its content follows.
        let pack = PackFiles {
            path: path.to_owned(),
            name: if is_archive { name } else { "file" }.to_owned(),
            follow: true,
        };
        let mut transfer = Transfer::copy(context, target, Action::Pack(pack)).await?;
        let mut first_bytes = read_at_least(&mut transfer, TAR_HEADER_BYTES).await?;
        if is_archive {
            return Ok(Download {
                transfer,
                file_name: format!("{name}.tar"),
                first_bytes,
                remaining: None,
            });
        }
        let header = first_bytes.get(..TAR_HEADER_BYTES).map(tar::Header::from_byte_slice);
        let header =
            header.filter(|header| header.entry_type().is_file() && header.cksum().is_ok());
        let size = header.and_then(|header| header.size().ok());
        let size = size.ok_or_else(|| {
            Error::refused(format!("{path} is missing, or is not a regular file"))
        })?;
        first_bytes.drain(..TAR_HEADER_BYTES);
        Ok(Download { transfer, file_name: name.to_owned(), first_bytes, remaining: Some(size) })
    };
    respond(start.await, Box::pin(session_ended))
}

/// Sends the backup with the parameter `id`, under the parameter `name`.
pub async fn download_backup(
    context: &PageContext,
    volume: &str,
    part: &str,
    session_ended: impl Future<Output = ()> + Send + 'static,
) -> Response {
    let (volume, part, id) = (volume.to_owned(), part.to_owned(), context.url.get("id").to_owned());
    let start = async {
        let backup = Some(BackupDownload { volume, part, id, only_own: false });
        let mut transfer =
            Transfer::start(context, ExecStart { backup, ..Default::default() }).await?;
        let first_bytes = read_at_least(&mut transfer, 1).await?;
        Ok(Download {
            transfer,
            file_name: context.url.get("name").to_owned(),
            first_bytes,
            remaining: None,
        })
    };
    respond(start.await, Box::pin(session_ended))
}

/// Returns fewer bytes only if the output has ended.
async fn read_at_least(transfer: &mut Transfer, count: usize) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    while bytes.len() < count
        && let Some(chunk) = transfer.next_output().await?
    {
        bytes.extend(chunk);
    }
    Ok(bytes)
}

impl Download {
    async fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, Error> {
        let chunk = match std::mem::take(&mut self.first_bytes) {
            _ if self.remaining == Some(0) => return Ok(None),
            first_bytes if first_bytes.is_empty() => self.transfer.next_output().await?,
            first_bytes => Some(first_bytes),
        };
        let Some(remaining) = &mut self.remaining else { return Ok(chunk) };
        let mut chunk = chunk.ok_or_else(|| Error::refused("the file ended early"))?;
        chunk.truncate(usize::try_from(*remaining).unwrap_or(usize::MAX));
        *remaining -= chunk.len() as u64;
        Ok(Some(chunk))
    }
}

fn respond(
    download: Result<Download, Error>,
    session_ended: Pin<Box<dyn Future<Output = ()> + Send>>,
) -> Response {
    let download = match download {
        Ok(download) => download,
        Err(error) => {
            let status = if error.exit == Exit::Refused {
                StatusCode::BAD_REQUEST
            } else {
                StatusCode::BAD_GATEWAY
            };
            let content = html! { main.narrow { h1 { "The download has not started" } p { (html::error_text(&error)) } } };
            return server::plain_page(status, "Download", content);
        }
    };
    let name = utf8_percent_encode(&download.file_name, NON_ALPHANUMERIC);
    let headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename*=UTF-8''{name}")),
        // Even a browser that ignores the other headers gives the content an origin of its own, and no scripts.
        (header::CONTENT_SECURITY_POLICY, "sandbox; default-src 'none'".to_owned()),
    ];
    let length = download.remaining.map(|size| [(header::CONTENT_LENGTH, size)]);
    // An error aborts the response, so that the browser reports a failed download.
    let chunks = futures::stream::try_unfold(
        (download, session_ended),
        |(mut download, mut session_ended)| async move {
            let chunk = tokio::select! {
                chunk = download.next_chunk() => chunk?,
                () = &mut session_ended => return Err(Error::refused("the session has ended")),
            };
            Ok(chunk.map(|chunk| (chunk, (download, session_ended))))
        },
    );
    (headers, length, Body::from_stream(chunks)).into_response()
}
