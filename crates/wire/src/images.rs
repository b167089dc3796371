//! The reply of a worker that lacks an image which it was asked to remove.
//!
//! The reply has no field for this case, and released workers and clients recognize it by the beginning of the error.
//! That text is therefore part of the protocol, and only this module knows it.

use cluster_pb::control::v1::NodeImages;

const ABSENT_PREFIX: &str = "there is no image ";

/// Returns the error that a worker sends if it does not have the image.
pub fn absent_error(image: &str) -> String {
    format!("{ABSENT_PREFIX}{image} on this node")
}

/// Whether the node replied with [`absent_error`].
pub fn is_absent(node: &NodeImages) -> bool {
    node.error.starts_with(ABSENT_PREFIX)
}
