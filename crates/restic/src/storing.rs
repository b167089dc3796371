//! Making snapshots: of a folder, of a stream, and of bytes.

use std::path::Path;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};

use crate::FOLDER;
use crate::error::Error;
use crate::program::{Call, output};
use crate::progress::Waiting;
use crate::repository::Repository;
use crate::snapshot::{Label, Set, saved, size_tag};

/// restic's exit code for a snapshot that lacks files.
const INCOMPLETE: i32 = 3;
const CHUNK: usize = 64 << 10;

impl Repository {
    /// Stores a folder of about so many bytes, with its own owner and mode. Files may go meanwhile; any other that
    /// cannot be read makes it fail. Returns the snapshot's id. Needs the right to mount.
    pub async fn store_folder(
        &self,
        label: Label<'_>,
        folder: &Path,
        bytes: u64,
    ) -> Result<String, Error> {
        Box::pin(self.back_up_folder(label.args(Some(bytes)), folder)).await
    }

    /// As [`Self::store_folder`], for a member of a set.
    pub async fn store_member(
        &self,
        label: Label<'_>,
        set: &Set,
        folder: &Path,
        bytes: u64,
    ) -> Result<String, Error> {
        let args = [label.args(Some(bytes)), set.args()].concat();
        Box::pin(self.back_up_folder(args, folder)).await
    }

    async fn back_up_folder(&self, args: Vec<String>, folder: &Path) -> Result<String, Error> {
        let call = Call { folder: Some(folder), ..Call::of(&["backup", FOLDER]).and(&args) };
        let attempt = || async {
            let (ended, output) = self.attempt(&call).await?;
            match saved(&output) {
                Some(id) if ended.skipped_files => {
                    self.remove(&[id]).await?;
                    Err(Error::Failed { said: ended.said })
                }
                Some(id) if ended.status.code() == Some(INCOMPLETE) => Ok(id),
                id => self.judge(ended).and_then(|()| id.ok_or_else(unnamed)),
            }
        };
        self.despite_stale_locks(attempt).await
    }

    /// Stores them as a file of this name. Returns the snapshot's id.
    pub async fn store_bytes(
        &self,
        label: Label<'_>,
        name: &str,
        bytes: &[u8],
    ) -> Result<String, Error> {
        let label = label.args(Some(bytes.len() as u64));
        let attempt = || self.feed(&label, name, bytes, async { Ok(()) });
        self.despite_stale_locks(attempt).await.map(|(id, _)| id)
    }

    /// Stores a stream as a file of this name, unless it is empty or `is_whole` fails, which is awaited after its end.
    /// The caller bounds how long both may be silent. Returns the snapshot's id and the size.
    pub async fn store_stream(
        &self,
        label: Label<'_>,
        name: &str,
        stream: impl AsyncRead + Unpin,
        is_whole: impl Future<Output = Result<(), String>>,
    ) -> Result<(String, u64), Error> {
        // A stream cannot be read a second time.
        self.unlock().await?;
        let (id, bytes) = self.feed(&label.args(None), name, stream, is_whole).await?;
        // Only now is the size known. Without that tag the snapshot is as good; with it, it has another id.
        let _ = self.run(&Call::of(&["tag", "--add", &size_tag(bytes), &id])).await;
        let listed = self.snapshots().await.unwrap_or_default();
        let tagged = listed.into_iter().find(|snapshot| snapshot.is_named(&id));
        Ok((tagged.map_or(id, |snapshot| snapshot.id), bytes))
    }

    async fn feed(
        &self,
        label: &[String],
        name: &str,
        mut stream: impl AsyncRead + Unpin,
        is_whole: impl Future<Output = Result<(), String>>,
    ) -> Result<(String, u64), Error> {
        // restic takes the end of its input for the end of the data. Declared first, this is dropped after restic was
        // killed, also when the whole future is dropped.
        let mut input;
        let call = Call::of(&["backup", "--stdin", "--stdin-filename", name]).and(label);
        let (mut running, stdin, stdout) = self.start(&call).await?;
        input = Some(stdin);
        let waiting = Waiting::default();
        let feeding = async {
            let (mut chunk, mut bytes) = (vec![0; CHUNK], 0);
            while let Some(stdin) = &mut input {
                let read = waiting.during(stream.read(&mut chunk)).await;
                let length = read.map_err(Error::io("reading what is to be stored"))?;
                if length == 0 {
                    break;
                }
                if stdin.write_all(&chunk[..length]).await.is_err() {
                    // restic is ending, and says why.
                    return std::future::pending().await;
                }
                bytes += length as u64;
            }
            waiting.during(is_whole).await.map_err(Error::Stream)?;
            if bytes == 0 {
                return Err(Error::Stream("there was no output to store".to_owned()));
            }
            input = None;
            Ok(bytes)
        };
        let ending = async {
            let (ended, output) = tokio::try_join!(running.end(&waiting), output(stdout))?;
            self.judge(ended)?;
            saved(&output).ok_or_else(unnamed)
        };
        let stored = tokio::try_join!(ending, feeding);
        running.kill().await;
        stored
    }
}

fn unnamed() -> Error {
    Error::Failed { said: "it named no snapshot".to_owned() }
}
