//! The proxy between clients and tasks on loopback.

mod bursts;
mod counters;
mod guards;
mod http1;
mod http2;
mod interim;
mod limits;
mod log;
mod malformed;
mod memory;
mod peer;
mod retries;
mod reuse;
mod rollouts;
mod routing;
mod shaping;
mod software;
mod world;

const GET: &str = "GET / HTTP/1.1\nHost: a.test\n\n";
const POST: &str = "POST / HTTP/1.1\nHost: a.test\nContent-Length: 2\n\nhi";
const CHUNKED: &str = "POST / HTTP/1.1\nHost: a.test\nTransfer-Encoding: chunked\n\n";
const UPGRADE: &str =
    "GET / HTTP/1.1\nHost: a.test\nConnection: keep-alive, Upgrade\nUpgrade: websocket\n\n";
const SWITCHED: &str =
    "HTTP/1.1 101 Switching Protocols\nConnection: upgrade\nUpgrade: websocket\n\n";
