//! Takes a request to a task, and decides when to try another one or to wait.
//!
//! - Nothing was sent, or HTTP/2 says that nothing was looked at: the next task, whatever the method.
//! - The task closed without a byte: once more, but only GET, HEAD and OPTIONS without a body. A connection that had
//!   been idle does not use up that try.
//! - The task refused `Expect` with 417 before it got the body: once more without that header.
//! - No task is left to try: the request waits, if the service had one recently.

mod balancer;
mod expectation;
mod http1;
mod http2;
mod pool;
mod upload;

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header};
use hyper::body::Incoming;
use tokio::time::{Instant, timeout_at};

use self::balancer::QueuePlace;
pub use self::balancer::{Balancer, Counted, Lease, Member};
pub use self::expectation::Expectation;
use self::http1::Http1;
use self::http2::Http2;
use self::upload::UploadBody;
pub use self::upload::{Fault, Upload};
use crate::client::{Client, Responder};
use crate::reply::{Page, Record, Silence};
use crate::request::header_case;
use crate::shared::Shared;
use crate::table::Entry;

const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);

/// A request as tasks get it. It is kept until a response begins, for the next try.
pub struct Outgoing {
    pub method: Method,
    pub uri: Uri,
    pub headers: HeaderMap,
    pub upload: Option<Upload>,
    pub responder: Option<Responder>,
    pub is_http2: bool,
    /// The tasks that the client's cookies name.
    pub sticky: Vec<u64>,
    pub visitor: SocketAddr,
}

impl Outgoing {
    fn is_repeatable(&self) -> bool {
        self.upload.is_none() && matches!(self.method, Method::GET | Method::HEAD | Method::OPTIONS)
    }

    /// Prepares another try without `Expect`, if the request had it and its body was not sent yet.
    ///
    /// Applications also use 417 for their own errors, so a request whose body was sent may have had effects.
    fn withdraw_expectation(&mut self) -> bool {
        let Some(upload) = &self.upload else { return false };
        let Some(send_body) = upload.continue_callback() else { return false };
        let can_retry = self.headers.remove(header::EXPECT).is_some() && upload.rewind();
        if can_retry {
            send_body();
        }
        can_retry
    }

    fn relay_interim_responses(&self, request: &mut Request<UploadBody>) {
        let send_body = self.upload.as_ref().and_then(Upload::continue_callback);
        if request.headers().contains_key(header::EXPECT) {
            // A task that refuses the upload may not expect its body, and could take it for another request.
            request.headers_mut().append(header::CONNECTION, HeaderValue::from_static("close"));
        }
        let responder = self.responder.clone();
        if send_body.is_none() && responder.is_none() {
            return;
        }
        hyper::ext::on_informational(request, move |response| {
            match (response.status(), &send_body, &responder) {
                (StatusCode::CONTINUE, Some(send_body), _) => send_body(),
                (StatusCode::CONTINUE, None, _) | (_, _, None) => {}
                (status, _, Some(responder)) => {
                    responder.send_interim(status, response.headers().clone())
                }
            }
        });
    }
}

pub struct Answer {
    pub response: Response<Incoming>,
    pub link: Link,
    pub lease: Lease,
}

/// A request's use of a connection to a task.
pub enum Link {
    Http1(Box<Http1>),
    Http2(Arc<Http2>),
}

/// Why a try brought no response.
enum Failure {
    Unsent,
    ClosedWithoutByte,
    Closed,
    Malformed(hyper::Error),
    WrongProtocol(String),
    Silent,
}

pub async fn send(
    entry: &Entry,
    outgoing: &mut Outgoing,
    silence: &mut Silence,
    record: &mut Record,
) -> Result<Answer, Page> {
    let client = record.client.clone();
    let (shared, service) = (&*client.shared, &entry.service_name);
    let is_repeatable = outgoing.is_repeatable();
    if !is_repeatable {
        // Lets the runtime hear of idle connections that their task has just closed.
        tokio::task::yield_now().await;
    }
    let mut search = Search::new(record.began + shared.limits.wait);
    let mut has_repeated = false;
    loop {
        let Some(lease) = entry.balancer.pick(&outgoing.sticky, &search.tried) else {
            Box::pin(search.wait(shared, entry)).await?;
            continue;
        };
        record.task = Some(lease.task.clone());
        let pool = &lease.task.pool;
        let idle = search.may_reuse.then(|| pool.take(entry.route.port, outgoing)).flatten();
        let is_reused = idle.is_some();
        let link = match idle {
            Some(link) => Some(link),
            None => Box::pin(search.connect(shared, entry, outgoing, &lease.task)).await,
        };
        let Some(mut link) = link else {
            search.give_up_on(&lease.task);
            continue;
        };
        search.place = None;
        let failure = match exchange(&mut link, outgoing, silence, &client).await {
            Ok(response)
                if response.status() == StatusCode::EXPECTATION_FAILED
                    && outgoing.withdraw_expectation() =>
            {
                continue;
            }
            Ok(response) => {
                outgoing.upload.iter().for_each(Upload::forget_start);
                return Ok(Answer { response, link, lease });
            }
            Err(failure) => failure,
        };
        match outgoing.upload.as_ref().and_then(Upload::fault) {
            Some(Fault::TooLarge(most)) => return Err(Page::too_large(most)),
            Some(Fault::Broken) => {
                return Err(Page::bad_request("The body is malformed or cut short."));
            }
            None => {}
        }
        if is_reused && matches!(failure, Failure::ClosedWithoutByte) {
            pool.distrust(entry.route.port);
        }
        match failure {
            Failure::Unsent if outgoing.upload.as_ref().is_none_or(Upload::rewind) => {}
            Failure::ClosedWithoutByte if is_repeatable && !has_repeated => {
                has_repeated = !is_reused;
                search.deadline = Instant::now() + shared.limits.wait;
            }
            Failure::Silent if outgoing.upload.as_ref().is_some_and(Upload::awaits_client) => {
                return Err(Page::client_silent());
            }
            Failure::Silent => return Err(Page::task_silent(service, silence.longest())),
            Failure::Malformed(error) => return Err(Page::unparsable_response(service, &error)),
            Failure::WrongProtocol(cause) => return Err(Page::not_http(service, cause)),
            _ => return Err(Page::task_closed(service)),
        }
        // The other idle connections are likely to be as stale.
        search.may_reuse = false;
        if !is_reused {
            search.give_up_on(&lease.task);
        }
    }
}

