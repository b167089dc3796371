//! Takes in data of volumes that other workers bring. Only what the managers announced, and only into a folder that is
//! nobody's data yet. First comes the image of the tasks that have the data: they go on elsewhere until it is here.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cluster_daemon::chain;
use cluster_pb::dispatcher::v1 as pb;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixListener;

use super::Volumes;
use super::age::Round;
use super::copies::Copies;
use super::enclosed::{Given, TO, rsync};
use super::file_systems::Form;
use super::frames;
use super::holding::Holder;
use super::rounds::Connection;
use super::sending::{NO_RSYNC, Opening, begin, end, judge, open};
use crate::assignments::copy_from_pb;
use crate::images;
use crate::logs::{Logs, last_lines};

/// The other worker may receive its instructions first.
const PATIENCE: Duration = Duration::from_secs(10);
const OPENING_MAX: u64 = 64 << 10;
/// What rsync on the other side may ask of ours: links are kept, and never followed out of the folder.
const LETTERS: &str = "SlHogDtpAXr";
const OPTIONS: [&str; 6] =
    ["--delete", "--delete-during", "--numeric-ids", "--inplace", "--sparse", "--specials"];

/// Serves all that other workers bring, their last lines too. Does not end but for an error.
pub async fn run(volumes: Arc<Volumes>, copies: Arc<Copies>, logs: Arc<Logs>) -> io::Result<()> {
    let socket = volumes.node.data.worker_socket();
    let _ = fs::remove_file(&socket);
    let listener = UnixListener::bind(&socket)?;
    fs::set_permissions(&socket, fs::Permissions::from_mode(0o600))?;
    loop {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            // For example, the process is out of file descriptors for a moment.
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection for volume data");
                tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                continue;
            }
        };
        let (copies, logs) = (copies.clone(), logs.clone());
        tokio::spawn(async move {
            let served = match Opened::read(stream).await {
                Ok(opened) if opened.line == last_lines::OPENING => {
                    if let Opened { sender: Some(sender), mut stream, .. } = opened
                        && let Err(error) = logs.kept.receive(&sender, &mut stream).await
                    {
                        tracing::debug!(node_id = sender, %error, "last lines broke off");
                    }
                    return;
                }
                // The other worker left without a word.
                Ok(opened) if opened.line.is_empty() => return,
                Ok(opened) => copies.serve_opened(opened).await,
                Err(error) => Err(error),
            };
            if let Err(error) = served {
                tracing::warn!(%error, "data of a volume broke off on its way here");
            }
        });
    }
}

/// A connection of another worker, after the line that says what it wants.
pub(super) struct Opened<C> {
    sender: Option<String>,
    line: String,
    stream: BufReader<C>,
}

impl<C: Connection> Opened<C> {
    pub(super) async fn read(stream: C) -> io::Result<Self> {
        let (mut stream, mut line) = (BufReader::new(stream), String::new());
        (&mut stream).take(OPENING_MAX).read_line(&mut line).await?;
        // Before it the mesh names who comes, unless that process is of an earlier release.
        let mut sender = None;
        if !line.starts_with('{') {
            sender = Some(line.trim_end().to_owned());
            line.clear();
            (&mut stream).take(OPENING_MAX).read_line(&mut line).await?;
        }
        Ok(Self { sender, line, stream })
    }
}

pub(super) async fn serve(holder: &Holder, opened: Opened<impl Connection>) -> io::Result<()> {
    let (volumes, Opened { sender, line, stream }) = (&*holder.volumes, opened);
    let (said, mut answers) = tokio::io::split(stream);
    let mut said = BufReader::new(said);
    if let Ok(call) = serde_json::from_str(&line) {
        return holder.serve(sender.as_deref(), call, &mut said, &mut answers).await;
    }
    let word = match serde_json::from_str(&line) {
        Ok(opening) => {
            let sender = sender.as_deref();
            take_as_long_as_wanted(volumes, sender, opening, &mut said, &mut answers).await
        }
        Err(error) => {
            Err(format!("the other worker says what this release does not know: {error}"))
        }
    };
    frames::conclude(&mut answers, &word.err().unwrap_or_default()).await
}

/// A connection may stay open long after the machine at its other end has gone.
async fn take_as_long_as_wanted(
    volumes: &Volumes,
    sender: Option<&str>,
    opening: Opening,
    said: &mut (impl tokio::io::AsyncBufRead + Unpin + Send),
    answers: &mut (impl tokio::io::AsyncWrite + Unpin + Send),
) -> Result<(), String> {
    let ticket = opening.ticket;
    let announced =
        |work: &pb::VolumeWork| work.receive.iter().find(|item| item.ticket == ticket).cloned();
    let mut wanted = volumes.wanted.subscribe();
    let known = wanted.wait_for(|work| announced(work).is_some());
    let known = tokio::time::timeout(PATIENCE, known).await.ok().and_then(Result::ok);
    let item = known.and_then(|work| announced(&work));
    let item =
        item.ok_or_else(|| format!("{} was not told to take in this data", volumes.node.name))?;
    if !may_bring(sender, &item) {
        return Err(format!(
            "{} was told to take in this data from another node",
            volumes.node.name
        ));
    }
    tokio::select! {
        done = take(volumes, item, opening, said, answers) => done,
        _ = wanted.wait_for(|work| announced(work).is_none()) => {
            Err(format!("{} is no longer told to take in this data", volumes.node.name))
        }
    }
}

