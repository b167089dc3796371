//! What went wrong, as clients see it: a stable code, a gRPC code, a sentence, a hint.
//!
//! One table; each code has a heading in docs/errors.md, and a test pairs the two.

use std::borrow::Cow;

use cluster_model::Refusal;
use cluster_model::validate::Invalid;
use tonic::metadata::MetadataValue;
use tonic::{Code as Grpc, Status};

const CODE_KEY: &str = "cluster-error-code";
const HINT_KEY: &str = "cluster-error-hint";
const NO_RPC: &str = "there is no RPC ";
const HAS_NO: &str = "this cluster has no ";

macro_rules! codes {
    ($($name:ident = $text:literal, $grpc:ident, $retry:literal, $hint:literal;)*) => {
        /// A stable error code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Code { $($name,)* }

        impl Code {
            /// All codes, in the order of their numbers.
            pub const ALL: &'static [Code] = &[$(Code::$name,)*];

            pub fn as_str(self) -> &'static str {
                match self { $(Code::$name => $text,)* }
            }

            pub fn grpc(self) -> Grpc {
                match self { $(Code::$name => Grpc::$grpc,)* }
            }

            /// Whether the same request may succeed later without being changed.
            pub fn is_retryable(self) -> bool {
                match self { $(Code::$name => $retry,)* }
            }

            /// What to do next; empty when the message says it all.
            pub fn hint(self) -> &'static str {
                match self { $(Code::$name => $hint,)* }
            }
        }
    };
}

codes! {
    Internal = "E0001", Internal, false, "this is a defect; the manager's log has the details";
    InvalidField = "E0101", InvalidArgument, false, "";
    NotFound = "E0102", NotFound, false, "list what there is with `clusterctl service ls`, `node ls`, `network ls`, `volume ls` or `secret ls`";
    NameTaken = "E0103", AlreadyExists, false, "choose another name, or update or remove the one that has it";
    PortTaken = "E0104", AlreadyExists, false, "publish another port, or let the managers choose with `--publish TARGET`";
    VersionMoved = "E0105", Aborted, false, "read the object again and repeat the change";
    Immutable = "E0106", InvalidArgument, false, "remove the object and create it anew";
    NoFreePort = "E0107", ResourceExhausted, true, "publish a fixed port, or remove services that publish one";
    NodeReady = "E0108", FailedPrecondition, false, "`clusterctl node drain NODE`, stop its worker, then remove it; or use --force";
    Bootstrapped = "E0109", FailedPrecondition, false, "";
    Ambiguous = "E0110", InvalidArgument, false, "give more characters of the id, or the exact name";
    TooLarge = "E0111", InvalidArgument, false, "";
    NotNow = "E0112", FailedPrecondition, false, "`clusterctl service inspect SERVICE` shows where the service stands";
    QuorumAtRisk = "E0113", FailedPrecondition, true, "`clusterctl manager ls` shows which managers are heard";
    NetworkInUse = "E0114", FailedPrecondition, false, "`clusterctl service update --network-rm` takes a service out of it";
    FileInUse = "E0115", FailedPrecondition, false, "`clusterctl service update --secret-rm` or `--config-rm` takes it from a service; `alert rm` or `log-target rm` removes a target";
    VolumeInUse = "E0116", FailedPrecondition, false, "`clusterctl service rm` or `service update --mount-rm` lets go of it";
    HasData = "E0117", FailedPrecondition, false, "move it away with `clusterctl volume move`, or use --force to give it up; only what has a second copy or a backup comes back";
    NoCertificate = "E0201", Unauthenticated, false, "use a context of this cluster (`clusterctl context ls`)";
    WrongRole = "E0202", PermissionDenied, false, "this certificate's role may not make this call";
    WrongToken = "E0203", Unauthenticated, false, "get the present token with `clusterctl cluster token --role worker|manager`";
    ClockOff = "E0204", FailedPrecondition, false, "set this machine's clock, for example with NTP, and try again";
    Removed = "E0205", PermissionDenied, false, "this node was removed from the cluster; keep the data folder, because a worker's holds its volumes: move it aside, join again with an empty data folder and a token, and import the data with `clusterctl volume create --from`";
    CaNotNow = "E0206", FailedPrecondition, false, "`clusterctl cluster ca info` shows where the change of the CA stands";
    NotLocked = "E0207", FailedPrecondition, false, "`clusterctl cluster autolock on` locks the managers";
    TooLate = "E0208", PermissionDenied, false, "keep the data folder, because it holds the node's volumes: move it aside, remove the node, join again with an empty data folder and a token, and import the data with `clusterctl volume create --from`";
    Revoked = "E0209", PermissionDenied, false, "ask another administrator for a new context (`clusterctl context create`), or import a manager's admin.json";
    NoLeader = "E0301", Unavailable, true, "the managers have no leader: more than half of them must run and reach each other";
    UnknownOutcome = "E0302", DeadlineExceeded, false, "the change may or may not have happened; look before repeating it";
    Stopping = "E0303", Unavailable, true, "this manager is stopping; ask another";
    Busy = "E0304", ResourceExhausted, true, "the manager has too much to do; try again shortly";
    NotUnderstood = "E0310", FailedPrecondition, false, "finish the upgrade of all managers first (docs/upgrades.md), or remove the one that is gone";
    OlderWorker = "E0311", FailedPrecondition, false, "upgrade that worker (docs/upgrades.md)";
    OlderManager = "E0312", Unimplemented, false, "upgrade the managers first (docs/upgrades.md)";
}

