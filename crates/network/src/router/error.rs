//! Errors of the router.

use std::io;

use super::desired_state::RouterStateError;
use crate::kernel::nft;

/// A failure to apply the router's desired state.
#[derive(Debug, thiserror::Error)]
pub enum RouterError {
    #[error("the desired network configuration is invalid")]
    InvalidState(#[from] RouterStateError),
    #[error("cannot set up the router of this node: {step}")]
    Setup {
        step: &'static str,
        #[source]
        source: io::Error,
    },
    #[error("cannot load the firewall rules of the {namespace}")]
    Firewall {
        namespace: &'static str,
        #[source]
        source: nft::NftError,
    },
    #[error("cannot connect task {task}: {step}")]
    Task {
        task: String,
        step: &'static str,
        #[source]
        source: io::Error,
    },
}

impl RouterError {
    /// Formats the error and its direct cause on one line.
    pub(super) fn format_with_cause(&self) -> String {
        match std::error::Error::source(self) {
            Some(cause) => format!("{self}: {cause}"),
            None => self.to_string(),
        }
    }
}

pub(super) fn setup_error(step: &'static str) -> impl FnOnce(io::Error) -> RouterError {
    move |source| RouterError::Setup { step, source }
}

pub(super) fn task_error(task: &str, step: &'static str) -> impl FnOnce(io::Error) -> RouterError {
    let task = task.to_owned();
    move |source| RouterError::Task { task, step, source }
}
