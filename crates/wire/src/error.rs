//! API errors as clients receive them: a stable error code, a gRPC status code, a message and a hint.
//!
//! All codes are defined in one table. docs/reference/errors.md is generated from it.

use std::borrow::Cow;
use std::fmt::Display;

use cluster_model::ApplyError;
use cluster_model::validate::ValidationError;
use tonic::metadata::MetadataValue;
use tonic::{Code as Grpc, Status};

use crate::legacy;
pub use crate::legacy::{split_field_error, split_field_prefix};

const CODE_KEY: &str = "cluster-error-code";
const HINT_KEY: &str = "cluster-error-hint";
const FIELD_KEY: &str = "cluster-error-field";
const KIND_KEY: &str = "cluster-error-kind";
const RPC_KEY: &str = "cluster-error-rpc";
const MAX_METADATA_BYTES: usize = 512;

macro_rules! codes {
    ($($(#[doc = $doc:literal])+ $name:ident = $text:literal, $grpc:ident, $retry:literal, $hint:literal;)*) => {
        /// A stable error code.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Code { $($(#[doc = $doc])+ $name,)* }

        impl Code {
            /// All codes, in the order of their numbers.
            pub const ALL: &'static [Code] = &[$(Code::$name,)*];

            pub fn as_str(self) -> &'static str {
                match self { $(Code::$name => $text,)* }
            }

            /// Returns the cause of the error, for the manual.
            pub fn description(self) -> &'static str {
                match self { $(Code::$name => concat!($($doc),+).trim_ascii(),)* }
            }

            pub fn grpc(self) -> Grpc {
                match self { $(Code::$name => Grpc::$grpc,)* }
            }

            /// Whether the same request may succeed later without being changed.
            pub fn is_retryable(self) -> bool {
                match self { $(Code::$name => $retry,)* }
            }

            /// Returns the suggested next step, or an empty string if the message needs no hint.
            pub fn hint(self) -> &'static str {
                match self { $(Code::$name => $hint,)* }
            }
        }
    };
}

