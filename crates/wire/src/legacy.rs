//! Derives facts from messages that released programs send only as text. These texts are part of the protocol.

use cluster_pb::control::v1::NodeImages;
use cluster_pb::types::v1::Task;

use crate::error::{Code, Subject, strip_field};

const IMAGE_ABSENT: &str = "there is no image ";

/// Returns the subject of an error of a manager before 0.4.0, which has none in its metadata.
pub(crate) fn subject(code: Code, message: &str) -> Option<Subject> {
    if let Some(rest) = message.strip_prefix("there is no RPC `") {
        let (path, _) = rest.split_once('`')?;
        return Some(Subject::Rpc(path.rsplit('/').next()?.to_owned()));
    }
    match code {
        Code::NotFound => {
            let rest = message.strip_prefix("this cluster has no ")?;
            let (kind, _) = rest.strip_prefix("such ").unwrap_or(rest).split_once('`')?;
            Some(Subject::Kind(kind.trim_end_matches([':', ' ']).to_owned()))
        }
        Code::NotNow => message.contains("service").then(|| Subject::Kind("service".into())),
        _ => strip_field(message).map(|(field, _)| Subject::Field(field.to_owned())),
    }
}

/// Returns the error of a worker that lacks an image which it was asked to remove. Released clients recognize the case
/// by the beginning of this text, so it is part of the protocol.
pub fn image_absent_error(image: &str) -> String {
    format!("{IMAGE_ABSENT}{image} on this node")
}

/// Whether the node replied with [`image_absent_error`].
pub fn is_image_absent(node: &NodeImages) -> bool {
    node.error.starts_with(IMAGE_ABSENT)
}

/// Whether the restart policy allows no successor of the task. Managers before 0.4.0 report that only as text.
pub fn restarts_exhausted(task: &Task) -> bool {
    task.restarts_exhausted.unwrap_or(task.reason == "restart policy allows no further attempt")
}

/// Removes the output of a failed health check, which follows its exit status, from the message of a task or rollout.
pub fn without_check_output(message: &str) -> &str {
    let ends = ["exit code ", "killed by signal "].into_iter().filter_map(|words| {
        let start = message.find(words)?;
        Some(start + message[start..].find(": ")?)
    });
    ends.min().map_or(message, |end| &message[..end])
}
