//! `cluster-worker image …`: manages this node's images, with or without a running worker.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use cluster_daemon::telemetry::{self, LogFormat};
use cluster_daemon::{DataDirLock, LockError};
use cluster_image::ImageStore;

use super::{print_lines, setup};
use crate::images::socket;
use crate::node::data_dir::DataDir;

#[derive(Debug, Subcommand)]
pub(super) enum ImageCommand {
    /// Import an archive from `docker save`, Podman, BuildKit, Bazel or skopeo, compressed or not, or an OCI layout
    /// directory; prints the imported names.
    Load {
        #[command(flatten)]
        dir: DataDirArgs,
        /// File or directory; `-` reads an archive from standard input.
        archive: PathBuf,
    },
    /// List names, digests and sizes.
    Ls {
        #[command(flatten)]
        dir: DataDirArgs,
    },
    /// Add a name to an image.
    Tag {
        #[command(flatten)]
        dir: DataDirArgs,
        image: String,
        name: String,
    },
    /// Remove images by name, with the layers that only they use.
    Rm {
        #[command(flatten)]
        dir: DataDirArgs,
        #[arg(required = true)]
        images: Vec<String>,
        /// Remove an image even if a container on this node uses it; the container keeps its layers.
        #[arg(long, short)]
        force: bool,
    },
    /// Remove layers and other data that no image uses.
    Prune {
        #[command(flatten)]
        dir: DataDirArgs,
        /// Also remove all images that no container on this node uses.
        #[arg(long, short)]
        all: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct DataDirArgs {
    /// Data directory of the worker.
    #[arg(long, value_name = "DIR", env = "CLUSTER_WORKER_DATA_DIR", default_value = setup::DATA_DIR)]
    data_dir: PathBuf,
}

impl DataDirArgs {
    fn to_data_dir(&self) -> anyhow::Result<DataDir> {
        Ok(DataDir::new(std::path::absolute(&self.data_dir)?))
    }

    /// Like [`Self::to_data_dir`], but fails if the directory has no image store, so that none is created at a wrong
    /// path.
    fn to_existing_data_dir(&self) -> anyhow::Result<DataDir> {
        let data = self.to_data_dir()?;
        if !data.images_dir().is_dir() {
            let path = data.root().display();
            anyhow::bail!(
                "{path} is not a worker's data directory: set the right one with --data-dir"
            );
        }
        Ok(data)
    }
}

/// Runs the command in this process, or sends it to the worker if one has locked the data directory.
pub(super) fn run(command: ImageCommand) -> anyhow::Result<()> {
    telemetry::init(LogFormat::Text, "warn")?;
    let (data, request) = match command {
        ImageCommand::Load { dir, archive } => {
            let archive = if archive.as_os_str() == "-" {
                stdin_path()?
            } else {
                archive
                    .canonicalize()
                    .map_err(|error| anyhow::anyhow!("opening {}: {error}", archive.display()))?
            };
            // Images may be loaded on a host before it joins.
            (dir.to_data_dir()?, socket::ImageRequest::Load(archive))
        }
        ImageCommand::Ls { dir } => (dir.to_existing_data_dir()?, socket::ImageRequest::List),
        ImageCommand::Tag { dir, image, name } => {
            (dir.to_existing_data_dir()?, socket::ImageRequest::Tag(image, name))
        }
        ImageCommand::Rm { dir, images, force } => {
            (dir.to_existing_data_dir()?, socket::ImageRequest::Remove { images, force })
        }
        ImageCommand::Prune { dir, all } => {
            (dir.to_existing_data_dir()?, socket::ImageRequest::Prune { all })
        }
    };
    let lines = match DataDirLock::acquire(data.root()) {
        Ok(_lock) => {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let store = ImageStore::open(&data.images_dir())?;
            runtime.block_on(socket::execute(&store, &data, request))?
        }
        Err(LockError::InUse { .. }) => send_with_retry(&data, &request)?,
        Err(error) => return Err(error.into()),
    };
    print_lines(&lines)
}

/// Returns a path at which the worker can read this process's standard input. Files and pipes can be opened through
/// `/proc`. For other types, such as the socket that some SSH servers use, a thread copies the input into a pipe.
fn stdin_path() -> anyhow::Result<PathBuf> {
    use std::os::fd::AsRawFd as _;
    use std::os::unix::fs::FileTypeExt as _;
    let input = std::io::stdin();
    if std::io::IsTerminal::is_terminal(&input) {
        anyhow::bail!("standard input is a terminal: use `docker save IMAGE | … image load -`");
    }
    let fd_path = |fd: i32| PathBuf::from(format!("/proc/{}/fd/{fd}", std::process::id()));
    let input_path = fd_path(input.as_raw_fd());
    let kind = std::fs::metadata(&input_path)?.file_type();
    if kind.is_file() || kind.is_fifo() {
        return Ok(input_path);
    }
    let (reader, mut writer) = std::io::pipe()?;
    let pipe_path = fd_path(reader.as_raw_fd());
    // The pipe must stay open until the worker has opened it. This process exits when the worker responds.
    std::mem::forget(reader);
    std::thread::spawn(move || std::io::copy(&mut input.lock(), &mut writer));
    Ok(pipe_path)
}

/// Sends the request to the running worker, with retries: a starting worker holds the lock before it listens.
fn send_with_retry(
    data: &DataDir,
    request: &socket::ImageRequest,
) -> Result<Vec<String>, socket::ImageSocketError> {
    const ATTEMPTS: u32 = 50;
    for _ in 1..ATTEMPTS {
        match socket::send_request(data, request) {
            Err(socket::ImageSocketError::SendRequest { source, .. })
                if matches!(
                    source.kind(),
                    std::io::ErrorKind::NotFound | std::io::ErrorKind::ConnectionRefused
                ) => {}
            result => return result,
        }
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    socket::send_request(data, request)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrong_data_dir_is_rejected_and_not_created() {
        let parent = tempfile::tempdir().unwrap();
        let dir = DataDirArgs { data_dir: parent.path().join("wrong") };
        let error = dir.to_existing_data_dir().unwrap_err().to_string();
        assert!(error.contains("wrong") && error.contains("--data-dir"), "{error}");
        assert!(!parent.path().join("wrong").exists());
    }
}