/// Managers and traffic processes of earlier releases do not name the sender: then the ticket has to do.
fn may_bring(sender: Option<&str>, item: &pb::ReceivePart) -> bool {
    item.from_node_id.is_empty() || sender.is_none_or(|sender| sender == item.from_node_id)
}

async fn take(
    volumes: &Volumes,
    item: pb::ReceivePart,
    opening: Opening,
    said: &mut (impl tokio::io::AsyncBufRead + Unpin + Send),
    answers: &mut (impl tokio::io::AsyncWrite + Unpin + Send),
) -> Result<(), String> {
    for image in &item.images {
        images::fetch(&*volumes.node.parts.images, image)
            .await
            .map_err(|why| format!("on {}: {why}", volumes.node.name))?;
    }
    let Opening { ticket, args, doubtful_since } = opening;
    let (copy, size_bytes) = (item.to.ok_or("the managers named no copy")?, item.size_bytes);
    let claim =
        Arc::new(volumes.claims.claim(volumes.node.data.part(&copy_from_pb(copy)?), ticket));
    let folder = open(volumes, &claim, Form { size_bytes, btrfs: item.btrfs }).await;
    let folder = folder.map_err(|error| format!("on {}: {error}", volumes.node.name))?;
    let failed = |error: io::Error| format!("on {}: {}", volumes.node.name, chain(&error));
    let args = checked(args)?;
    let round = Round { copy: claim.copy().to_owned(), folder, doubtful_since };
    begin(&round).await.map_err(failed)?;
    let given = Given { to: Some(&round.folder), ..Given::default() };
    let rsync = rsync(&volumes.node.data, &given).and_then(|mut rsync| {
        let rsync = rsync.args(args).args([".", TO]);
        rsync.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
    });
    let mut rsync = rsync.map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => format!("on {}: {NO_RSYNC}", volumes.node.name),
        _ => failed(error),
    })?;
    let (Some(mut hears), Some(mut says)) = (rsync.stdin.take(), rsync.stdout.take()) else {
        return Err("rsync has no ends".to_owned());
    };
    let hear = async {
        let _ = tokio::io::copy_buf(said, &mut hears).await;
        let _ = hears.shutdown().await;
        drop(hears);
    };
    let say = frames::wrap(&mut says, answers);
    let ended = rsync.wait_with_output();
    let carry = async { tokio::join!(say, ended) };
    tokio::pin!(hear, carry);
    let (said, output) = tokio::select! {
        done = &mut carry => done,
        () = &mut hear => carry.await,
    };
    said.map_err(failed)?;
    // Files that vanished meanwhile are reported at this end, too.
    let is_last = doubtful_since.is_none();
    judge(&output.map_err(failed)?, is_last)
        .map_err(|said| format!("on {}: {said}", volumes.node.name))?;
    end(&round).await.map_err(failed)
}

/// As far as the path, which is ours to choose.
fn checked(args: Vec<String>) -> Result<Vec<String>, String> {
    let options: Vec<String> = args.into_iter().take_while(|arg| arg != ".").collect();
    let is_known = |arg: &String| {
        let letters = arg.strip_prefix('-').filter(|rest| !rest.starts_with('-'));
        // Behind `e` it says what it understands.
        let letters = letters.and_then(|letters| letters.split('e').next());
        letters.is_some_and(|letters| letters.chars().all(|letter| LETTERS.contains(letter)))
            || OPTIONS.contains(&arg.as_str())
    };
    match options.split_first() {
        Some((first, others)) if first == "--server" && others.iter().all(is_known) => Ok(options),
        _ => Err(format!("rsync is not started with {}", options.join(" "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_node_that_was_told_brings_data() {
        let told = |from: &str| pb::ReceivePart { from_node_id: from.into(), ..Default::default() };
        assert!(may_bring(Some("a"), &told("a")) && !may_bring(Some("b"), &told("a")));
        assert!(may_bring(None, &told("a")) && may_bring(Some("b"), &told("")), "earlier releases");
    }

    #[test]
    fn rsync_gets_no_other_task_than_to_take_in() {
        let checked = |args: &str| checked(args.split(' ').map(str::to_owned).collect());
        let usual = "--server -SlHogDtpAXre.iLsfxCIvu --delete --numeric-ids --inplace . /etc";
        assert_eq!(checked(usual).expect("as it comes").len(), 5);
        for other in [
            "",
            ".",
            "-logDtpr . /",
            "--server --sender -r . /",
            "--server -r --log-file=/x . /",
            "--server -rK . /",
        ] {
            checked(other).expect_err(other);
        }
    }
}
