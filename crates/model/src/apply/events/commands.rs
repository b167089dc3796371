//! Events that follow from a command alone, once it is accepted.

use crate::alerts::AlertChange;
use crate::apply::Step;
use crate::command::Command;
use crate::event::{Event, Happened, Kind};
use crate::ingress::IngressChange;
use crate::ingress::certificates::CertificateChange;
use crate::log_target::LogTargetChange;
use crate::monitoring::MonitoringChange;
use crate::scraping::ScrapingChange;
use crate::secrets::FileKind;
use crate::security::Secure;
use crate::state::State;
use crate::user::{SHARED, UserChange};
use crate::volume::change::{DataChange, PartChange};

type Told = (Kind, String, Happened);

impl Step<'_> {
    /// Asked before the command is applied, while what it removes still has a name.
    pub(in crate::apply) fn event_of(&self, command: &Command) -> Option<Event> {
        let history = self.state.events()?;
        let (kind, name, happened) = told(self.state, command)?;
        let event =
            Event { user: self.user.to_owned(), ..Event::new(self.at_ms, kind, name, happened) };
        (!history.has_just_had(&event)).then_some(event)
    }
}

impl From<FileKind> for Kind {
    fn from(kind: FileKind) -> Self {
        match kind {
            FileKind::Secret => Kind::Secret,
            FileKind::Config => Kind::Config,
        }
    }
}

fn told(state: &State, command: &Command) -> Option<Told> {
    use Happened::{Changed, Created, Removed, Rotated};
    let network = |id| state.networks().find(|it| it.id == id).map(|it| it.spec.name.clone());
    let manager = |id| state.cluster()?.managers.get(id).map(|it| it.name.clone());
    Some(match command {
        Command::PutManager { id, manager: new } => {
            if state.cluster()?.managers.get(id) == Some(new) {
                return None;
            }
            let happened = if manager(id).is_some() { Changed } else { Happened::Joined };
            (Kind::Manager, new.name.clone(), happened)
        }
        Command::RemoveManager { id } => (Kind::Manager, manager(id)?, Removed),
        Command::Recover { manager, .. } => {
            (Kind::Manager, manager.name.clone(), Happened::Recovered)
        }
        Command::CreateNetwork { spec, .. } => (Kind::Network, spec.name.clone(), Created),
        Command::ExtendNetwork { id, .. } => (Kind::Network, network(*id)?, Changed),
        Command::RemoveNetwork { id } => (Kind::Network, network(*id)?, Removed),
        Command::CreateFile { kind, name, .. } => ((*kind).into(), name.clone(), Created),
        Command::RemoveFile { kind, name } => ((*kind).into(), name.clone(), Removed),
        Command::RemoveVersion { kind, name, version, .. } => {
            ((*kind).into(), format!("{name}@{version}"), Removed)
        }
        Command::UpdateVolume { name, .. } => (Kind::Volume, name.clone(), Changed),
        Command::RemoveVolume { name, .. } => (Kind::Volume, name.clone(), Removed),
        Command::SetWorkerToken(_) => (Kind::Access, "the workers' join token".into(), Rotated),
        Command::SetManagerToken(_) => (Kind::Access, "the managers' join token".into(), Rotated),
        Command::SetLogin { scope, credentials, .. } => {
            let happened = if credentials.is_some() { Changed } else { Removed };
            (Kind::Access, format!("the login for {scope}"), happened)
        }
        Command::ChangeUsers(change) => match change {
            UserChange::Create { name, .. } => (Kind::Access, format!("user {name}"), Created),
            UserChange::Revoke { name } => (Kind::Access, format!("user {name}"), Removed),
            UserChange::ReplaceShared { .. } => (Kind::Access, SHARED.into(), Rotated),
            UserChange::Renew { .. } => return None,
        },
        Command::Secure(secure) => match secure {
            Secure::RotateCa(_) => (Kind::Certificate, "the cluster's CA".into(), Rotated),
            Secure::SetUnlockKey { .. } => (Kind::Access, "the unlock key".into(), Changed),
            Secure::RotateDataKeys => (Kind::Access, "the managers' data key".into(), Rotated),
            Secure::SetCertValidity { .. } => setting("the lifetime of certificates"),
            Secure::ForceCa | Secure::ConfirmCa { .. } | Secure::AdvanceCa { .. } => return None,
        },
        Command::ChangeCertificates(CertificateChange::Upload { host, certificate }) => {
            (Kind::Certificate, host.clone(), if certificate.is_some() { Changed } else { Removed })
        }
        Command::ChangeCertificates(
            CertificateChange::RetireUpload { host, .. }
            | CertificateChange::WithdrawUpload { host },
        ) => (Kind::Certificate, host.clone(), Removed),
        Command::ChangeCertificates(CertificateChange::BeginCaRotation(_)) => {
            (Kind::Certificate, "the next CA for routes".into(), Created)
        }
        Command::ChangeCertificates(CertificateChange::FinishCaRotation { .. }) => {
            (Kind::Certificate, "the CA for routes".into(), Rotated)
        }
        Command::ChangeIngress(IngressChange::Pause { host, message }) => {
            let text =
                if message.is_some() { "its routes are paused" } else { "its routes answer again" };
            (Kind::Cluster, host.clone(), Happened::Noted { text: text.into() })
        }
        Command::ChangeIngress(IngressChange::Settings(_)) => setting("the set-up of routes"),
        Command::UpdateCluster { .. } => setting("the placement strategy"),
        Command::SetLease { .. } => setting("the workers' lease"),
        Command::UpdateUpkeep { .. } => setting("the managers' upkeep"),
        Command::ChangeData { change: DataChange::Settings { .. }, .. } => {
            setting("the set-up of backups")
        }
        Command::ChangeMonitoring { change, .. } => return of_monitoring(change),
        _ => return of_data(command),
    })
}

