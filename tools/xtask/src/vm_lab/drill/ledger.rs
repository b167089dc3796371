//! A service with a volume, and a client that notices lost writes.
//!
//! For each request, the service appends the next number to a file, syncs it, and only then answers
//! with the number. So a number that is answered twice was lost in between. The service refuses to
//! count on a file with gaps.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::cluster::ask_within;

use super::super::visit;
use super::Drill;
use super::cluster::TOOLS;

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
        self.drill.part(NAME)
    }

    pub(super) fn home(&self) -> Result<String> {
        self.drill.home(NAME)
    }

    /// Waits until a write is acknowledged, and returns its number.
    pub(super) fn write(&self) -> Result<u64> {
        self.drill.retry("an acknowledged write", || self.try_write())
    }

    /// Tries each worker that has power.
    fn try_write(&self) -> Result<u64> {
        let mut outcome = Err(anyhow::anyhow!("no worker has power"));
        for worker in self.drill.powered_workers() {
            let address = SocketAddr::from((worker.address(), PORT));
            match self.drill.lab.inside(|| ask_within(address, "/count", WRITE_TIMEOUT))? {
                Ok(body) => return Ok(body.trim().parse()?),
                Err(error) => outcome = Err(error).with_context(|| format!("asking {address}")),
            }
        }
        outcome
    }

    /// Writes before, during and after `act`, and then verifies the random file.
    pub(super) fn loses_nothing_during(&self, act: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut writes = vec![self.write()?];
        visit::repeat_during(|| writes.extend(self.try_write()), act)?;
        writes.push(self.write()?);
        self.verify()?;
        let lost = lost(&writes);
        println!("    {} writes were acknowledged, and {} of them lost", writes.len(), lost.len());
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
fn lost(writes: &[u64]) -> Vec<u64> {
    let is_lost = |index: usize| writes[index + 1..].iter().any(|later| *later <= writes[index]);
    (0..writes.len()).filter(|index| is_lost(*index)).map(|index| writes[index]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_numbers_are_lost_writes_but_gaps_are_only_lost_answers() {
        assert_eq!(lost(&[1, 2, 4, 5]), [0; 0]);
        assert_eq!(lost(&[1, 2, 2]), [2]);
        assert_eq!(lost(&[1, 2, 3, 4, 2]), [2, 3, 4]);
    }
}