codes! {
    /// The manager has a defect. Please report it with the manager's log.
    Internal = "E0001", Internal, false, "this is a defect; the manager's log has the details";
    /// A field has an invalid value. The message names the field and the values that it accepts.
    InvalidField = "E0101", InvalidArgument, false, "";
    /// No object has this name, id or id prefix. This includes removed services whose containers are still stopping.
    NotFound = "E0102", NotFound, false, "list the objects with `clusterctl service ls`, `node ls`, `network ls`, `volume ls` or `secret ls`";
    /// Another object has this name or route.
    NameTaken = "E0103", AlreadyExists, false, "choose another name, or update or remove the one that has it";
    /// Another service publishes this port, or the port serves routes.
    PortTaken = "E0104", AlreadyExists, false, "publish another port, or let the managers choose with `--publish TARGET`";
    /// The object has changed since you read it.
    VersionMoved = "E0105", Aborted, false, "read the object again and repeat the change";
    /// This field can be set only when the object is created.
    Immutable = "E0106", InvalidArgument, false, "remove the object and create it again";
    /// All ports from 30000 to 32767 are in use.
    NoFreePort = "E0107", ResourceExhausted, true, "publish a fixed port, or remove services that publish one";
    /// The node's worker is still running.
    NodeReady = "E0108", FailedPrecondition, false, "`clusterctl node drain NODE`, stop its worker but not its manager, then remove it; or use --force";
    /// The cluster is already created, or not yet. It is created once, and accepts no other request before that.
    Bootstrapped = "E0109", FailedPrecondition, false, "";
    /// Several ids have this prefix.
    Ambiguous = "E0110", InvalidArgument, false, "give more characters of the id, or the exact name";
    /// The request is too large. Move data from variables and arguments into files, volumes or the image.
    TooLarge = "E0111", InvalidArgument, false, "";
    /// The request is valid, but the cluster's state does not allow it. For example, there is no update to pause, no
    /// canary to promote or no revision to return to. A limit may be reached, a service may still need an image, or a
    /// volume may lack its node or a backup target.
    NotNow = "E0112", FailedPrecondition, false, "`clusterctl service inspect SERVICE` shows where the service stands";
    /// Too few voting managers would be reachable afterwards. Start, demote or remove the unreachable ones first.
    QuorumAtRisk = "E0113", FailedPrecondition, true, "`clusterctl manager ls` shows which managers are reachable";
    /// Services use the network, or could use it after a rollback or a queued change.
    NetworkInUse = "E0114", FailedPrecondition, false, "`clusterctl service update --network-rm` takes a service out of it";
    /// Services or targets use the secret or config, or could use it after a rollback.
    FileInUse = "E0115", FailedPrecondition, false, "`clusterctl service update --secret-rm` or `--config-rm` takes it from a service; `alert rm` or `log-target rm` removes a target";
    /// A service mounts the volume. For `volume reset`, it is enough to scale the service to 0.
    VolumeInUse = "E0116", FailedPrecondition, false, "`clusterctl service rm` or `service update --mount-rm` lets go of it";
    /// The node stores data of volumes. The message lists the parts that have no second copy separately.
    HasData = "E0117", FailedPrecondition, false, "move it away with `clusterctl volume move`, or use --force to give it up; only data with a second copy or a backup comes back";
    /// The client has no certificate of this cluster.
    NoCertificate = "E0201", Unauthenticated, false, "use a context of this cluster (`clusterctl context ls`)";
    /// The certificate's role may not make this call.
    WrongRole = "E0202", PermissionDenied, false, "this certificate's role may not make this call";
    /// The join token is for another cluster or role, or was replaced.
    WrongToken = "E0203", Unauthenticated, false, "get the present token with `clusterctl cluster token --role worker|manager`";
    /// This machine's clock is so wrong that the machine would refuse its own certificate.
    ClockOff = "E0204", FailedPrecondition, false, "set this machine's clock, for example with NTP, and try again";
    /// The node was removed from the cluster.
    Removed = "E0205", PermissionDenied, false, "this node was removed from the cluster; keep the data directory, because a worker's holds its volumes: move it aside, join again with an empty data directory and a token, and import the data with `clusterctl volume create --from`";
    /// The request does not fit the current phase of the CA's rotation.
    CaNotNow = "E0206", FailedPrecondition, false, "`clusterctl cluster ca info` shows where the change of the CA stands";
    /// There is no unlock key, because autolock is off.
    NotLocked = "E0207", FailedPrecondition, false, "`clusterctl cluster autolock on` locks the managers";
    /// The node's certificate expired more than 30 days ago. Joining again ends the node's containers.
    TooLate = "E0208", PermissionDenied, false, "keep the data directory, because it holds the node's volumes: move it aside, remove the node, join again with an empty data directory and a token, and import the data with `clusterctl volume create --from`";
    /// This user or `admin.json` was revoked.
    Revoked = "E0209", PermissionDenied, false, "ask an administrator for a new context (`clusterctl user create`), or import a manager's admin.json";
    /// The user's role, stacks or allowances do not permit this. The message lists what is missing, and the command that
    /// grants it.
    NotPermitted = "E0210", PermissionDenied, false, "`clusterctl cluster info` shows your rights";
    /// The managers have no leader, because no majority of them is connected. A change of the managers also gets this
    /// code while their leader cannot make it yet.
    NoLeader = "E0301", Unavailable, true, "the managers have no leader: more than half of them must run and reach each other";
    /// The managers did not confirm the change in time.
    UnknownOutcome = "E0302", DeadlineExceeded, false, "the change may or may not have happened; look before repeating it";
    /// The manager is shutting down.
    Stopping = "E0303", Unavailable, true, "this manager is stopping; ask another";
    /// The manager has reached a limit. Beyond 4,096 user connections, it closes new ones without this code.
    Busy = "E0304", ResourceExhausted, true, "the manager has too much to do; try again shortly";
    /// The named manager runs an older release, or has not reported its release yet.
    NotUnderstood = "E0310", FailedPrecondition, false, "finish the upgrade of all managers first (docs/guides/upgrade.md), or remove the one that is gone";
    /// The worker runs a release that is too old for the managers or for the request.
    OlderWorker = "E0311", FailedPrecondition, false, "upgrade that worker (docs/guides/upgrade.md)";
    /// The managers do not know this call or option.
    OlderManager = "E0312", Unimplemented, false, "upgrade the managers first (docs/guides/upgrade.md)";
}

