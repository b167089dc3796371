//! A copy of the cluster's services, tasks and workers that follows `Watch`, so that clients which poll cost the managers
//! nothing.
//!
//! *On failure* the copy is dropped and read anew: requests wait for it, and never get an old one. It is also dropped
//! when nobody has asked for a while.

mod objects;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use cluster_pb::control::v1::WatchRequest;
use cluster_wire::{Code, Failure};
use futures::StreamExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::control::Control;
use crate::error::Error;

pub use objects::Objects;

/// Long enough for an election.
const READ_WITHIN: Duration = Duration::from_secs(15);
const SHOWN_WITHIN: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// More than the period of programs that poll: Traefik's is 15 s, Prometheus' a minute.
const UNUSED_MAX: Duration = Duration::from_secs(150);

#[derive(Clone)]
pub struct Mirror(Arc<Inner>);

struct Inner {
    control: Arc<dyn Control>,
    copy: watch::Sender<Copy>,
    /// None: nothing follows the cluster.
    last_asked: Mutex<Option<Instant>>,
}

#[derive(Clone)]
enum Copy {
    Coming,
    Current(Arc<Objects>),
    Failed(Failure),
}

impl Mirror {
    pub fn new(control: Arc<dyn Control>) -> Self {
        let copy = watch::Sender::new(Copy::Coming);
        Self(Arc::new(Inner { control, copy, last_asked: Mutex::new(None) }))
    }

    pub async fn objects(&self) -> Result<Arc<Objects>, Error> {
        self.first(READ_WITHIN, |_| true).await
    }

    /// Waits until a write shows, so that its author reads it. The write has happened, so this cannot fail.
    pub async fn until(&self, shows: impl Fn(&Objects) -> bool) {
        let _ = self.first(SHOWN_WITHIN, shows).await;
    }

    /// The next copy that differs from this one.
    pub async fn after(&self, seen: &Objects) -> Result<Arc<Objects>, Error> {
        loop {
            // Asking again keeps the copy in use.
            let next = self.first(READ_WITHIN, |objects| objects.index != seen.index).await;
            if next.is_ok() || !matches!(*self.0.copy.borrow(), Copy::Current(_)) {
                return next;
            }
        }
    }

    async fn first(
        &self,
        within: Duration,
        fits: impl Fn(&Objects) -> bool,
    ) -> Result<Arc<Objects>, Error> {
        if self.0.last_asked().replace(Instant::now()).is_none() {
            tokio::spawn(self.0.clone().follow());
        }
        let mut copies = self.0.copy.subscribe();
        let is_final = |copy: &Copy| match copy {
            Copy::Coming => false,
            Copy::Current(objects) => fits(objects),
            Copy::Failed(failure) => !failure.code.is_retryable(),
        };
        let copy = timeout(within, copies.wait_for(is_final)).await;
        let copy = copy.ok().and_then(Result::ok).map(|copy| copy.clone());
        match copy.unwrap_or_else(|| self.0.copy.borrow().clone()) {
            Copy::Current(objects) if fits(&objects) => Ok(objects),
            Copy::Failed(failure) => Err(failure.into()),
            _ => {
                Err(Failure::new(Code::Busy, "no manager has sent the cluster's state yet").into())
            }
        }
    }
}

impl Inner {
    fn last_asked(&self) -> MutexGuard<'_, Option<Instant>> {
        self.last_asked.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn follow(self: Arc<Self>) {
        let again_and_again = async {
            loop {
                let failure = self.read().await.err();
                self.copy.send_replace(failure.map_or(Copy::Coming, Copy::Failed));
                sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            () = again_and_again => {}
            () = self.unused() => {}
        }
    }

    async fn unused(&self) {
        loop {
            sleep(UNUSED_MAX).await;
            let mut last_asked = self.last_asked();
            if last_asked.is_none_or(|at| at.elapsed() >= UNUSED_MAX) {
                self.copy.send_replace(Copy::Coming);
                *last_asked = None;
                return;
            }
        }
    }

    async fn read(&self) -> Result<(), Failure> {
        let request =
            WatchRequest { objects: true, revisions: true, follow: true, ..Default::default() };
        let mut responses = self.control.watch(request).await?;
        let mut objects = Objects::default();
        while let Some(response) = responses.next().await.transpose()? {
            let is_current = response.current;
            objects.apply(response);
            if is_current {
                self.copy.send_replace(Copy::Current(Arc::new(objects.clone())));
            }
        }
        Ok(())
    }
}
