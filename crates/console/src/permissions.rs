//! Decides which actions and pages are offered to the user. The managers check every request themselves, and a test
//! compares this file with their decisions for each role.

use cluster_model::rights::{Rights, UserRole};
use cluster_values::stack::STACK_LABEL;

use crate::actions::{Action, ActionKind};
use crate::snapshot::{ClusterObjects, ServiceExt as _};

#[derive(Clone, Debug)]
pub struct Caller {
    pub name: String,
    pub rights: Rights,
    /// The stacks that a deployer cannot change, because they use something that is not allowed.
    pub locked_stacks: Vec<String>,
    /// The stacks of the branches that the user's rights cover.
    pub branches: Vec<String>,
}

/// Nothing is offered to a user whose rights could not be read.
impl Default for Caller {
    fn default() -> Self {
        Self {
            name: String::new(),
            rights: Rights::unlimited(UserRole::Viewer),
            locked_stacks: Vec::new(),
            branches: Vec::new(),
        }
    }
}

/// The way in which a user can carry out an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offer {
    Direct,
    Proposal,
    Nothing,
}

impl Caller {
    /// Whether the user has the role for the objects of a stack, whose name is empty for all other objects.
    fn has_role(&self, role: UserRole, stack: &str) -> bool {
        self.rights.role >= role
            && (self.rights.covers_stack(Some(stack))
                || self.branches.iter().any(|own| own == stack))
            && (role < UserRole::Deployer
                || self.locked_stacks.iter().all(|locked| locked != stack))
    }

    /// Whether the user may open a shell and copy files in the tasks of a stack, and download its backups.
    pub fn may_access_data(&self, stack: &str) -> bool {
        self.has_role(UserRole::Deployer, stack)
    }
}

impl ClusterObjects {
    /// Returns the stack of a volume, or of a part that is given as `VOLUME/PART`.
    pub fn stack_of_volume(&self, name: &str) -> &str {
        let name = name.split('/').next().unwrap_or_default();
        let index = self.volumes.binary_search_by(|volume| volume.name.as_str().cmp(name));
        let spec = index.ok().and_then(|index| self.volumes[index].spec.as_ref());
        spec.and_then(|spec| spec.labels.get(STACK_LABEL)).map_or("", String::as_str)
    }

    pub fn stack_of_service(&self, name: &str) -> &str {
        self.service(name).map_or("", |service| service.stack())
    }

    pub fn offer(&self, action: &Action) -> Offer {
        use ActionKind as Kind;
        use UserRole::{Admin, Deployer, Operator, Proposer};
        let (caller, target) = (&self.caller, &action.target);
        let (role, stack) = match action.kind {
            Kind::Scale | Kind::Restart | Kind::RollBack => {
                (Operator, self.stack_of_service(target))
            }
            Kind::PauseRollout | Kind::ResumeRollout | Kind::Promote => {
                (Operator, self.stack_of_service(target))
            }
            Kind::DeployTag
            | Kind::RemoveService
            | Kind::SetVariable
            | Kind::RemoveVariable
            | Kind::SetLimits
            | Kind::AddDomain
            | Kind::RemoveDomain => (Deployer, self.stack_of_service(target)),
            Kind::Drain | Kind::Undrain => (Operator, ""),
            Kind::PauseHost | Kind::ResumeHost => {
                let mut routes = self.routes.iter();
                let route =
                    routes.find(|status| status.route.iter().any(|route| route.host == *target));
                // The route of the shared console has no service.
                let service = route.and_then(|route| self.service(&route.service));
                service.map_or((Admin, ""), |service| (Operator, service.stack()))
            }
            Kind::BackUp | Kind::MoveVolume => (Operator, self.stack_of_volume(target)),
            Kind::Protect => (Deployer, self.stack_of_volume(target)),
            Kind::Restore | Kind::TakeOver | Kind::RequireIsolation => (Admin, ""),
            Kind::ExtendBranch | Kind::RemoveBranch => (Deployer, target.as_str()),
            Kind::InviteUser | Kind::SignOutUser | Kind::RemoveUser => (Admin, ""),
            // The managers name the obstacle to an approval, and an author may withdraw a proposal.
            Kind::Approve | Kind::Reject => {
                let mut proposals = self.proposals.iter();
                let is_author = proposals
                    .any(|own| own.number.to_string() == *target && own.author == caller.name);
                let role = if is_author { Proposer } else { Operator };
                return if caller.rights.role >= role { Offer::Direct } else { Offer::Nothing };
            }
        };
        let is_branch = self.branch(stack).is_some();
        if is_branch && matches!(action.kind, Kind::BackUp | Kind::Protect | Kind::Restore) {
            Offer::Nothing
        } else if caller.has_role(role, stack) {
            Offer::Direct
        } else if action.kind.can_be_proposed() && !is_branch && caller.has_role(Proposer, stack) {
            Offer::Proposal
        } else {
            Offer::Nothing
        }
    }
}
