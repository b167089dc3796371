//! `cp TASK:PATH PATH|-` and `cp PATH|- TASK:PATH`

mod files;
mod place;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::IsTerminal as _;
use std::path::Path;

use cluster_client::Error;
use cluster_copy::Kind;
use cluster_pb::control::v1::copy_files::Action;
use cluster_pb::control::v1::{PackFiles, UnpackFiles};

use self::files::{Ends, Remote};
use self::place::{CopyPlace, Target, named, names_content, names_folder, target};
use crate::invocation::Invocation;

const OPEN: [&str; 4] = ["/dev/std", "/dev/fd/", "/proc/self/fd/", "/proc/thread-self/fd/"];

#[derive(Debug, clap::Args)]
#[command(
    override_usage = "clusterctl cp [OPTIONS] TASK:PATH PATH|-\n       clusterctl cp [OPTIONS] PATH|- TASK:PATH",
    after_help = "A folder is copied with its content: into the destination if that folder exists, \
                  otherwise to that name. FOLDER/. copies only the content. - is a tar archive on \
                  standard input or output. Paths in a container begin at its root. Write ./ or / \
                  before a local path that contains a colon."
)]
pub struct Args {
    /// Source; TASK as for `clusterctl exec`
    #[arg(value_name = "FROM")]
    from: CopyPlace,

    /// Destination
    #[arg(value_name = "TO")]
    to: CopyPlace,

    /// Keep numeric user and group ids; otherwise files in a container belong to root, and local
    /// files to you
    #[arg(long, short)]
    archive: bool,

    /// Follow FROM if it is a symbolic link
    #[arg(long, short = 'L')]
    follow_link: bool,

    /// Do not report what was left out, such as sockets
    #[arg(long, short)]
    quiet: bool,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let said = match (&args.from, &args.to) {
        (CopyPlace::Task { task, path }, to) if !matches!(to, CopyPlace::Task { .. }) => {
            out(args, &mut Remote::new(invocation.client()?, task), path, to).await
        }
        (from, CopyPlace::Task { task, path }) if !matches!(from, CopyPlace::Task { .. }) => {
            into(args, &mut Remote::new(invocation.client()?, task), from, path).await
        }
        (CopyPlace::Task { .. }, _) => Err(Error::usage("both are in tasks")
            .hint("copy through a pipe: clusterctl cp ONE:PATH - | clusterctl cp - OTHER:FOLDER")),
        _ => {
            Err(Error::usage("neither is in a task")
                .hint("name one TASK:PATH, for example web.1:/srv"))
        }
    }?;
    if !said.is_empty() && !args.quiet {
        invocation.printer.say(&said);
    }
    Ok(())
}

async fn out(
    args: &Args,
    remote: &mut Remote,
    path: &str,
    to: &CopyPlace,
) -> Result<String, Error> {
    let pack = |name: String| {
        Action::Pack(PackFiles { path: path.to_owned(), name, follow: args.follow_link })
    };
    let CopyPlace::Here(to) = to else {
        if std::io::stdout().is_terminal() {
            return Err(
                Error::usage("standard output is a terminal").hint("pipe the archive to tar x")
            );
        }
        return remote.copy(pack(named(path)), Ends::archive_out()).await;
    };
    let found = Kind::of(Path::new(to));
    // Only a folder can become one.
    if found == Kind::Nothing
        && names_folder(to)
        && (names_content(to) || remote.look(path).await?.kind != Kind::Folder)
    {
        return Err(Error::refused(format!("there is no folder {to}")));
    }
    let Target { folder, name } = target(path, &written_here(to, found)?, found);
    remote.copy(pack(name), Ends::unpacked(folder.into(), args.archive)?).await
}

async fn into(
    args: &Args,
    remote: &mut Remote,
    from: &CopyPlace,
    path: &str,
) -> Result<String, Error> {
    let unpack = |folder: String| Action::Unpack(UnpackFiles { folder, owners: args.archive });
    let CopyPlace::Here(from) = from else {
        if std::io::stdin().is_terminal() {
            return Err(
                Error::usage("standard input is a terminal").hint("pipe an archive of tar c here")
            );
        }
        return remote.copy(unpack(path.to_owned()), Ends::archive_in()).await;
    };
    // A link that leads nowhere can be copied, too.
    let source = if args.follow_link { fs::metadata(from) } else { fs::symlink_metadata(from) };
    let Ok(source) = source else {
        return Err(Error::refused(format!("there is no {from}")));
    };
    let found = remote.look(path).await?;
    if source.is_dir() && found.kind == Kind::File {
        return Err(Error::refused(format!("{path} is a file, and {from} is a folder")));
    }
    // Only a folder can become one.
    if found.kind == Kind::Nothing
        && names_folder(path)
        && (names_content(path) || !source.is_dir())
    {
        return Err(Error::refused(format!("the container has no folder {path}")));
    }
    let Target { folder, name } = target(&with_a_name(from), &found.path, found.kind);
    remote.copy(unpack(folder), Ends::packed(from.into(), name.into(), args.follow_link)?).await
}

/// The path under which something is written here: where it leads, if it is a link.
fn written_here(to: &str, found: Kind) -> Result<String, Error> {
    if found == Kind::Folder {
        return Ok(to.to_owned());
    }
    // A link of the system's own, such as /dev/stdout, leads to what is open, and not to a name for it.
    if found == Kind::File && OPEN.iter().any(|place| to.starts_with(place)) {
        return Err(Error::refused(format!("{to} is no place for a file"))
            .hint("write - for an archive on standard output"));
    }
    let end = cluster_copy::end_of_links(Path::new(to)).map_err(|error| Error::caused(&error))?;
    let no_text = |_| Error::refused(format!("{to} leads to a path that is no text"));
    end.into_os_string().into_string().map_err(no_text)
}

/// `..` stands for a folder whose name only the absolute path shows.
fn with_a_name(from: &str) -> String {
    let whole = Path::new(from).ends_with("..").then(|| std::path::absolute(from).ok());
    let whole = whole.flatten().and_then(|path| path.into_os_string().into_string().ok());
    whole.unwrap_or_else(|| from.to_owned())
}
