//! Restores data from snapshots. A lock keeps the snapshot from being pruned during the restore. If no lock can be
//! taken, for example because the target is full or a dead host left a lock, the snapshot is read without a lock.

use std::path::Path;

use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::error::ResticError;
use crate::process::CommandSpec;
use crate::progress::StallSuspension;
use crate::repository::ResticRepository;

const CHUNK_BYTES: usize = 64 << 10;
const NO_LOCK: [&str; 1] = ["--no-lock"];

impl ResticRepository {
    /// Restores the snapshot's directory to [`crate::SNAPSHOT_DIR_NAME`] in `target_dir`, with owners, modes, links and
    /// extended attributes. The files are not synced to disk.
    pub async fn restore(&self, id: &str, target_dir: &Path) -> Result<(), ResticError> {
        let mut spec = CommandSpec::new(&["restore", "--quiet", id, "--target"]);
        spec.args.push(target_dir.as_os_str());
        if self.supports_sparse_restore().await? {
            spec = spec.with_args(&["--sparse"]);
        }
        match self.run(&spec).await {
            Err(error) if error.is_lock_failure() => {
                self.run(&spec.with_args(&NO_LOCK)).await.map(drop)
            }
            result => result.map(drop),
        }
    }

    /// Returns whether restic can restore sparse files. Before release 0.15 it fills their holes, so the files may no
    /// longer fit on their original volume.
    pub async fn supports_sparse_restore(&self) -> Result<bool, ResticError> {
        Ok(self.run(&CommandSpec::new(&["restore", "--help"])).await?.contains("--sparse"))
    }

    /// Writes a file of the snapshot to `sink` and returns its size. After a failure, the sink may contain partial
    /// data. The caller is responsible for a timeout on a blocked sink.
    pub async fn dump(
        &self,
        id: &str,
        name: &str,
        sink: &mut (impl AsyncWrite + Unpin),
    ) -> Result<u64, ResticError> {
        let path = format!("/{name}");
        let spec = CommandSpec::new(&["dump", "--quiet", id, &path]);
        let mut copied_bytes = 0;
        match self.copy_stdout(&spec, sink, &mut copied_bytes).await {
            Err(error) if error.is_lock_failure() && copied_bytes == 0 => {
                self.copy_stdout(&spec.with_args(&NO_LOCK), sink, &mut copied_bytes).await?;
            }
            result => result?,
        }
        Ok(copied_bytes)
    }

    async fn copy_stdout(
        &self,
        spec: &CommandSpec<'_>,
        sink: &mut (impl AsyncWrite + Unpin),
        copied_bytes: &mut u64,
    ) -> Result<(), ResticError> {
        let (mut process, _, mut stdout) = self.spawn(spec).await?;
        let suspension = StallSuspension::default();
        let copy = async {
            let mut chunk = vec![0; CHUNK_BYTES];
            let sink_error =
                |error| ResticError::Stream(format!("the dump was not read to its end: {error}"));
            loop {
                let length =
                    stdout.read(&mut chunk).await.map_err(ResticError::io("reading a dump"))?;
                if length == 0 {
                    return sink.flush().await.map_err(sink_error);
                }
                *copied_bytes += length as u64;
                suspension
                    .suspend_during(sink.write_all(&chunk[..length]))
                    .await
                    .map_err(sink_error)?;
            }
        };
        let (exit, ()) = tokio::try_join!(process.wait(&suspension), copy)?;
        self.check_exit(exit)
    }
}
