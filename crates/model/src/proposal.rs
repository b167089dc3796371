//! Proposals: changes that wait until another user approves them.
//!
//! *Guarantees.* The commands of a proposal never change. Each is stored with the state of its object at that time, and
//! can be approved only while that object is unchanged, other than by scaling.

use std::collections::BTreeSet;
use std::sync::Arc;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::command::{Command, NewVolume, ServiceChange};
use crate::id::{NodeId, ServiceId};
use crate::ingress::RoutingSpec;
use crate::node::NodeSpec;
use crate::rights::Rights;
use crate::spec::ServiceSpec;
use crate::state::State;
use crate::volume::VolumeSpec;

/// An open proposal lapses after this time, and a closed one is deleted.
pub const PROPOSAL_LIFETIME_MS: u64 = 7 * 24 * 3_600_000;
pub const OPEN_PROPOSALS_MAX: usize = 100;
pub const OPEN_PROPOSALS_OF_USER_MAX: usize = 10;
/// Closed proposals are deleted early to keep within this limit and within [`TOTAL_BYTES_MAX`].
pub const PROPOSALS_MAX: usize = 1_000;
pub const PROPOSAL_BYTES_MAX: u64 = 2 << 20;
pub const TOTAL_BYTES_MAX: u64 = 16 << 20;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ProposalTable {
    #[serde(with = "crate::format::rows")]
    pub by_number: OrdMap<u64, Arc<Proposal>>,
    pub last_number: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Proposal {
    /// A random id, by which a repeated command is recognized. It is also the seed of the proposal's forecasts.
    pub id: u64,
    pub author: String,
    /// The id of the author's user, or `None` for the shared admin certificate.
    pub author_id: Option<NodeId>,
    /// The author's own words.
    pub reason: String,
    pub created_at_ms: u64,
    /// The stacks of the changed objects. `None` stands for a node, or for an object outside all stacks.
    pub stacks: BTreeSet<Option<String>>,
    /// The names of the services that are created or changed.
    pub services: Vec<String>,
    /// Those of `services` that are rolled back.
    pub rolled_back_services: Vec<String>,
    /// One phrase for each step, such as "update service web".
    pub summary: Vec<String>,
    pub differences: Vec<Difference>,
    /// The access beyond their stacks that services would gain.
    pub new_reaches: Vec<String>,
    /// Empty once the proposal is closed, so that no secret outlives it.
    pub steps: Vec<ProposalStep>,
    /// The Compose files of a proposed deploy, which the approval records. Like the steps, they end with the proposal.
    #[serde(
        default,
        skip_serializing_if = "crate::is_default",
        with = "crate::format::since::v0_5"
    )]
    pub source: Option<crate::stack::StackSource>,
    pub size_bytes: u64,
    pub decision: Option<Decision>,
}

/// One changed field. An empty value means that the field is absent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Difference {
    pub object: String,
    pub field: String,
    pub from: String,
    pub to: String,
    /// Whether the values are masked for roles below deployer.
    pub is_sensitive: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ProposalStep {
    pub command: Command,
    base: ObjectState,
}