async fn exchange(
    link: &mut Link,
    outgoing: &Outgoing,
    silence: &mut Silence,
    client: &Client,
) -> Result<Response<Incoming>, Failure> {
    let mut request = Request::new(UploadBody::new(outgoing.upload.as_ref()));
    *request.method_mut() = outgoing.method.clone();
    *request.uri_mut() = outgoing.uri.clone();
    *request.headers_mut() = outgoing.headers.clone();
    silence.break_at(Instant::now());
    let or_silence = |silence: &mut Silence, cx: &mut Context<'_>, response: Poll<_>| match response
    {
        Poll::Pending => {
            silence.poll_beside(cx, outgoing.upload.as_ref()).map(|()| Err(Failure::Silent))
        }
        ready => ready,
    };
    match link {
        Link::Http1(link) => {
            header_case::restore(&outgoing.headers, request.extensions_mut());
            outgoing.relay_interim_responses(&mut request);
            let mut reads = 0;
            let mut response = pin!(link.send(request));
            poll_fn(|cx| {
                let response = link.poll_response(cx, response.as_mut());
                if response.is_pending() && reads != link.reads() {
                    // A task that sends interim responses is not silent.
                    reads = link.reads();
                    let now = Instant::now();
                    silence.break_at(now);
                    client.activity.moved(now);
                }
                or_silence(silence, cx, response)
            })
            .await
        }
        Link::Http2(link) => {
            *request.version_mut() = Version::HTTP_2;
            let mut response = Box::pin(link.send(request));
            poll_fn(|cx| {
                let response = response.as_mut().poll(cx);
                or_silence(silence, cx, response)
            })
            .await
        }
    }
}

/// One request's search for a task that takes it.
struct Search {
    deadline: Instant,
    /// Since the last pause.
    tried: Vec<Arc<Member>>,
    may_reuse: bool,
    pause: Duration,
    /// Its place among the waiting requests.
    place: Option<QueuePlace>,
}

impl Search {
    fn new(deadline: Instant) -> Self {
        Self { deadline, tried: Vec::new(), may_reuse: true, pause: FIRST_PAUSE, place: None }
    }

    fn give_up_on(&mut self, task: &Arc<Member>) {
        task.avoid();
        self.tried.push(task.clone());
    }

    async fn connect(
        &self,
        shared: &Shared,
        entry: &Entry,
        outgoing: &Outgoing,
        task: &Arc<Member>,
    ) -> Option<Link> {
        let now = Instant::now();
        if now >= self.deadline {
            return None;
        }
        let has_others = entry.balancer.size() > self.tried.len() + 1;
        let soon = now + shared.limits.connect;
        let deadline = if has_others { soon } else { self.deadline.max(soon) };
        let port = entry.route.port;
        let connecting =
            timeout_at(deadline, shared.backends.connect(&task.id, port, outgoing.visitor));
        let stream = task.left.run_until_cancelled(connecting).await?;
        let stream = stream.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let stream = stream
            .inspect_err(
                |error| tracing::debug!(task_id = task.id, port, %error, "cannot reach a task"),
            )
            .ok()?;
        let link = if outgoing.is_http2 {
            let link = Http2::start(stream, port).await?;
            task.pool.share(link.clone(), shared.limits.idle_task);
            Link::Http2(link)
        } else {
            Link::Http1(Http1::start(stream, port).await?)
        };
        (!task.left.is_cancelled()).then_some(link)
    }

    /// Until the tasks change, or it is time to try those again that refused.
    async fn wait(&mut self, shared: &Shared, entry: &Entry) -> Result<(), Page> {
        let balancer = &entry.balancer;
        let refusal = || match balancer.size() {
            0 => Page::no_ready_task(&entry.service_name),
            _ => Page::no_reachable_task(&entry.service_name),
        };
        let changed = balancer.changed.notified();
        let now = Instant::now();
        if now >= self.deadline || !balancer.had_task_within(shared.limits.recently) {
            return Err(refusal());
        }
        if self.place.is_none() {
            self.place = Some(balancer.enqueue(&shared.waiting).ok_or_else(refusal)?);
        }
        // A task may have come since the pick.
        if balancer.pick(&[], &self.tried).is_none() {
            let has_tasks = balancer.size() > 0;
            let until = if has_tasks { self.deadline.min(now + self.pause) } else { self.deadline };
            let _ = timeout_at(until, changed).await;
            self.pause = (2 * self.pause).min(LONGEST_PAUSE);
            self.tried.clear();
        }
        Ok(())
    }
}
