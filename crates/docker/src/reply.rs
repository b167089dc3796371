//! Constructors for HTTP responses.

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};

use crate::error::DockerError;

/// The JSON content type. Clients compare it exactly: with a charset suffix, they print an error's JSON instead of its
/// message.
pub const JSON: &str = "application/json";
const ITEMS_PER_CHUNK: usize = 256;

pub type Reply = Response<UnsyncBoxBody<Bytes, std::io::Error>>;

pub fn empty(status: StatusCode) -> Reply {
    buffered(status, Bytes::new())
}

pub fn ok(value: Value) -> Reply {
    with_status(StatusCode::OK, value)
}

/// Returns JSON that keeps its `null` fields, for the few fields that clients expect even without a value.
pub fn ok_with_nulls(value: &Value) -> Reply {
    with_content_type(buffered(StatusCode::OK, format!("{value}\n").into()), JSON)
}

pub fn list(values: impl IntoIterator<Item = Value>) -> Reply {
    with_content_type(buffered(StatusCode::OK, list_chunk(values, true, true)), JSON)
}

/// Streams a list whose length grows with the cluster. Each chunk is rendered when the client is ready for it, and the
/// task yields between chunks. `render` returns one value for each item of a chunk.
pub fn chunked_list<T: Send + 'static>(
    items: Vec<T>,
    render: impl Fn(&[T]) -> Vec<Value> + Send + 'static,
) -> Reply {
    if items.len() <= ITEMS_PER_CHUNK {
        return list(render(&items));
    }
    let starts = futures::stream::iter((0..items.len()).step_by(ITEMS_PER_CHUNK));
    let starts = starts.then(|start| tokio::task::yield_now().map(move |()| start));
    let render_chunk = move |start: usize| {
        let end = items.len().min(start + ITEMS_PER_CHUNK);
        Ok(list_chunk(render(&items[start..end]), start == 0, end == items.len()))
    };
    stream(JSON, starts.map(render_chunk))
}

fn list_chunk(values: impl IntoIterator<Item = Value>, is_first: bool, is_last: bool) -> Bytes {
    let mut chunk = Vec::from(if is_first { "[" } else { "" });
    for (index, mut value) in values.into_iter().enumerate() {
        if index > 0 || !is_first {
            chunk.push(b',');
        }
        drop_nulls(&mut value);
        // A `Value` always serializes.
        let _ = serde_json::to_writer(&mut chunk, &value);
    }
    chunk.extend(if is_last { "]\n" } else { "" }.bytes());
    chunk.into()
}

pub fn created(value: Value) -> Reply {
    with_status(StatusCode::CREATED, value)
}

pub fn from_error(error: &DockerError) -> Reply {
    with_status(error.status, json!({ "message": error.message }))
}

pub fn text(text: &'static str) -> Reply {
    with_content_type(buffered(StatusCode::OK, text.into()), "text/plain; charset=utf-8")
}

/// Sends the headers immediately, and each chunk as it becomes available. An error aborts the connection, so that the
/// client does not mistake a truncated body for a complete one.
pub fn stream(
    content_type: &'static str,
    chunks: impl Stream<Item = Result<Bytes, DockerError>> + Send + 'static,
) -> Reply {
    let frames = chunks
        .map(|chunk| chunk.map(Frame::data).map_err(|error| std::io::Error::other(error.message)));
    with_content_type(Response::new(StreamBody::new(frames).boxed_unsync()), content_type)
}

/// Serializes `value` as one line of JSON, omitting `null` fields.
pub fn json_line(mut value: Value) -> Bytes {
    drop_nulls(&mut value);
    // A `Value` always serializes.
    let mut line = serde_json::to_vec(&value).unwrap_or_default();
    line.push(b'\n');
    line.into()
}

pub fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.retain(|_, value| {
            drop_nulls(value);
            !value.is_null()
        }),
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

fn with_status(status: StatusCode, value: Value) -> Reply {
    with_content_type(buffered(status, json_line(value)), JSON)
}

fn buffered(status: StatusCode, body: Bytes) -> Reply {
    let mut reply = Response::new(Full::new(body).map_err(|never| match never {}).boxed_unsync());
    *reply.status_mut() = status;
    reply
}

fn with_content_type(mut reply: Reply, content_type: &'static str) -> Reply {
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn chunks_concatenate_to_one_json_list() {
        for (length, chunk_count) in
            [(0, 1), (ITEMS_PER_CHUNK, 1), (2 * ITEMS_PER_CHUNK, 2), (2 * ITEMS_PER_CHUNK + 1, 3)]
        {
            let render = |chunk: &[usize]| {
                chunk.iter().map(|number| json!({ "N": number, "No": null })).collect()
            };
            let body = chunked_list((0..length).collect(), render).into_body().into_data_stream();
            let sent: Vec<Bytes> = body.map(Result::unwrap).collect().await;
            let expected: Value = (0..length).map(|number| json!({ "N": number })).collect();
            assert_eq!(serde_json::from_slice::<Value>(&sent.concat()).unwrap(), expected);
            assert_eq!(sent.len(), chunk_count);
        }
    }
}
