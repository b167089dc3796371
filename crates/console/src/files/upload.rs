//! The upload of one file into a task. The request's body is the file, and the response is a sentence for the user.

use std::io;
use std::time::Duration;

use axum::body::Body;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use cluster_client::Error;
use cluster_pb::control::v1::UnpackFiles;
use cluster_pb::control::v1::copy_files::Action;
use futures::StreamExt as _;

use super::{PathContent, Transfer, join, look_up, split};
use crate::context::PageContext;
use crate::format;

const TAR_BLOCK_BYTES: u64 = 512;
const NEW_FILE_MODE: u32 = 0o644;
/// Maximum time to wait for the browser's next data.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Stores the body as the parameter `name` in the directory `path`. The parameter `size` is its length. An existing file is
/// replaced only with the parameter `replace`, and with `check` nothing is stored.
pub async fn upload(context: &PageContext, target: &str, body: Body) -> Response {
    let url = &context.url;
    let store = async {
        let (name, size) = (
            url.get("name"),
            url.get("size").parse().map_err(|_| Error::usage("the size is missing"))?,
        );
        if ["", ".", ".."].contains(&name) || name.contains(['/', '\0']) {
            return Err(Error::usage("a file cannot have this name"));
        }
        let PathContent::Other { exists, path } =
            look_up(context, target, &join(url.get("path"), name)).await?
        else {
            return Err(Error::refused(format!("`{name}` is a directory")));
        };
        if exists && url.get("replace").is_empty() {
            return Ok(StatusCode::CONFLICT);
        }
        if url.get("check").is_empty() {
            Box::pin(write_file(context, target, (&path, exists), size, body)).await?;
        }
        Ok(StatusCode::NO_CONTENT)
    };
    match store.await {
        Ok(status) => status.into_response(),
        Err(error) => {
            (StatusCode::BAD_REQUEST, format::capitalize(&format::sentence(&error.message)))
                .into_response()
        }
    }
}

async fn write_file(
    context: &PageContext,
    target: &str,
    (path, exists): (&str, bool),
    size: u64,
    body: Body,
) -> Result<(), Error> {
    let (dir, name) = split(path);
    let PathContent::Directory(entries) = look_up(context, target, dir).await? else {
        return Err(Error::refused(format!("the task has no directory {dir}")));
    };
    // The task's program must be able to use the file, so it gets the owner of the old file or of its directory.
    let old = entries.iter().find(|entry| entry.name == name);
    if entries.is_empty() || exists && old.is_none() {
        return Err(Error::refused(format!(
            "{dir} cannot be listed completely, so the file's owner is unknown; use `clusterctl cp`"
        )));
    }
    let mut header = tar::Header::new_gnu();
    header.set_uid(old.or(entries.first()).map_or(0, |entry| entry.uid.into()));
    header.set_gid(old.or(entries.first()).map_or(0, |entry| entry.gid.into()));
    header.set_mode(old.map_or(NEW_FILE_MODE, |old| old.mode & 0o777));
    header.set_mtime(context.now_ms / 1000);
    header.set_size(size);
    // With empty data, the builder writes only the headers, including the one for a long name.
    let mut builder = tar::Builder::new(Vec::new());
    builder.append_data(&mut header, name, io::empty()).map_err(|error| Error::caused(&error))?;
    let unpack = Action::Unpack(UnpackFiles { folder: dir.to_owned(), owners: true });
    let mut transfer = Transfer::copy(context, target, unpack).await?;
    transfer.write(builder.get_ref()).await?;
    let (mut chunks, mut remaining) = (body.into_data_stream(), size);
    while remaining > 0 {
        let chunk = tokio::time::timeout(IDLE_TIMEOUT, chunks.next())
            .await
            .ok()
            .flatten()
            .and_then(Result::ok);
        let chunk = chunk.filter(|chunk| chunk.len() as u64 <= remaining);
        let chunk = chunk.ok_or_else(|| {
            Error::refused("the file did not arrive completely, so nothing was stored")
        })?;
        remaining -= chunk.len() as u64;
        transfer.write(&chunk).await?;
    }
    // Two empty blocks end an archive.
    let padding = size.next_multiple_of(TAR_BLOCK_BYTES) - size + 2 * TAR_BLOCK_BYTES;
    transfer.write(&vec![0; padding as usize]).await?;
    transfer.finish().await
}
