//! The forms of an answer.

use bytes::Bytes;
use futures::{FutureExt, Stream, StreamExt};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use serde_json::{Value, json};

use crate::error::Error;

/// Clients compare it whole: with a charset behind it, they print an error's JSON instead of its message.
pub const JSON: &str = "application/json";
const ITEMS_AT_ONCE: usize = 256;

pub type Reply = Response<UnsyncBoxBody<Bytes, std::io::Error>>;

pub fn empty(status: StatusCode) -> Reply {
    whole(status, Bytes::new())
}

pub fn ok(value: Value) -> Reply {
    with_status(StatusCode::OK, value)
}

/// For the rare field that clients expect also where it has no value.
pub fn with_nulls(value: &Value) -> Reply {
    typed(whole(StatusCode::OK, format!("{value}\n").into()), JSON)
}

pub fn list(values: impl IntoIterator<Item = Value>) -> Reply {
    typed(whole(StatusCode::OK, part_of_list(values, true, true)), JSON)
}

/// For lists that grow with the cluster. A part is made when the client has room for it, and other work goes on between
/// two. `show` gives a value for each item of a part.
pub fn long_list<T: Send + 'static>(
    items: Vec<T>,
    show: impl Fn(&[T]) -> Vec<Value> + Send + 'static,
) -> Reply {
    if items.len() <= ITEMS_AT_ONCE {
        return list(show(&items));
    }
    let starts = futures::stream::iter((0..items.len()).step_by(ITEMS_AT_ONCE));
    let starts = starts.then(|start| tokio::task::yield_now().map(move |()| start));
    let part = move |start: usize| {
        let end = items.len().min(start + ITEMS_AT_ONCE);
        Ok(part_of_list(show(&items[start..end]), start == 0, end == items.len()))
    };
    stream(JSON, starts.map(part))
}

fn part_of_list(values: impl IntoIterator<Item = Value>, is_first: bool, is_last: bool) -> Bytes {
    let mut part = Vec::from(if is_first { "[" } else { "" });
    for (place, mut value) in values.into_iter().enumerate() {
        if place > 0 || !is_first {
            part.push(b',');
        }
        drop_nulls(&mut value);
        // A `Value` always serializes.
        let _ = serde_json::to_writer(&mut part, &value);
    }
    part.extend(if is_last { "]\n" } else { "" }.bytes());
    part.into()
}

pub fn created(value: Value) -> Reply {
    with_status(StatusCode::CREATED, value)
}

pub fn refusal(error: &Error) -> Reply {
    with_status(error.status, json!({ "message": error.message }))
}

pub fn text(text: &'static str) -> Reply {
    typed(whole(StatusCode::OK, text.into()), "text/plain; charset=utf-8")
}

/// The headers go at once, and each part when it is there. An error breaks the connection, so that no client takes
/// what it got for all.
pub fn stream(
    content_type: &'static str,
    parts: impl Stream<Item = Result<Bytes, Error>> + Send + 'static,
) -> Reply {
    let frames =
        parts.map(|part| part.map(Frame::data).map_err(|it| std::io::Error::other(it.message)));
    typed(Response::new(StreamBody::new(frames).boxed_unsync()), content_type)
}

/// One line of JSON, in which no field is `null`: what is absent is left out.
pub fn line(mut value: Value) -> Bytes {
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
    typed(whole(status, line(value)), JSON)
}

fn whole(status: StatusCode, body: Bytes) -> Reply {
    let mut reply = Response::new(Full::new(body).map_err(|never| match never {}).boxed_unsync());
    *reply.status_mut() = status;
    reply
}

fn typed(mut reply: Reply, content_type: &'static str) -> Reply {
    reply.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    reply
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_long_list_comes_in_parts_that_make_one_list() {
        for (length, parts) in
            [(0, 1), (ITEMS_AT_ONCE, 1), (2 * ITEMS_AT_ONCE, 2), (2 * ITEMS_AT_ONCE + 1, 3)]
        {
            let show =
                |part: &[usize]| part.iter().map(|it| json!({ "N": it, "No": null })).collect();
            let body = long_list((0..length).collect(), show).into_body().into_data_stream();
            let sent: Vec<Bytes> = body.map(Result::unwrap).collect().await;
            let wanted: Value = (0..length).map(|it| json!({ "N": it })).collect();
            assert_eq!(serde_json::from_slice::<Value>(&sent.concat()).unwrap(), wanted);
            assert_eq!(sent.len(), parts);
        }
    }
}
