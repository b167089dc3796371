//! Waiting for work on a volume. The managers do it whether anybody waits or not.

use std::time::{Duration, Instant};

use cluster_client::{Error, Exit};
use cluster_input::quote::one_line;
use cluster_pb::control::v1::{ListVolumesRequest, Volume, VolumePart, WorkOutcome};

use super::{part, unknown};
use crate::commands::service::converge::{self, Goal, Patience};
use crate::invocation::{Invocation, for_each};
use crate::output::Format;

const PERIOD: Duration = Duration::from_millis(300);
/// Managers may be restarted meanwhile.
const ABSENCE: Duration = Duration::from_secs(60);

/// The flags of commands that wait for no service.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Wait {
    /// Return at once instead of waiting for the end
    #[arg(long, short)]
    pub detach: bool,

    /// Do not show progress
    #[arg(long, short)]
    pub quiet: bool,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    pub output: Format,
}

pub enum Progress<T> {
    Done(T),
    /// What happens now; told when it changes.
    At(String),
    /// Why nothing happens. It may pass, so it ends the wait only if it lasts.
    Held(String),
}

/// How to wait.
#[derive(Clone, Copy)]
pub struct Watch {
    pub detach: bool,
    pub quiet: bool,
    /// How long work may be held up in all: a try that fails again and again is no progress.
    pub held_max: Duration,
}

impl From<Wait> for Watch {
    fn from(wait: Wait) -> Self {
        Self::new(wait.detach, wait.quiet)
    }
}

impl From<&Patience> for Watch {
    fn from(patience: &Patience) -> Self {
        let held_max = patience.wait_timeout();
        Self { detach: patience.is_detached(), quiet: patience.is_quiet(), held_max }
    }
}

impl Watch {
    pub fn new(detach: bool, quiet: bool) -> Self {
        Self { detach, quiet, held_max: ABSENCE }
    }

    /// Looks at a volume until the work is done. None: the user does not wait.
    pub async fn volume<T>(
        self,
        name: &str,
        invocation: &mut Invocation,
        look: impl FnMut(&Volume) -> Result<Progress<T>, Error>,
    ) -> Result<Option<T>, Error> {
        if self.detach {
            return Ok(None);
        }
        tokio::select! {
            done = self.follow(name, invocation, look) => done.map(Some),
            _ = tokio::signal::ctrl_c() => {
                invocation.printer.say(&format!("detached; {}", goes_on(name)));
                Ok(None)
            }
        }
    }

    /// The same for `VOLUME/PART`.
    pub async fn part<T>(
        self,
        shown: &str,
        invocation: &mut Invocation,
        mut look: impl FnMut(&Volume, &VolumePart) -> Result<Progress<T>, Error>,
    ) -> Result<Option<T>, Error> {
        let (volume, name) = part(shown);
        self.volume(&volume, invocation, |volume| {
            let part = volume.parts.iter().find(|part| part.name == name);
            let gone = || Error::refused(format!("the data of {shown} was given up meanwhile"));
            look(volume, part.ok_or_else(gone)?)
        })
        .await
    }

    async fn follow<T>(
        self,
        name: &str,
        invocation: &mut Invocation,
        mut look: impl FnMut(&Volume) -> Result<Progress<T>, Error>,
    ) -> Result<T, Error> {
        let mut client = invocation.client()?;
        let mut told = String::new();
        let (mut answered_at, mut held) = (Instant::now(), Duration::ZERO);
        loop {
            let volumes = match client.list_volumes(ListVolumesRequest::default()).await {
                Ok(listed) => listed.volumes,
                Err(error) if !matches!(error.exit, Exit::Unreachable | Exit::TimedOut) => {
                    return Err(error);
                }
                Err(error) if answered_at.elapsed() > ABSENCE => {
                    return Err(error.hint(goes_on(name)));
                }
                Err(_) => {
                    client.leave_manager();
                    tokio::time::sleep(PERIOD).await;
                    continue;
                }
            };
            answered_at = Instant::now();
            let volume = volumes.iter().find(|volume| volume.name == name);
            let line = match look(volume.ok_or_else(|| unknown(name))?)? {
                Progress::Done(done) => return Ok(done),
                Progress::Held(why) if held >= self.held_max => {
                    return Err(Error::timed_out(why).hint(goes_on(name)));
                }
                Progress::Held(why) => {
                    held += PERIOD;
                    why
                }
                Progress::At(stage) => stage,
            };
            if line != told && !self.quiet {
                invocation.printer.say(&one_line(&line));
                told = line;
            }
            tokio::time::sleep(PERIOD).await;
        }
    }
}

pub fn goes_on(volume: &str) -> String {
    format!("the work goes on: `clusterctl volume inspect {volume}` shows how far it is")
}

/// A piece of work that the managers have taken.
#[derive(Clone, Copy)]
pub struct Begun {
    pub ticket: u64,
    /// By the cluster's clock.
    pub at_ms: u64,
}

impl Begun {
    /// Only the last outcome is kept, and that of a later try may have replaced this one's. The managers' clocks
    /// differ, so the time counts only when nothing is under way.
    pub fn outcome(self, last: Option<&WorkOutcome>, is_busy: bool) -> Option<&WorkOutcome> {
        last.filter(|last| last.ticket == self.ticket || !is_busy && last.at_ms > self.at_ms)
    }
}

/// Waits until the services that had to stop run again.
pub async fn services(
    names: &[String],
    patience: &Patience,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut client = invocation.client()?;
    for_each(invocation, names, async |invocation, service| {
        let service = converge::read(&mut client, service).await?;
        let goal = Goal::changed(&service, service.version).whoever_paused().ignoring_ports();
        match goal.is_job() {
            // It runs when it is its turn, and perhaps for hours.
            true => Ok(()),
            false => converge::wait(invocation, &mut client, &goal, patience).await,
        }
    })
    .await
}