/// The command that lists each kind of object, keyed by the name that error messages use for the kind.
pub const LIST_COMMANDS: [(&str, &str); 14] = [
    ("config", "clusterctl config ls"),
    ("manager", "clusterctl manager ls"),
    ("network", "clusterctl network ls"),
    ("node", "clusterctl node ls"),
    ("part of a volume", "clusterctl volume ls"),
    ("proposal", "clusterctl proposal ls"),
    ("registry login", "clusterctl registry ls"),
    ("route", "clusterctl route ls"),
    ("secret", "clusterctl secret ls"),
    ("service", "clusterctl service ls"),
    ("service or task", "clusterctl service ls"),
    ("task", "clusterctl service ps SERVICE"),
    ("user", "clusterctl user ls"),
    ("volume", "clusterctl volume ls"),
];

/// An error that a manager returns to a client. It converts to a gRPC [`Status`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct ApiError {
    pub code: Code,
    pub message: String,
    pub subject: Option<ErrorSubject>,
}

/// The field, object kind or RPC that an error refers to. It is sent in the status metadata, so that programs need not
/// parse the message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ErrorSubject {
    /// The path of a field of the request.
    Field(String),
    /// The kind of object that is missing or in the wrong state, such as `service`.
    Kind(String),
    /// The name of an RPC that the manager does not implement.
    Rpc(String),
}

impl ApiError {
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), subject: None }
    }

    /// Creates a [`Code::InvalidField`] error. The format of its message is a stable part of the API; see
    /// [`split_field_error`].
    pub fn invalid_field(field: impl Display, problem: impl Display) -> Self {
        let error = Self::new(Code::InvalidField, format!("field `{field}`: {problem}"));
        error.with_subject(ErrorSubject::Field(field.to_string()))
    }

    pub fn not_found(kind: &str, name: &str) -> Self {
        let truncated: String = name.chars().take(80).collect();
        let error = Self::new(Code::NotFound, format!("this cluster has no {kind} `{truncated}`"));
        error.with_subject(ErrorSubject::Kind(kind.to_owned()))
    }

    /// If this is a [`Code::NotNow`] error (the object's current state does not allow the request), marks a service as
    /// its subject. The error then includes the hint to inspect the service.
    #[must_use]
    pub fn about_service(self) -> Self {
        if self.code == Code::NotNow {
            self.with_subject(ErrorSubject::Kind("service".into()))
        } else {
            self
        }
    }

    /// Creates the error for a change of the managers that their leader cannot make yet. It has the code
    /// [`Code::NoLeader`], which callers retry, but not that code's hint.
    pub fn managers_not_changed(message: impl Into<String>) -> Self {
        Self::new(Code::NoLeader, message).with_subject(ErrorSubject::Kind("manager".into()))
    }

    /// Returns the path of the request's field that the error refers to.
    pub fn field(&self) -> Option<&str> {
        match &self.subject {
            Some(ErrorSubject::Field(path)) => Some(path),
            _ => None,
        }
    }

    fn with_subject(self, subject: ErrorSubject) -> Self {
        Self { subject: Some(subject), ..self }
    }

    /// Extracts the error from a status. Returns `None` if the status has no error code of a manager.
    pub fn from_status(status: &Status) -> Option<Self> {
        let entry = |key| status.metadata().get(key)?.to_str().ok().map(str::to_owned);
        let code = entry(CODE_KEY)?;
        let code = Code::ALL.iter().copied().find(|known| known.as_str() == code)?;
        let subject = (entry(FIELD_KEY).map(ErrorSubject::Field))
            .or_else(|| entry(KIND_KEY).map(ErrorSubject::Kind))
            .or_else(|| entry(RPC_KEY).map(ErrorSubject::Rpc))
            .or_else(|| legacy::parse_error_subject(code, status.message()));
        // Early releases reported an unknown RPC as NotFound, which the caller of a removal would treat as success.
        let code =
            if matches!(subject, Some(ErrorSubject::Rpc(_))) { Code::OlderManager } else { code };
        Some(Self { code, message: status.message().to_owned(), subject })
    }

    /// Returns the suggested next step, or an empty string if the message needs no hint.
    fn hint(&self) -> Cow<'static, str> {
        let list_command = match &self.subject {
            Some(ErrorSubject::Kind(kind)) => {
                LIST_COMMANDS.iter().find(|(listed, _)| listed == kind)
            }
            _ => None,
        };
        match (self.code, list_command) {
            (Code::NotFound, Some((_, command))) => format!("`{command}` lists them").into(),
            (Code::NoLeader, Some((_, command))) => {
                format!("check the managers with `{command}`, and repeat the command").into()
            }
            // The hint of `NotNow` is about services, and would mislead for volumes and secrets.
            (Code::NotNow, None) => "".into(),
            (code, _) => code.hint().into(),
        }
    }
}

