//! The request handlers, and the state that they share.

use std::env;
use std::fmt::Write as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use crate::counter::PersistentCounter;
use crate::http::{HttpRequest, HttpResponse};
use crate::logging::log_line;
use crate::settings::WebSettings;

const MAX_SLOW_MS: u64 = 10 * 60 * 1000;
const MAX_ALLOCATION_MB: u64 = 64 * 1024;
const MEGABYTE: usize = 1024 * 1024;
const PAGE_BYTES: usize = 4096;

pub struct AppState {
    pub settings: WebSettings,
    unhealthy: AtomicBool,
    unready: AtomicBool,
    stopping: AtomicBool,
    in_flight: AtomicUsize,
    allocations: Mutex<Vec<Vec<u8>>>,
    /// The counter behind `/count`, which is opened on the first request.
    counter: Mutex<Option<PersistentCounter>>,
}

/// Counts a request as in flight until it is dropped.
pub struct InFlightGuard<'a>(&'a AtomicUsize);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl AppState {
    pub fn new(settings: WebSettings) -> Self {
        Self {
            unhealthy: AtomicBool::new(settings.unhealthy),
            unready: AtomicBool::new(settings.unready),
            settings,
            stopping: AtomicBool::new(false),
            in_flight: AtomicUsize::new(0),
            counter: Mutex::default(),
            allocations: Mutex::new(Vec::new()),
        }
    }

    pub fn begin_request(&self) -> InFlightGuard<'_> {
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        InFlightGuard(&self.in_flight)
    }

    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Acquire)
    }

    pub fn begin_stop(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    /// Dispatches a request by its path. `/crash` and `/exit` terminate the process.
    pub fn handle(&self, request: &HttpRequest) -> HttpResponse {
        match request.path.as_str() {
            "/" => HttpResponse::new(200, self.identity()),
            "/health" if self.unhealthy.load(Ordering::Acquire) => {
                HttpResponse::new(503, "unhealthy\n")
            }
            "/health" => HttpResponse::new(200, "healthy\n"),
            "/unhealthy" => {
                self.unhealthy.store(true, Ordering::Release);
                HttpResponse::new(200, "unhealthy from now on\n")
            }
            "/healthy" => {
                self.unhealthy.store(false, Ordering::Release);
                HttpResponse::new(200, "healthy from now on\n")
            }
            "/ready" if self.unready.load(Ordering::Acquire) => {
                HttpResponse::new(503, "not ready\n")
            }
            "/ready" => HttpResponse::new(200, "ready\n"),
            "/unready" => {
                self.unready.store(true, Ordering::Release);
                HttpResponse::new(200, "not ready from now on\n")
            }
            "/readied" => {
                self.unready.store(false, Ordering::Release);
                HttpResponse::new(200, "ready from now on\n")
            }
            "/version" => HttpResponse::new(200, format!("{}\n", self.settings.version)),
            "/env" => HttpResponse::new(200, environment()),
            "/slow" => slow(request.query_number("ms").unwrap_or(1000)),
            "/eat" => self.allocate_memory(request.query_number("mb").unwrap_or(1)),
            "/count" => self.count().unwrap_or_else(|error| {
                log_line(format_args!("web: {error}"));
                HttpResponse::new(500, format!("{error}\n"))
            }),
            "/exit" => exit(request.query_number("code").unwrap_or(0)),
            "/crash" => {
                log_line(format_args!("web: crashing as asked"));
                std::process::abort();
            }
            path if path.ends_with("/echo") => {
                HttpResponse::new(200, self.identity() + &echo(request))
            }
            _ => HttpResponse::new(404, "no such page\n"),
        }
    }

    fn count(&self) -> Result<HttpResponse, String> {
        let path = self.settings.count_file.as_ref().ok_or("COUNT_FILE names no file")?;
        let mut counter = self.counter.lock().map_err(|_| "an earlier count failed")?;
        let counter = match &mut *counter {
            Some(counter) => counter,
            none => none.insert(PersistentCounter::open(path).map_err(|error| error.to_string())?),
        };
        let number = counter.next().map_err(|error| error.to_string())?;
        Ok(HttpResponse::new(200, format!("{number}\n")))
    }

    fn identity(&self) -> String {
        let settings = &self.settings;
        format!(
            "version {}\nservice {}\ntask {}\nslot {}\nnode {}\n",
            settings.version, settings.service, settings.task, settings.slot, settings.node
        )
    }

    /// Allocates memory one megabyte at a time and touches every page, so that a memory limit is reached gradually.
    fn allocate_memory(&self, megabytes: u64) -> HttpResponse {
        if megabytes > MAX_ALLOCATION_MB {
            return HttpResponse::new(400, format!("mb: at most {MAX_ALLOCATION_MB}\n"));
        }
        let Ok(mut allocations) = self.allocations.lock() else {
            return HttpResponse::new(503, "an earlier meal failed\n");
        };
        for _ in 0..megabytes {
            let mut block = vec![0u8; MEGABYTE];
            block.iter_mut().step_by(PAGE_BYTES).for_each(|byte| *byte = 1);
            allocations.push(block);
        }
        HttpResponse::new(200, format!("holding {} MB\n", allocations.len()))
    }
}

/// Describes the request as it arrived, to show how a proxy changed it.
fn echo(request: &HttpRequest) -> String {
    let HttpRequest { method, path, query, headers, body_bytes, .. } = request;
    let separator = if query.is_empty() { "" } else { "?" };
    format!("request {method} {path}{separator}{query}\nreceived {body_bytes}\n{headers}")
}

fn slow(ms: u64) -> HttpResponse {
    let ms = ms.min(MAX_SLOW_MS);
    thread::sleep(Duration::from_millis(ms));
    HttpResponse::new(200, format!("answered after {ms} ms\n"))
}

fn exit(code: u64) -> HttpResponse {
    let Ok(code) = u8::try_from(code) else {
        return HttpResponse::new(400, "code: 0 to 255\n");
    };
    log_line(format_args!("web: exiting with code {code} as asked"));
    std::process::exit(i32::from(code));
}

fn environment() -> String {
    let mut variables: Vec<_> = env::vars_os().collect();
    variables.sort();
    variables.into_iter().fold(String::new(), |mut text, (name, value)| {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "{}={}", name.to_string_lossy(), value.to_string_lossy());
        text
    })
}
