//! `cluster-worker image …`: images of this node, with and without a running worker.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use cluster_daemon::telemetry::{self, LogFormat};
use cluster_daemon::{DataDirLock, LockError};
use cluster_image::ImageStore;

use super::{print, setup};
use crate::images::socket;
use crate::node::data_dir::DataDir;

#[derive(Debug, Subcommand)]
pub(super) enum ImageCommand {
    /// Import an archive of `docker save`, Podman, BuildKit, Bazel or skopeo, packed or not, or the
    /// folder of an OCI layout; prints the names it has then.
    Load {
        #[command(flatten)]
        folder: Folder,
        /// File or folder; `-` reads an archive from standard input.
        archive: PathBuf,
    },
    /// List names, digests and sizes.
    Ls {
        #[command(flatten)]
        folder: Folder,
    },
    /// Give an image one more name.
    Tag {
        #[command(flatten)]
        folder: Folder,
        image: String,
        name: String,
    },
    /// Remove images by name, and what only they needed.
    Rm {
        #[command(flatten)]
        folder: Folder,
        #[arg(required = true)]
        images: Vec<String>,
        /// Also when a container here uses it; the container keeps what it needs.
        #[arg(long, short)]
        force: bool,
    },
    /// Remove what no image needs any more.
    Prune {
        #[command(flatten)]
        folder: Folder,
        /// Remove all images that no container here uses, too.
        #[arg(long, short)]
        all: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct Folder {
    /// Where the worker keeps everything.
    #[arg(long, value_name = "DIR", env = "CLUSTER_WORKER_DATA_DIR", default_value = setup::DATA_DIR)]
    data_dir: PathBuf,
}

impl Folder {
    fn open(&self) -> anyhow::Result<DataDir> {
        Ok(DataDir::new(std::path::absolute(&self.data_dir)?))
    }

    /// As [`Self::open`], if a worker has ever had images there. Nothing is made in the wrong place.
    fn existing(&self) -> anyhow::Result<DataDir> {
        let data = self.open()?;
        if !data.images().is_dir() {
            let shown = data.root().display();
            anyhow::bail!("{shown} is no folder of a worker: name the right one with --data-dir");
        }
        Ok(data)
    }
}

/// Does it here if no worker runs on the folder, else asks that one.
pub(super) fn run(command: ImageCommand) -> anyhow::Result<()> {
    telemetry::init(LogFormat::Text, "warn")?;
    let (data, request) = match command {
        ImageCommand::Load { folder, archive } => {
            let archive = match archive.as_os_str() == "-" {
                true => standard_input()?,
                false => archive
                    .canonicalize()
                    .map_err(|error| anyhow::anyhow!("opening {}: {error}", archive.display()))?,
            };
            // Machines may be given images before they join.
            (folder.open()?, socket::Request::Load(archive))
        }
        ImageCommand::Ls { folder } => (folder.existing()?, socket::Request::List),
        ImageCommand::Tag { folder, image, name } => {
            (folder.existing()?, socket::Request::Tag(image, name))
        }
        ImageCommand::Rm { folder, images, force } => {
            (folder.existing()?, socket::Request::Remove { images, force })
        }
        ImageCommand::Prune { folder, all } => (folder.existing()?, socket::Request::Prune { all }),
    };
    let lines = match DataDirLock::acquire(data.root()) {
        Ok(_lock) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let store = ImageStore::open(&data.images())?;
            runtime.block_on(socket::execute(&store, &data, request))?
        }
        Err(LockError::InUse { .. }) => ask(&data, &request)?,
        Err(error) => return Err(error.into()),
    };
    print(&lines)
}

/// A path at which the worker, too, can read what comes in here. Files and pipes have one; for all
/// else, such as the socket that some SSH servers use, a thread carries the bytes into a pipe.
fn standard_input() -> anyhow::Result<PathBuf> {
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::FileTypeExt as _;
    let input = std::io::stdin();
    if std::io::IsTerminal::is_terminal(&input) {
        anyhow::bail!("standard input is a terminal: use `docker save IMAGE | … image load -`");
    }
    let path = |fd: i32| PathBuf::from(format!("/proc/{}/fd/{fd}", std::process::id()));
    let here = path(input.as_raw_fd());
    let kind = std::fs::metadata(&here)?.file_type();
    if kind.is_file() || kind.is_fifo() {
        return Ok(here);
    }
    let (reader, mut writer) = std::io::pipe()?;
    let there = path(reader.as_raw_fd());
    // It must stay open until the worker has opened it, and this program ends with the answer.
    std::mem::forget(reader);
    std::thread::spawn(move || std::io::copy(&mut input.lock(), &mut writer));
    Ok(there)
}

/// A worker that is just starting has the lock but does not listen yet.
fn ask(data: &DataDir, request: &socket::Request) -> Result<Vec<String>, socket::Error> {
    const ATTEMPTS: u32 = 50;
    for _ in 1..ATTEMPTS {
        match socket::ask(data, request) {
            Err(socket::Error::Ask { source, .. })
                if matches!(
                    source.kind(),
                    std::io::ErrorKind::NotFound | std::io::ErrorKind::ConnectionRefused
                ) => {}
            answered => return answered,
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    socket::ask(data, request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_folder_is_refused_and_not_made() {
        let parent = tempfile::tempdir().unwrap();
        let folder = Folder { data_dir: parent.path().join("wrong") };
        let refused = folder.existing().unwrap_err().to_string();
        assert!(refused.contains("wrong") && refused.contains("--data-dir"), "{refused}");
        assert!(!parent.path().join("wrong").exists());
    }
}
