//! A counter service with a volume, and a client that detects lost writes.
//!
//! For each request, the service appends the next number to a file, syncs the file, and only then responds with the
//! number. So if a number is returned twice, its first write was lost. The service refuses to continue a file with
//! gaps.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use xtask::cluster::http_get_with_timeout;

use super::super::probe;
use super::DrillContext;
use super::cluster::HOST_TOOLS_OPTIONS;

/// The name of both the service and its volume.
pub(super) const NAME: &str = "ledger";
const PORT: u16 = 84;
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const CHECKSUM_COMMAND: &str = "sha256sum /data/random";

pub(super) struct CounterService<'a> {
    drill: &'a DrillContext<'a>,
    /// The checksum of a file with random bytes, which never changes.
    checksum: String,
}

impl<'a> CounterService<'a> {
    /// Creates the service. `options` are appended to the volume's `--mount`, and must begin with a comma.
    pub(super) fn create(drill: &'a DrillContext<'a>, options: &str) -> Result<Self> {
        let mount = format!("--mount source={NAME},target=/data{options}");
        drill.create_service(
            NAME,
            &format!(
                "{HOST_TOOLS_OPTIONS} {mount} --publish {PORT}:80 --env COUNT_FILE=/data/count"
            ),
        )?;
        let fill =
            "dd if=/dev/urandom of=/data/random bs=1M count=4 conv=fsync status=none; sync /data";
        Ok(Self { drill, checksum: drill.exec(NAME, &format!("{fill}; {CHECKSUM_COMMAND}"))? })
    }

    /// Returns the volume's part, as `volume inspect` shows it.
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

    /// Attempts a write through each worker that is powered on, until one succeeds.
    fn try_write(&self) -> Result<u64> {
        let mut outcome = Err(anyhow::anyhow!("no worker has power"));
        for worker in self.drill.powered_workers() {
            let address = SocketAddr::from((worker.address(), PORT));
            match self
                .drill
                .lab
                .in_namespace(|| http_get_with_timeout(address, "/count", WRITE_TIMEOUT))?
            {
                Ok(body) => return Ok(body.trim().parse()?),
                Err(error) => {
                    outcome = Err(error).with_context(|| format!("sending a request to {address}"))
                }
            }
        }
        outcome
    }

    /// Writes before, during and after `action`. Fails if an acknowledged write was lost or the random file has
    /// changed.
    pub(super) fn ensure_no_loss_during(&self, action: impl FnOnce() -> Result<()>) -> Result<()> {
        let mut writes = vec![self.write()?];
        probe::repeat_during(|| writes.extend(self.try_write()), action)?;
        writes.push(self.write()?);
        self.verify_checksum()?;
        let lost = lost_writes(&writes);
        println!("    {} writes were acknowledged, and {} of them lost", writes.len(), lost.len());
        ensure!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
        Ok(())
    }

    pub(super) fn verify_checksum(&self) -> Result<()> {
        let checksum =
            self.drill.retry("a checksum", || self.drill.exec(NAME, CHECKSUM_COMMAND))?;
        ensure!(checksum == self.checksum, "the checksum {} became {checksum}", self.checksum);
        Ok(())
    }
}

/// Returns the writes after which the counter went back to their number or below.
fn lost_writes(writes: &[u64]) -> Vec<u64> {
    let is_lost = |index: usize| writes[index + 1..].iter().any(|later| *later <= writes[index]);
    (0..writes.len()).filter(|index| is_lost(*index)).map(|index| writes[index]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_numbers_count_as_lost_but_gaps_do_not() {
        assert_eq!(lost_writes(&[1, 2, 4, 5]), [0; 0]);
        assert_eq!(lost_writes(&[1, 2, 2]), [2]);
        assert_eq!(lost_writes(&[1, 2, 3, 4, 2]), [2, 3, 4]);
    }
}
