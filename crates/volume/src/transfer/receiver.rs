//! Takes in data of volumes that other workers bring. Only what the managers announced, and only into a folder that is
//! nobody's data yet. First comes the image of the tasks that have the data: they go on elsewhere until it is here.

use std::io;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use cluster_pb::dispatcher::v1 as pb;
use tokio::io::AsyncWriteExt as _;

use super::frames;
use super::mtime::Round;
use super::rsync::{begin, end, judge};
use super::sandbox::{Given, TO, rsync};
use super::sender::Opening;
use crate::error::TransferError;
use crate::orders::named;
use crate::storage::file_systems::Form;
use crate::volumes::Volumes;

/// The other worker may receive its instructions first.
const PATIENCE: Duration = Duration::from_secs(10);
/// What rsync on the other side may ask of ours: links are kept, and never followed out of the folder.
const LETTERS: &str = "SlHogDtpAXr";
const OPTIONS: [&str; 6] =
    ["--delete", "--delete-during", "--numeric-ids", "--inplace", "--sparse", "--specials"];

/// Serves the transfer that the connection's first line requests, and sends its result.
pub async fn serve(
    volumes: &Volumes,
    sender: Option<&str>,
    line: &str,
    said: &mut (impl tokio::io::AsyncBufRead + Unpin + Send),
    answers: &mut (impl tokio::io::AsyncWrite + Unpin + Send),
) -> io::Result<()> {
    let result = match serde_json::from_str(line) {
        Ok(opening) => take_as_long_as_wanted(volumes, sender, opening, said, answers).await,
        Err(error) => Err(TransferError::UnknownRequest(error)),
    };
    frames::conclude(answers, &result.err().map(|error| error.to_string()).unwrap_or_default())
        .await
}

/// A connection may stay open long after the machine at its other end has gone.
async fn take_as_long_as_wanted(
    volumes: &Volumes,
    sender: Option<&str>,
    opening: Opening,
    said: &mut (impl tokio::io::AsyncBufRead + Unpin + Send),
    answers: &mut (impl tokio::io::AsyncWrite + Unpin + Send),
) -> Result<(), TransferError> {
    let (ticket, node) = (opening.ticket, volumes.node.name.clone());
    let announced =
        |work: &pb::VolumeWork| work.receive.iter().find(|item| item.ticket == ticket).cloned();
    let mut wanted = volumes.wanted.subscribe();
    let known = wanted.wait_for(|work| announced(work).is_some());
    let known = tokio::time::timeout(PATIENCE, known).await.ok().and_then(Result::ok);
    let item = known.and_then(|work| announced(&work));
    let Some(item) = item else { return Err(TransferError::NotOrdered { node }) };
    if !may_bring(sender, &item) {
        return Err(TransferError::WrongSender { node });
    }
    tokio::select! {
        done = take(volumes, item, opening, said, answers) => done,
        _ = wanted.wait_for(|work| announced(work).is_none()) => Err(TransferError::Cancelled { node }),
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
) -> Result<(), TransferError> {
    let on_node =
        |error| TransferError::OnNode { node: volumes.node.name.clone(), source: Box::new(error) };
    let failed = |error| on_node(TransferError::Io(error));
    for image in &item.images {
        volumes.node.services.pull_image(image).await.map_err(failed)?;
    }
    let Opening { ticket, args, doubtful_since } = opening;
    let claim = Arc::new(volumes.claims.claim(volumes.node.data.part(&named(&item.to)?), ticket));
    let form = Form { size_bytes: item.size_bytes, btrfs: item.btrfs };
    let folder = volumes.open(&claim, form).await.map_err(failed)?;
    let args = checked(args)?;
    let round = Round { copy: claim.copy().to_owned(), folder, doubtful_since };
    begin(&round).await.map_err(failed)?;
    let given = Given { to: Some(&round.folder), ..Given::default() };
    let rsync = rsync(&volumes.node.data, &given).and_then(|mut rsync| {
        let rsync = rsync.args(args).args([".", TO]);
        rsync.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
    });
    let mut rsync = rsync.map_err(TransferError::from_spawn).map_err(on_node)?;
    let (Some(mut hears), Some(mut says)) = (rsync.stdin.take(), rsync.stdout.take()) else {
        return Err(TransferError::RsyncPipes);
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
    judge(&output.map_err(failed)?, is_last).map_err(on_node)?;
    end(&round).await.map_err(failed)
}

/// As far as the path, which is ours to choose.
fn checked(args: Vec<String>) -> Result<Vec<String>, TransferError> {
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
        _ => Err(TransferError::RsyncOptions(options)),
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
