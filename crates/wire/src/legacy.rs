//! Parses information that released versions send only as message text. These texts are part of the protocol.

use cluster_pb::control::v1::NodeImages;
use cluster_pb::types::v1::Task;

use crate::error::{Code, ErrorSubject};

const IMAGE_ABSENT_PREFIX: &str = "there is no image ";

/// Parses the subject from an error message. Managers before 0.4.0 do not send it in the metadata.
pub(crate) fn parse_error_subject(code: Code, message: &str) -> Option<ErrorSubject> {
    if let Some(rest) = message.strip_prefix("there is no RPC `") {
        let (path, _) = rest.split_once('`')?;
        return Some(ErrorSubject::Rpc(path.rsplit('/').next()?.to_owned()));
    }
    match code {
        Code::NotFound => {
            let rest = message.strip_prefix("this cluster has no ")?;
            let (kind, _) = rest.strip_prefix("such ").unwrap_or(rest).split_once('`')?;
            Some(ErrorSubject::Kind(kind.trim_end_matches([':', ' ']).to_owned()))
        }
        Code::NotNow => message.contains("service").then(|| ErrorSubject::Kind("service".into())),
        _ => split_field_prefix(message).map(|(field, _)| ErrorSubject::Field(field.to_owned())),
    }
}

/// Splits a message of [`crate::ApiError::invalid_field`] into the field and the problem. Prefer [`ErrorSubject::Field`],
/// which does not depend on the text.
pub fn split_field_error(message: &str) -> Option<(&str, &str)> {
    let (field, rest) = split_field_prefix(message)?;
    Some((field, rest.strip_prefix(": ")?))
}

/// Splits any message that begins with a field, such as that of [`Code::Immutable`], into the field and the rest.
pub fn split_field_prefix(message: &str) -> Option<(&str, &str)> {
    message.strip_prefix("field `")?.split_once('`')
}

/// Returns the error that a worker reports when it does not have the image to be removed. Released clients recognize
/// this case by the prefix of the text, so the text is part of the protocol.
pub fn image_absent_error(image: &str) -> String {
    format!("{IMAGE_ABSENT_PREFIX}{image} on this node")
}

/// Whether the node replied with [`image_absent_error`].
pub fn is_image_absent(node: &NodeImages) -> bool {
    node.error.starts_with(IMAGE_ABSENT_PREFIX)
}

/// Whether the restart policy allows no replacement for the task. Managers before 0.4.0 report this only as text.
pub fn restarts_exhausted(task: &Task) -> bool {
    task.restarts_exhausted.unwrap_or(task.reason == "restart policy allows no further attempt")
}

/// Removes the output of a failed health check, which follows its exit status, from the message of a task or rollout.
pub fn strip_health_check_output(message: &str) -> &str {
    let ends = ["exit code ", "killed by signal "].into_iter().filter_map(|marker| {
        let start = message.find(marker)?;
        Some(start + message[start..].find(": ")?)
    });
    ends.min().map_or(message, |end| &message[..end])
}
