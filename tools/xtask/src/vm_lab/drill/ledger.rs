//! A service with a volume, and a client that notices lost writes.
//!
//! For each request, the service appends the next number to a file, syncs it, and only then answers
//! with the number. So a number that is answered twice was lost in between. The service refuses to
//! count on a file with gaps.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cluster::ask_within;

use super::super::visit;
use super::Drill;
use super::cluster::{TOOLS, text};

/// The name of both the service and its volume.
pub(super) const NAME: &str = "ledger";
const PORT: u16 = 84;
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const CHECKSUM: &str = "sha256sum /data/random";

pub(super) struct Ledger<'a> {
    drill: &'a Drill<'a>,
    /// Of a file with random bytes, which never changes.
    checksum: String,
}

/// A write that the service has acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Write {
    pub(super) number: u64,
    pub(super) at: Instant,
}

impl<'a> Ledger<'a> {
    /// `options` are added to the volume's `--mount`, and begin with a comma.
    pub(super) fn create(drill: &'a Drill<'a>, options: &str) -> Result<Self> {
        let mount = format!("--mount source={NAME},target=/data{options}");
        drill.create(
            NAME,
            &format!("{TOOLS} {mount} --publish {PORT}:80 --env COUNT_FILE=/data/count"),
        )?;
        let fill =
            "dd if=/dev/urandom of=/data/random bs=1M count=4 conv=fsync status=none; sync /data";
        Ok(Self { drill, checksum: drill.exec(NAME, &format!("{fill}; {CHECKSUM}"))? })
    }

    /// The volume's part, as `volume inspect` shows it.
    pub(super) fn part(&self) -> Result<Value> {
        Ok(self.drill.json(&format!("volume inspect {NAME}"))?["parts"][0].take())
    }

    pub(super) fn home(&self) -> Result<String> {
        text(&self.part()?["node"])
    }

    /// Waits until a write is acknowledged.
    pub(super) fn write(&self) -> Result<Write> {
        self.drill.retry("an acknowledged write", || self.try_write())
    }

    /// Tries each worker that has power.
    fn try_write(&self) -> Result<Write> {
        let (lab, workers) = (self.drill.lab, self.drill.workers());
        let powered = lab.status().into_iter().filter(|status| status.pid.is_some());
        let mut outcome = Err(anyhow::anyhow!("no worker has power"));
        for worker in powered.map(|status| status.machine).filter(|it| workers.contains(it)) {
            let address = SocketAddr::from((worker.address(), PORT));
            match lab.inside(|| ask_within(address, "/count", WRITE_TIMEOUT))? {
                Ok(body) => return Ok(Write { number: body.trim().parse()?, at: Instant::now() }),
                Err(error) => outcome = Err(error).with_context(|| format!("asking {address}")),
            }
        }
        outcome
    }

    /// Writes before, during and after `act`, and then verifies the random file. Returns the
    /// acknowledged writes that were lost.
    pub(super) fn lost_during(&self, act: impl FnOnce() -> Result<()>) -> Result<Vec<Write>> {
        let mut writes = vec![self.write()?];
        visit::repeat_during(|| writes.extend(self.try_write()), act)?;
        writes.push(self.write()?);
        self.verify()?;
        let lost = lost(&writes);
        println!("    {} writes were acknowledged, and {} of them lost", writes.len(), lost.len());
        Ok(lost)
    }

    pub(super) fn loses_nothing_during(&self, act: impl FnOnce() -> Result<()>) -> Result<()> {
        let lost: Vec<u64> = self.lost_during(act)?.iter().map(|write| write.number).collect();
        ensure!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
        Ok(())
    }

    pub(super) fn verify(&self) -> Result<()> {
        let checksum = self.drill.retry("a checksum", || self.drill.exec(NAME, CHECKSUM))?;
        ensure!(checksum == self.checksum, "the checksum {} became {checksum}", self.checksum);
        Ok(())
    }
}

/// The writes after which the counter went back to their number or below.
fn lost(writes: &[Write]) -> Vec<Write> {
    let is_lost =
        |index: usize| writes[index + 1..].iter().any(|it| it.number <= writes[index].number);
    (0..writes.len()).filter(|index| is_lost(*index)).map(|index| writes[index]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lost_numbers(numbers: &[u64]) -> Vec<u64> {
        let at = Instant::now();
        let writes: Vec<Write> = numbers.iter().map(|&number| Write { number, at }).collect();
        lost(&writes).iter().map(|write| write.number).collect()
    }

    #[test]
    fn repeated_numbers_are_lost_writes_but_gaps_are_only_lost_answers() {
        assert_eq!(lost_numbers(&[1, 2, 4, 5]), [0; 0]);
        assert_eq!(lost_numbers(&[1, 2, 2]), [2]);
        assert_eq!(lost_numbers(&[1, 2, 3, 4, 2]), [2, 3, 4]);
    }
}
