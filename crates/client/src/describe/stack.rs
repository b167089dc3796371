//! Phrases about the deploys and the required isolation of a stack.

use cluster_pb::control::v1::{RequiredIsolation, StackDeploy, StackSource};

const SHORT_COMMIT_DIGITS: usize = 10;

/// Returns a phrase such as `by ana`.
pub fn describe_deployer(deploy: &StackDeploy) -> String {
    match deploy.proposed_by.as_str() {
        "" => format!("by {}", deploy.user),
        author => format!("proposed by {author} and approved by {}", deploy.user),
    }
}

/// Returns a phrase such as `commit 3cae885aa1`, if the files came from a Git repository.
pub fn describe_commit(source: &StackSource) -> Option<String> {
    let commit: String = source.git_commit.chars().take(SHORT_COMMIT_DIGITS).collect();
    let changes = if source.has_uncommitted_changes { " with uncommitted changes" } else { "" };
    (!commit.is_empty()).then(|| format!("commit {commit}{changes}"))
}

/// Returns a phrase such as `the runtime runsc`, if any isolation is required.
pub fn describe_isolation(isolation: &RequiredIsolation) -> Option<String> {
    match (isolation.runtime.as_str(), isolation.user_namespace) {
        ("", false) => None,
        ("", true) => Some("a user namespace".to_owned()),
        (runtime, false) => Some(format!("the runtime {runtime}")),
        (runtime, true) => Some(format!("the runtime {runtime} and a user namespace")),
    }
}

/// Returns the predicate of a sentence about a service that differs from its stack's latest deploy.
pub fn describe_drift(drift: &cluster_pb::control::v1::get_stack_response::Drift) -> String {
    let facts = [
        drift.removed.then(|| "was removed after this deploy".to_owned()),
        drift.rolled_back.then(|| "failed with this deploy, and was rolled back".to_owned()),
        (!drift.fields.is_empty())
            .then(|| format!("was changed after this deploy: {}", drift.fields.join(", "))),
    ];
    Vec::from_iter(facts.into_iter().flatten()).join("; it ")
}