/// Orders that decide what becomes of data. Their outcomes have events of their own.
fn of_data(command: &Command) -> Option<Told> {
    let (volume, text) = match command {
        Command::ResetPart { volume, part, .. } => {
            (volume, format!("the data of part {part} was given up"))
        }
        Command::MovePart { volume, part, to: Some(_), .. } => {
            (volume, format!("a move of part {part} was ordered"))
        }
        Command::ChangeData { change, .. } => match change {
            DataChange::Part { at, change: PartChange::Restore { .. } } => {
                (&at.volume, format!("a restore of part {} was ordered", at.part))
            }
            DataChange::RestoreSet { parts, .. } => {
                let names: Vec<String> = parts.iter().map(|(at, ..)| at.to_string()).collect();
                (&parts.first()?.0.volume, format!("a restore of {} was ordered", names.join(", ")))
            }
            DataChange::OrderTakeover { parts, .. } => {
                (&parts.first()?.volume, "a takeover was ordered".to_owned())
            }
            DataChange::RollBack { parts, to, .. } | DataChange::RollBackSets { parts, to, .. } => {
                (&parts.first()?.0.volume, format!("its return to revision {to} was ordered"))
            }
            _ => return None,
        },
        _ => return None,
    };
    Some((Kind::Volume, volume.clone(), Happened::Noted { text: text.into() }))
}

fn of_monitoring(change: &MonitoringChange) -> Option<Told> {
    use Happened::{Changed, Created, Removed, Rotated};
    let target =
        |of: &str, name, happened| (Kind::Cluster, format!("{of} target {name}"), happened);
    let token = |happened| (Kind::Access, "the token for metrics".to_owned(), happened);
    Some(match change {
        MonitoringChange::BeginEvents => return None,
        MonitoringChange::Alerts(change) => match change {
            AlertChange::Create { name, .. } => target("alert", name, Created),
            AlertChange::Remove { name } => target("alert", name, Removed),
            AlertChange::SetMail(_) => setting("the set-up of mail"),
            _ => return None,
        },
        MonitoringChange::LogTarget(change) => match change {
            LogTargetChange::Create { name, .. } => target("log", name, Created),
            LogTargetChange::Remove { name } => target("log", name, Removed),
        },
        MonitoringChange::Scraping(change) => match change {
            ScrapingChange::FirstToken { .. } => token(Created),
            ScrapingChange::NextToken { .. } => token(Rotated),
            ScrapingChange::ShortenGrace { .. } => token(Changed),
            ScrapingChange::Revoke => token(Removed),
            ScrapingChange::ManagerPort { .. } => return None,
        },
    })
}

fn setting(name: &str) -> Told {
    (Kind::Cluster, name.to_owned(), Happened::Changed)
}