/// What lists the objects of a kind, by the word that messages have for it.
pub const LISTS: [(&str, &str); 13] = [
    ("config", "clusterctl config ls"),
    ("manager", "clusterctl manager ls"),
    ("network", "clusterctl network ls"),
    ("node", "clusterctl node ls"),
    ("part of a volume", "clusterctl volume ls"),
    ("registry login", "clusterctl registry ls"),
    ("route", "clusterctl route ls"),
    ("secret", "clusterctl secret ls"),
    ("service", "clusterctl service ls"),
    ("service or task", "clusterctl service ls"),
    ("task", "clusterctl service ps SERVICE"),
    ("user", "clusterctl context users"),
    ("volume", "clusterctl volume ls"),
];

/// A failure ready to be sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Failure {
    pub code: Code,
    pub message: String,
}

impl Failure {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    pub fn not_found(kind: &str, name: &str) -> Self {
        let shown: String = name.chars().take(80).collect();
        Self::new(Code::NotFound, format!("{HAS_NO}{kind} `{shown}`"))
    }

    /// What to do next; empty when the message says it all.
    fn hint(&self) -> Cow<'static, str> {
        let list = self.missing_kind().and_then(|kind| LISTS.iter().find(|(of, _)| *of == kind));
        match list {
            Some((_, command)) => format!("`{command}` lists what there is").into(),
            None => self.code.hint().into(),
        }
    }

    /// Said here, or by `apply`.
    fn missing_kind(&self) -> Option<&str> {
        let missing = self.message.strip_prefix(HAS_NO).filter(|_| self.code == Code::NotFound)?;
        let (kind, _) = missing.strip_prefix("such ").unwrap_or(missing).split_once('`')?;
        Some(kind.trim_end_matches([':', ' ']))
    }
}

impl From<Invalid> for Failure {
    fn from(invalid: Invalid) -> Self {
        Failure::new(Code::InvalidField, invalid.to_string())
    }
}

impl From<crate::DecodeError> for Failure {
    fn from(error: crate::DecodeError) -> Self {
        Failure::new(Code::InvalidField, error.to_string())
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        let code = match &refusal {
            Refusal::NotFound { .. } => Code::NotFound,
            Refusal::NameTaken { .. } => Code::NameTaken,
            Refusal::IdTaken(_) => Code::Internal,
            Refusal::PortTaken { .. } => Code::PortTaken,
            Refusal::RouteTaken { .. } => Code::NameTaken,
            Refusal::RoutesNeedPort { .. } | Refusal::PortServesRoutes { .. } => Code::PortTaken,
            Refusal::NoFreePort => Code::NoFreePort,
            Refusal::VersionMoved { .. } => Code::VersionMoved,
            Refusal::Immutable { .. } => Code::Immutable,
            Refusal::Invalid(_) => Code::InvalidField,
            Refusal::NodeReady { .. } => Code::NodeReady,
            Refusal::NotNow(_) => Code::NotNow,
            Refusal::NetworkInUse { .. } => Code::NetworkInUse,
            Refusal::FileInUse { .. } => Code::FileInUse,
            Refusal::VolumeInUse { .. } => Code::VolumeInUse,
            Refusal::HasData { .. } => Code::HasData,
            Refusal::CaNotNow(_) => Code::CaNotNow,
            Refusal::AlreadyBootstrapped | Refusal::NotBootstrapped => Code::Bootstrapped,
        };
        Failure::new(code, refusal.to_string())
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        let hint = MetadataValue::try_from(&*failure.hint()).ok().filter(|hint| !hint.is_empty());
        let mut status = Status::new(failure.code.grpc(), failure.message);
        let metadata = status.metadata_mut();
        metadata.insert(CODE_KEY, MetadataValue::from_static(failure.code.as_str()));
        if let Some(hint) = hint {
            metadata.insert(HINT_KEY, hint);
        }
        status
    }
}