/// Returns the message without the name of its field, for callers that name the field in their own terms. The rest begins
/// with its separator. A message that does not begin with the field is kept whole.
pub fn text_after_field(message: &str, field: &str) -> String {
    message
        .strip_prefix(&format!("field `{field}`"))
        .map_or_else(|| format!(": {message}"), str::to_owned)
}

impl From<ValidationError> for ApiError {
    fn from(invalid: ValidationError) -> Self {
        ApiError::invalid_field(invalid.field, invalid.problem)
    }
}

impl From<crate::DecodeError> for ApiError {
    fn from(error: crate::DecodeError) -> Self {
        ApiError::invalid_field(error.field, error.problem)
    }
}

impl From<ApplyError> for ApiError {
    fn from(apply_error: ApplyError) -> Self {
        let code = match &apply_error {
            ApplyError::NotFound { .. } => Code::NotFound,
            ApplyError::NameTaken { .. } => Code::NameTaken,
            ApplyError::IdTaken(_) => Code::Internal,
            ApplyError::PortTaken { .. } => Code::PortTaken,
            ApplyError::RouteTaken { .. } => Code::NameTaken,
            ApplyError::RoutesNeedPort { .. } | ApplyError::PortServesRoutes { .. } => {
                Code::PortTaken
            }
            ApplyError::NoFreePort => Code::NoFreePort,
            ApplyError::VersionMoved { .. } => Code::VersionMoved,
            ApplyError::Immutable { .. } => Code::Immutable,
            ApplyError::Invalid(_) => Code::InvalidField,
            ApplyError::NodeReady { .. } => Code::NodeReady,
            ApplyError::NotNow(_) => Code::NotNow,
            ApplyError::NetworkInUse { .. } => Code::NetworkInUse,
            ApplyError::FileInUse { .. } => Code::FileInUse,
            ApplyError::VolumeInUse { .. } => Code::VolumeInUse,
            ApplyError::HasData { .. } => Code::HasData,
            ApplyError::CaNotNow(_) => Code::CaNotNow,
            ApplyError::AlreadyBootstrapped | ApplyError::NotBootstrapped => Code::Bootstrapped,
        };
        let message = apply_error.to_string();
        let subject = match apply_error {
            ApplyError::NotFound { kind, .. } => Some(ErrorSubject::Kind(kind)),
            ApplyError::Immutable { field }
            | ApplyError::Invalid(ValidationError { field, .. }) => {
                Some(ErrorSubject::Field(field))
            }
            _ => None,
        };
        ApiError { code, message, subject }
    }
}

impl From<ApiError> for Status {
    fn from(error: ApiError) -> Self {
        let hint = error.hint();
        let subject = error.subject.as_ref().map(|subject| match subject {
            ErrorSubject::Field(path) => (FIELD_KEY, path.as_str()),
            ErrorSubject::Kind(kind) => (KIND_KEY, kind.as_str()),
            ErrorSubject::Rpc(name) => (RPC_KEY, name.as_str()),
        });
        let mut status = Status::new(error.code.grpc(), error.message);
        let entries = [(CODE_KEY, error.code.as_str()), (HINT_KEY, &*hint)];
        for (key, text) in entries.into_iter().chain(subject) {
            // A field path can contain a map key that the user chose, of any length and with any characters.
            if let Ok(value) = MetadataValue::try_from(text)
                && text.is_ascii()
                && (1..=MAX_METADATA_BYTES).contains(&text.len())
            {
                status.metadata_mut().insert(key, value);
            }
        }
        status
    }
}

/// Returns the stable error code of a status, if a manager sent one.
pub fn code_of(status: &Status) -> Option<Code> {
    ApiError::from_status(status).map(|error| error.code)
}

/// Returns the hint of a status, if it has one that applies.
pub fn hint_of(status: &Status) -> Option<String> {
    match ApiError::from_status(status) {
        Some(ApiError { code: Code::OlderManager, .. }) => {
            Some(Code::OlderManager.hint().to_owned())
        }
        // Managers before 0.4.0 sent the hint about services with every `NotNow` error.
        Some(ApiError { code: Code::NotNow, subject: None, .. }) => None,
        _ => status.metadata().get(HINT_KEY)?.to_str().ok().map(str::to_owned),
    }
}

