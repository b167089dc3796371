//! `cp TASK:PATH PATH|-` and `cp PATH|- TASK:PATH`

mod location;
#[cfg(test)]
mod tests;
mod transfer;

use std::fs;
use std::io::{ErrorKind, IsTerminal as _};
use std::path::Path;

use cluster_client::Error;
use cluster_copy::PathKind;
use cluster_pb::control::v1::copy_files::Action;
use cluster_pb::control::v1::{PackFiles, UnpackFiles};

use self::location::{
    CopyLocation, UnpackTarget, base_name, is_dir_content, requires_dir, unpack_target,
};
use self::transfer::{LocalEndpoint, RemoteContainer};
use crate::invocation::Invocation;

/// Path prefixes of the kernel's links to open file descriptors.
const FD_LINK_PREFIXES: [&str; 4] =
    ["/dev/std", "/dev/fd/", "/proc/self/fd/", "/proc/thread-self/fd/"];

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "clusterctl cp [OPTIONS] TASK:PATH PATH|-\n       clusterctl cp [OPTIONS] PATH|- TASK:PATH",
    after_help = "A directory is copied with its content: into the destination if that directory exists, \
                  otherwise to that name. DIR/. copies only the content. - is a tar archive on \
                  standard input or output. Paths in a container begin at its root. Write ./ or / \
                  before a local path that contains a colon."
)]
pub struct CpArgs {
    /// Source; TASK as for `clusterctl exec`
    #[arg(value_name = "FROM")]
    from: CopyLocation,

    /// Destination
    #[arg(value_name = "TO")]
    to: CopyLocation,

    /// Keep numeric user and group ids; otherwise files in a container belong to root, and local
    /// files to you
    #[arg(long, short)]
    archive: bool,

    /// Follow FROM if it is a symbolic link
    #[arg(long, short = 'L')]
    follow_link: bool,

    /// Do not report skipped files, such as sockets
    #[arg(long, short)]
    quiet: bool,
}

pub async fn run(args: &CpArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let warnings = match (&args.from, &args.to) {
        (CopyLocation::Task { task, path }, to) if !matches!(to, CopyLocation::Task { .. }) => {
            copy_from_task(args, &mut RemoteContainer::new(invocation.client()?, task), path, to)
                .await
        }
        (from, CopyLocation::Task { task, path }) if !matches!(from, CopyLocation::Task { .. }) => {
            copy_to_task(args, &mut RemoteContainer::new(invocation.client()?, task), from, path)
                .await
        }
        (CopyLocation::Task { .. }, _) => Err(Error::usage("both are in tasks").hint(
            "copy through a pipe: clusterctl cp ONE:PATH - | clusterctl cp - OTHER:DIRECTORY",
        )),
        _ => {
            Err(Error::usage("neither is in a task")
                .hint("name one TASK:PATH, for example web.1:/srv"))
        }
    }?;
    if !warnings.is_empty() && !args.quiet {
        invocation.printer.message(&warnings);
    }
    Ok(())
}

/// Copies `path` out of the container. Returns the warnings of a successful copy.
async fn copy_from_task(
    args: &CpArgs,
    container: &mut RemoteContainer,
    path: &str,
    to: &CopyLocation,
) -> Result<String, Error> {
    let pack_action = |name: String| {
        Action::Pack(PackFiles { path: path.to_owned(), name, follow: args.follow_link })
    };
    let CopyLocation::Local(to) = to else {
        if std::io::stdout().is_terminal() {
            return Err(
                Error::usage("standard output is a terminal").hint("pipe the archive to tar x")
            );
        }
        return container.copy(pack_action(base_name(path)), LocalEndpoint::stdout()).await;
    };
    let dest_kind = PathKind::from_path(Path::new(to));
    // A missing destination that ends in `/` is created only if the source is a directory.
    if dest_kind == PathKind::Missing
        && requires_dir(to)
        && (is_dir_content(to) || container.stat(path).await?.kind != PathKind::Directory)
    {
        return Err(Error::refused(format!("there is no directory {to}")));
    }
    let UnpackTarget { dir: target_dir, name } =
        unpack_target(path, &resolve_local_dest(to, dest_kind)?, dest_kind);
    container
        .copy(pack_action(name), LocalEndpoint::unpack_into(target_dir.into(), args.archive)?)
        .await
}

/// Copies `from` to `path` in the container. Returns the warnings of a successful copy.
async fn copy_to_task(
    args: &CpArgs,
    container: &mut RemoteContainer,
    from: &CopyLocation,
    path: &str,
) -> Result<String, Error> {
    let unpack_action =
        |dir: String| Action::Unpack(UnpackFiles { folder: dir, owners: args.archive });
    let CopyLocation::Local(from) = from else {
        if std::io::stdin().is_terminal() {
            return Err(
                Error::usage("standard input is a terminal").hint("pipe an archive of tar c here")
            );
        }
        return container.copy(unpack_action(path.to_owned()), LocalEndpoint::stdin()).await;
    };
    // Without `--follow-link`, a dangling symlink can be copied too.
    let source_metadata =
        if args.follow_link { fs::metadata(from) } else { fs::symlink_metadata(from) };
    let source_metadata = source_metadata.map_err(|error| {
        Error::refused(match error.kind() {
            ErrorKind::NotFound => {
                format!("cannot copy {from}: there is no such file or directory")
            }
            _ => format!("cannot copy {from}: {error}"),
        })
    })?;
    let dest = container.stat(path).await?;
    if source_metadata.is_dir() && dest.kind == PathKind::File {
        return Err(Error::refused(format!("{path} is a file, and {from} is a directory")));
    }
    // A missing destination that ends in `/` is created only if the source is a directory.
    if dest.kind == PathKind::Missing
        && requires_dir(path)
        && (is_dir_content(path) || !source_metadata.is_dir())
    {
        return Err(Error::refused(format!("the container has no directory {path}")));
    }
    let UnpackTarget { dir: target_dir, name } =
        unpack_target(&absolutize_dot_dot(from), &dest.path, dest.kind);
    container
        .copy(
            unpack_action(target_dir),
            LocalEndpoint::pack_from(from.into(), name.into(), args.follow_link)?,
        )
        .await
}

/// Returns the local path to write to. Symlinks are resolved unless the destination is a directory.
fn resolve_local_dest(to: &str, dest_kind: PathKind) -> Result<String, Error> {
    if dest_kind == PathKind::Directory {
        return Ok(to.to_owned());
    }
    // A link such as /dev/stdout refers to an open file descriptor, not to a file that may be replaced by name.
    if dest_kind == PathKind::File && FD_LINK_PREFIXES.iter().any(|prefix| to.starts_with(prefix)) {
        return Err(Error::refused(format!("{to} is no place for a file"))
            .hint("write - for an archive on standard output"));
    }
    let resolved =
        cluster_copy::resolve_symlinks(Path::new(to)).map_err(|error| Error::caused(&error))?;
    let not_utf8 = |_| Error::refused(format!("{to} leads to a path that is no text"));
    resolved.into_os_string().into_string().map_err(not_utf8)
}

/// Makes a path that ends in `..` absolute. The copy is named after its source directory, and a relative path such as
/// `..` does not contain that name.
fn absolutize_dot_dot(from: &str) -> String {
    let absolute = Path::new(from).ends_with("..").then(|| std::path::absolute(from).ok());
    let absolute = absolute.flatten().and_then(|path| path.into_os_string().into_string().ok());
    absolute.unwrap_or_else(|| from.to_owned())
}
