//! Getting data back from snapshots. A lock keeps the snapshot from being pruned meanwhile; where none is to be had,
//! as on a full target or after the death of another machine, it is read without one.

use std::path::Path;

use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::error::Error;
use crate::program::Call;
use crate::progress::Waiting;
use crate::repository::Repository;

const CHUNK: usize = 64 << 10;
const NO_LOCK: [&str; 1] = ["--no-lock"];

impl Repository {
    /// Writes the snapshot's folder to [`crate::FOLDER`] in `target`, with owners, modes, links and extended
    /// attributes. Syncs nothing.
    pub async fn restore(&self, id: &str, target: &Path) -> Result<(), Error> {
        let mut call = Call::of(&["restore", "--quiet", id, "--target"]);
        call.args.push(target.as_os_str());
        if self.restores_holes().await? {
            call = call.and(&["--sparse"]);
        }
        match self.run(&call).await {
            Err(error) if error.is_of_locking() => self.run(&call.and(&NO_LOCK)).await.map(drop),
            ended => ended.map(drop),
        }
    }

    /// Before release 0.15, restic fills the holes in files, which then may not fit where they came from.
    pub async fn restores_holes(&self) -> Result<bool, Error> {
        Ok(self.run(&Call::of(&["restore", "--help"])).await?.contains("--sparse"))
    }

    /// Writes a file of the snapshot to `sink` and returns its size. After a failure the sink may have a part of it.
    /// The caller bounds how long the sink may take nothing.
    pub async fn dump(
        &self,
        id: &str,
        name: &str,
        sink: &mut (impl AsyncWrite + Unpin),
    ) -> Result<u64, Error> {
        let path = format!("/{name}");
        let call = Call::of(&["dump", "--quiet", id, &path]);
        let mut bytes = 0;
        match self.drain(&call, sink, &mut bytes).await {
            Err(error) if error.is_of_locking() && bytes == 0 => {
                self.drain(&call.and(&NO_LOCK), sink, &mut bytes).await?;
            }
            ended => ended?,
        }
        Ok(bytes)
    }

    async fn drain(
        &self,
        call: &Call<'_>,
        sink: &mut (impl AsyncWrite + Unpin),
        bytes: &mut u64,
    ) -> Result<(), Error> {
        let (mut running, _, mut stdout) = self.start(call).await?;
        let waiting = Waiting::default();
        let passing = async {
            let mut chunk = vec![0; CHUNK];
            let refused =
                |error| Error::Stream(format!("the dump was not read to its end: {error}"));
            loop {
                let length = stdout.read(&mut chunk).await.map_err(Error::io("reading a dump"))?;
                if length == 0 {
                    return sink.flush().await.map_err(refused);
                }
                *bytes += length as u64;
                waiting.during(sink.write_all(&chunk[..length])).await.map_err(refused)?;
            }
        };
        let (ended, ()) = tokio::try_join!(running.end(&waiting), passing)?;
        self.judge(ended)
    }
}