/// The stable code that a status carries, if it came from one of our managers.
pub fn code_of(status: &Status) -> Option<Code> {
    let text = status.metadata().get(CODE_KEY)?.to_str().ok()?;
    match Code::ALL.iter().copied().find(|code| code.as_str() == text) {
        // So earlier releases said it, and a caller that removes something would take it for done.
        Some(Code::NotFound) if status.message().starts_with(NO_RPC) => Some(Code::OlderManager),
        code => code,
    }
}

/// The hint that a status carries.
pub fn hint_of(status: &Status) -> Option<String> {
    match code_of(status) {
        Some(Code::OlderManager) => Some(Code::OlderManager.hint().to_owned()),
        _ => status.metadata().get(HINT_KEY)?.to_str().ok().map(str::to_owned),
    }
}

/// A call that the manager does not know, by its path.
pub fn no_rpc(path: &str) -> Failure {
    let shown: String = path.chars().take(120).collect();
    Failure::new(Code::OlderManager, format!("{NO_RPC}`{shown}` here"))
}

/// The name of the call that a manager does not know.
pub fn missing_rpc(status: &Status) -> Option<&str> {
    let (path, _) = status.message().strip_prefix(NO_RPC)?.strip_prefix('`')?.split_once('`')?;
    path.rsplit('/').next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_explains_each_code_under_its_heading() {
        let manual = include_str!("../../../docs/errors.md");
        let sections = manual.split("\n## ").skip(1).map(|section| {
            let (heading, text) = section.split_once("\n\n").expect("text after each heading");
            let status = text.split('`').nth(1).expect("the gRPC status first");
            (heading.split(':').next().unwrap_or_default().to_owned(), status.to_owned())
        });
        let codes =
            Code::ALL.iter().map(|code| (code.as_str().to_owned(), format!("{:?}", code.grpc())));
        assert_eq!(sections.collect::<Vec<_>>(), codes.collect::<Vec<_>>());
    }

    #[test]
    fn expired_or_removed_worker_is_told_to_keep_its_volumes() {
        for hint in [Code::TooLate.hint(), Code::Removed.hint()] {
            assert!(hint.contains("keep the data folder") && hint.contains("volume create --from"));
        }
    }

    #[test]
    fn codes_travel_in_the_status() {
        let status: Status = Failure::new(Code::PortTaken, "taken").into();
        assert_eq!(code_of(&status), Some(Code::PortTaken));
        assert_eq!(status.code(), Grpc::AlreadyExists);
        assert!(hint_of(&status).is_some());
    }

    #[test]
    fn whoever_names_something_unknown_is_told_what_lists_it() {
        let hint = |failure: Failure| hint_of(&failure.into()).expect("a hint");
        for (kind, list) in LISTS {
            let refusal = Refusal::NotFound { kind: kind.into(), id: "x".into() };
            for failure in [Failure::not_found(kind, "x"), refusal.into()] {
                assert_eq!(hint(failure), format!("`{list}` lists what there is"));
            }
        }
        let other = Failure::new(Code::NotFound, "volume `a` has no part `7`, but a/1");
        assert!(hint(other).contains("`volume ls`"));
    }

    #[test]
    fn a_call_that_managers_do_not_know_is_nothing_that_is_gone() {
        let path = "/cluster.control.v1.Control/ListVolumes";
        let said = format!("there is no RPC `{path}` here");
        assert_eq!(no_rpc(path).message, said);
        // Of any release.
        for code in [Code::NotFound, Code::OlderManager] {
            let status: Status = Failure::new(code, said.clone()).into();
            assert_eq!(code_of(&status), Some(Code::OlderManager));
            assert_eq!(missing_rpc(&status), Some("ListVolumes"));
            assert!(hint_of(&status).is_some_and(|hint| hint.contains("upgrade")));
        }
        let gone: Status = Failure::not_found("volume", "data").into();
        assert_eq!((code_of(&gone), missing_rpc(&gone)), (Some(Code::NotFound), None));
    }
}
