//! Bursts of HTTP/2 frames that legitimate clients send, but that h2's default limits treat as floods.

use super::fixture::{TestProxy, route};

const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
pub const END_STREAM: u8 = 1;
pub const END_HEADERS: u8 = 4;
/// `POST http://a.test/` in HPACK.
pub const POST_HEADER_BLOCK: &[u8] = b"\x83\x86\x84\x01\x06a.test";
/// `:status: 200` in HPACK.
const STATUS_OK: u8 = 0x88;

pub fn frame(kind: u8, flags: u8, stream_id: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream_id.to_be_bytes(), payload].concat()
}

pub fn preface() -> Vec<u8> {
    [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])].concat()
}

/// Sends all frames in one write, and expects a 200 on the stream `stream_id`.
async fn assert_responds_ok(frames: Vec<u8>, stream_id: u32) {
    let mut proxy = TestProxy::new().await;
    proxy.add_echo_service("web", [route("a.test")]).await;
    let mut client = proxy.client().await;
    client.send_bytes(&[preface(), frames].concat()).await;
    loop {
        let frame_header = client.read_bytes(9).await;
        let length = u32::from_be_bytes([0, frame_header[0], frame_header[1], frame_header[2]]);
        let payload = client.read_bytes(length as usize).await;
        assert_ne!(frame_header[3], GOAWAY, "{}", String::from_utf8_lossy(&payload));
        if frame_header[3] == HEADERS && frame_header[5..] == stream_id.to_be_bytes() {
            return assert_eq!(payload[0], STATUS_OK);
        }
    }
}

#[tokio::test]
async fn client_may_cancel_all_streams_at_once() {
    let request =
        |stream_id| frame(HEADERS, END_HEADERS | END_STREAM, stream_id, POST_HEADER_BLOCK);
    let cancelled_request =
        |stream_id| [request(stream_id), frame(RST_STREAM, 0, stream_id, &[0, 0, 0, 8])].concat();
    let frames = (1..200).step_by(2).flat_map(cancelled_request).chain(request(201));
    assert_responds_ok(frames.collect(), 201).await;
}

#[tokio::test]
async fn stream_may_carry_many_small_frames() {
    let headers_frame = frame(HEADERS, END_HEADERS, 1, POST_HEADER_BLOCK);
    let messages = frame(DATA, 0, 1, &[0; 20]).repeat(3000);
    assert_responds_ok([headers_frame, messages, frame(DATA, END_STREAM, 1, &[])].concat(), 1)
        .await;
}