/// Creates the error for an RPC that this manager does not implement. `path` is the request's gRPC path.
pub fn unknown_rpc(path: &str) -> ApiError {
    let truncated: String = path.chars().take(120).collect();
    let name = truncated.rsplit('/').next().unwrap_or_default().to_owned();
    ApiError::new(Code::OlderManager, format!("there is no RPC `{truncated}` here"))
        .with_subject(ErrorSubject::Rpc(name))
}

/// Returns the name of the RPC, if the status reports that the manager does not implement it.
pub fn unimplemented_rpc_name(status: &Status) -> Option<String> {
    match ApiError::from_status(status)?.subject? {
        ErrorSubject::Rpc(name) => Some(name),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_or_removed_worker_hint_keeps_volumes() {
        for hint in [Code::TooLate.hint(), Code::Removed.hint()] {
            assert!(
                hint.contains("keep the data directory") && hint.contains("volume create --from")
            );
        }
    }

    #[test]
    fn code_and_hint_round_trip_through_status() {
        let status: Status = ApiError::new(Code::PortTaken, "taken").into();
        assert_eq!(code_of(&status), Some(Code::PortTaken));
        assert_eq!(status.code(), Grpc::AlreadyExists);
        assert!(hint_of(&status).is_some());
    }

    #[test]
    fn subject_round_trips_independently_of_message() {
        let not_now = ApiError::new(Code::NotNow, "").about_service();
        let invalid = ApiError::invalid_field("ports[0]", "is taken");
        assert_eq!(split_field_error(&invalid.message), Some(("ports[0]", "is taken")));
        for error in [invalid, ApiError::not_found("node", "a"), unknown_rpc("/a.B/C"), not_now] {
            let sent = ApiError { message: "reworded".into(), ..error };
            assert_eq!(ApiError::from_status(&sent.clone().into()), Some(sent));
        }
    }

    #[test]
    fn hint_to_inspect_a_service_is_given_only_for_services() {
        let not_now = |message| ApiError::new(Code::NotNow, message);
        assert!(hint_of(&not_now("no rollout").about_service().into()).is_some());
        assert_eq!(hint_of(&not_now("volume is moving").into()), None);
        for (message, has_hint) in [("service `a` has no rollout", true), ("a/1 moves", false)] {
            let mut legacy_status = Status::from(not_now(message));
            legacy_status.metadata_mut().insert(HINT_KEY, MetadataValue::from_static("inspect"));
            assert_eq!(hint_of(&legacy_status).is_some(), has_hint);
        }
    }

    #[test]
    fn refused_change_of_the_managers_does_not_claim_a_missing_leader() {
        let status = Status::from(ApiError::managers_not_changed("a change is under way"));
        assert_eq!(code_of(&status), Some(Code::NoLeader));
        assert!(hint_of(&status).is_some_and(|hint| hint.contains("`clusterctl manager ls`")));
    }

    #[test]
    fn not_found_hint_names_the_list_command() {
        let hint = |error: ApiError| hint_of(&error.into()).expect("a hint");
        for (kind, command) in LIST_COMMANDS {
            let apply_error = ApplyError::NotFound { kind: kind.into(), id: "x".into() };
            for error in [ApiError::not_found(kind, "x"), apply_error.into()] {
                assert_eq!(hint(error), format!("`{command}` lists them"));
            }
        }
        let other = ApiError::new(Code::NotFound, "volume `a` has no part `7`, but a/1");
        assert!(hint(other).contains("`volume ls`"));
    }

    #[test]
    fn unknown_rpc_is_not_reported_as_not_found() {
        let path = "/cluster.control.v1.Control/ListVolumes";
        let message = format!("there is no RPC `{path}` here");
        assert_eq!(unknown_rpc(path).message, message);
        // Early releases send the first code, and later ones the second.
        for code in [Code::NotFound, Code::OlderManager] {
            let status: Status = ApiError::new(code, message.clone()).into();
            assert_eq!(code_of(&status), Some(Code::OlderManager));
            assert_eq!(unimplemented_rpc_name(&status).as_deref(), Some("ListVolumes"));
            assert!(hint_of(&status).is_some_and(|hint| hint.contains("upgrade")));
        }
        let not_found: Status = ApiError::not_found("volume", "data").into();
        assert_eq!(
            (code_of(&not_found), unimplemented_rpc_name(&not_found)),
            (Some(Code::NotFound), None)
        );
    }
}