/// The state of the object that a command changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ObjectState {
    Absent,
    Service { spec: Arc<ServiceSpec>, routing: RoutingSpec },
    Node(NodeSpec),
    File { id: u64, version: u32 },
    Volume(VolumeSpec),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Decision {
    pub status: ProposalStatus,
    /// The user who decided. Empty if the proposal lapsed.
    pub by: String,
    pub at_ms: u64,
    /// The log index of the decision, which is the version of the services that an approval has changed.
    pub index: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ProposalStatus {
    Open,
    Approved,
    Rejected,
    Withdrawn,
    Lapsed,
}

impl ProposalStatus {
    pub const ALL: [Self; 5] =
        [Self::Open, Self::Approved, Self::Rejected, Self::Withdrawn, Self::Lapsed];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Open => "open",
            Self::Approved => "approved",
            Self::Rejected => "rejected",
            Self::Withdrawn => "withdrawn",
            Self::Lapsed => "lapsed",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum ProposalChange {
    Create(Box<Proposal>),
    /// Applies all commands and closes the proposal, or does nothing. The commands are the proposal's current ones, except
    /// those that store networks, secrets and configs, which were proposed before.
    Approve {
        number: u64,
        commands: Vec<Command>,
    },
    /// Rejects a proposal, or withdraws it if the command's user is its author.
    Close {
        number: u64,
    },
}

impl State {
    /// Returns the proposals with their numbers, oldest first.
    pub fn proposals(&self) -> impl DoubleEndedIterator<Item = (u64, &Proposal)> {
        self.tables.proposals.by_number.iter().map(|(number, proposal)| (*number, &**proposal))
    }

    pub fn proposal(&self, number: u64) -> Option<&Proposal> {
        self.tables.proposals.by_number.get(&number).map(Arc::as_ref)
    }
}

impl Proposal {
    pub fn status(&self, state: &State, now_ms: u64) -> ProposalStatus {
        let is_revoked = self
            .author_id
            .is_some_and(|id| state.user(&self.author).is_none_or(|user| user.id != id));
        match &self.decision {
            Some(decision) => decision.status,
            None if is_revoked
                || self.created_at_ms.saturating_add(PROPOSAL_LIFETIME_MS) < now_ms =>
            {
                ProposalStatus::Lapsed
            }
            None => ProposalStatus::Open,
        }
    }

    pub fn is_visible_to(&self, rights: &Rights) -> bool {
        self.stacks.iter().all(|stack| rights.covers_stack(stack.as_deref()))
    }

    /// Returns the commands that carry out the proposal now. The error names an object that has changed.
    pub fn current_commands(&self, state: &State, now_ms: u64) -> Result<Vec<Command>, String> {
        let mut commands = Vec::new();
        for (step, summary) in
            self.steps.iter().zip(&self.summary).filter(|(step, _)| !step.is_stored(state))
        {
            let stale = || {
                format!("its step \"{summary}\" is out of date, because that object has changed")
            };
            commands.push(step.current_command(state, now_ms).ok_or_else(stale)?);
        }
        Ok(commands)
    }
}

impl Command {
    /// Whether the command stores a network, secret or config. The id of a secret or config is its log index, so an
    /// approval proposes these commands one by one.
    pub fn is_prerequisite(&self) -> bool {
        matches!(
            self,
            Self::CreateNetwork { .. } | Self::CreateFile { .. } | Self::UpdateFile { .. }
        )
    }

    /// Returns the existing service that the command changes or removes.
    pub fn changed_service(&self) -> Option<ServiceId> {
        match self {
            Self::WriteService(write) => match &write.change {
                ServiceChange::Create { .. } => None,
                ServiceChange::Update { id, .. } | ServiceChange::Replace { old: id, .. } => {
                    Some(*id)
                }
            },
            Self::RemoveService { id, .. } | Self::RollBackService { id, .. } => Some(*id),
            _ => None,
        }
    }
}

impl ProposalStep {
    pub fn new(state: &State, command: Command) -> Self {
        Self { base: ObjectState::from_command(state, &command), command }
    }

    /// Whether an interrupted approval, or another user, has already stored this network, secret or config.
    fn is_stored(&self, state: &State) -> bool {
        let has_content = |kind, name, content| {
            state
                .file(kind, name)
                .filter(|file| file.contents.get(&file.newest_version()) == Some(content))
        };
        match &self.command {
            Command::CreateNetwork { spec, .. } => {
                state.network_named(&spec.name).is_some_and(|network| network.spec == *spec)
            }
            Command::CreateFile { kind, name, content, labels, .. } => {
                has_content(*kind, name, content).is_some_and(|file| file.labels == *labels)
            }
            Command::UpdateFile { kind, name, content, .. } => {
                has_content(*kind, name, content).is_some()
            }
            _ => false,
        }
    }

    /// Returns the command with the present version and time, or `None` if its object has changed.
    fn current_command(&self, state: &State, now_ms: u64) -> Option<Command> {
        let (mut command, mut current) =
            (self.command.clone(), ObjectState::from_command(state, &self.command));
        let service = command.changed_service().and_then(|id| state.service(id));
        if let (ObjectState::Service { spec: base, .. }, ObjectState::Service { spec, .. }) =
            (&self.base, &mut current)
        {
            // Scaling in the meantime is kept, unless the proposal sets the number of replicas itself.
            if let Command::WriteService(write) = &mut command
                && write.change.spec().mode == base.mode
            {
                Arc::make_mut(write.change.spec_mut()).mode = spec.mode;
            }
            Arc::make_mut(spec).mode = base.mode;
        }
        let present_version = service.map_or(0, |service| service.version);
        match &mut command {
            Command::WriteService(write) => {
                let has_other_options = |new: &NewVolume| {
                    state
                        .volume(&new.name)
                        .is_some_and(|volume| volume.spec.options != new.spec.options)
                };
                if write.volumes.iter().any(has_other_options) {
                    return None;
                }
                write.at_ms = now_ms;
                if let ServiceChange::Update { version, .. }
                | ServiceChange::Replace { version, .. } = &mut write.change
                {
                    *version = present_version;
                }
            }
            Command::RemoveService { version, at_ms, .. } => {
                (*version, *at_ms) = (Some(present_version), now_ms)
            }
            Command::RollBackService { version, at_ms, .. } => {
                (*version, *at_ms) = (present_version, now_ms)
            }
            Command::UpdateNode { id, version, spec, at_ms } => {
                spec.drain.deadline_at_ms = spec
                    .drain
                    .deadline_at_ms
                    .map(|deadline_ms| deadline_ms.saturating_sub(*at_ms) + now_ms);
                (*version, *at_ms) = (state.node(*id)?.version, now_ms);
            }
            Command::CreateNetwork { at_ms, .. }
            | Command::CreateFile { at_ms, .. }
            | Command::UpdateFile { at_ms, .. } => *at_ms = now_ms,
            _ => {}
        }
        (current == self.base).then_some(command)
    }
}

impl ObjectState {
    fn from_command(state: &State, command: &Command) -> Self {
        let found = match command {
            Command::UpdateNode { id, .. } => {
                state.node(*id).map(|node| Self::Node(node.spec.clone()))
            }
            Command::UpdateVolume { name, .. } => {
                state.volume(name).map(|volume| Self::Volume(volume.spec.clone()))
            }
            Command::CreateFile { kind, name, .. } | Command::UpdateFile { kind, name, .. } => {
                state
                    .file(*kind, name)
                    .map(|file| Self::File { id: file.id, version: file.newest_version() })
            }
            _ => {
                let service = command
                    .changed_service()
                    .and_then(|id| state.service(id))
                    .filter(|service| !service.removed);
                service.map(|service| Self::Service {
                    spec: service.spec.clone(),
                    routing: service.routing(),
                })
            }
        };
        found.unwrap_or(Self::Absent)
    }
}
