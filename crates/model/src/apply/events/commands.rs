//! Events that are derived from a command alone, and recorded if the command is accepted.

use crate::alerts::AlertChange;
use crate::apply::ApplyContext;
use crate::command::Command;
use crate::event::{Event, EventDetail, EventKind};
use crate::ingress::IngressChange;
use crate::ingress::certificates::CertificateChange;
use crate::log_target::LogTargetChange;
use crate::monitoring::MonitoringChange;
use crate::scrape::ScrapingChange;
use crate::secrets::FileKind;
use crate::security::SecurityCommand;
use crate::state::State;
use crate::user::{SHARED_ADMIN_NAME, UserChange};
use crate::volume::change::{DataChange, PartChange};

/// The kind, the object name and the detail of an event.
type EventSummary = (EventKind, String, EventDetail);

impl ApplyContext<'_> {
    /// Returns the event for a command, if it has one. Must be called before the command is applied, while objects that
    /// it removes still have names.
    pub(in crate::apply) fn command_event(&self, command: &Command) -> Option<Event> {
        let history = self.state.events()?;
        let (kind, name, detail) = summarize(self.state, command)?;
        let event =
            Event { user: self.user.to_owned(), ..Event::new(self.at_ms, kind, name, detail) };
        (!history.has_recent_duplicate(&event)).then_some(event)
    }
}

impl From<FileKind> for EventKind {
    fn from(kind: FileKind) -> Self {
        match kind {
            FileKind::Secret => EventKind::Secret,
            FileKind::Config => EventKind::Config,
        }
    }
}

fn summarize(state: &State, command: &Command) -> Option<EventSummary> {
    use EventDetail::{Changed, Created, Removed, Rotated};
    let network_name =
        |id| state.networks().find(|net| net.id == id).map(|net| net.spec.name.clone());
    let manager_name = |id| state.cluster()?.managers.get(id).map(|member| member.name.clone());
    Some(match command {
        Command::PutManager { id, manager: new } => {
            if state.cluster()?.managers.get(id) == Some(new) {
                return None;
            }
            let detail = if manager_name(id).is_some() { Changed } else { EventDetail::Joined };
            (EventKind::Manager, new.name.clone(), detail)
        }
        Command::RemoveManager { id } => (EventKind::Manager, manager_name(id)?, Removed),
        Command::Recover { manager, .. } => {
            (EventKind::Manager, manager.name.clone(), EventDetail::Recovered)
        }
        Command::CreateNetwork { spec, .. } => (EventKind::Network, spec.name.clone(), Created),
        Command::ExtendNetwork { id, .. } => (EventKind::Network, network_name(*id)?, Changed),
        Command::RemoveNetwork { id } => (EventKind::Network, network_name(*id)?, Removed),
        Command::CreateFile { kind, name, .. } => ((*kind).into(), name.clone(), Created),
        Command::RemoveFile { kind, name } => ((*kind).into(), name.clone(), Removed),
        Command::RemoveVersion { kind, name, version, .. } => {
            ((*kind).into(), format!("{name}@{version}"), Removed)
        }
        Command::UpdateVolume { name, .. } => (EventKind::Volume, name.clone(), Changed),
        Command::RemoveVolume { name, .. } => (EventKind::Volume, name.clone(), Removed),
        Command::SetWorkerToken(_) => {
            (EventKind::Access, "the workers' join token".into(), Rotated)
        }
        Command::SetManagerToken(_) => {
            (EventKind::Access, "the managers' join token".into(), Rotated)
        }
        Command::SetLogin { scope, credentials, .. } => {
            let detail = if credentials.is_some() { Changed } else { Removed };
            (EventKind::Access, format!("the login for {scope}"), detail)
        }
        Command::ChangeUsers(change) => return summarize_user_change(change),
        Command::Secure(security) => match security {
            SecurityCommand::RotateCa(_) => {
                (EventKind::Certificate, "the cluster's CA".into(), Rotated)
            }
            SecurityCommand::SetUnlockKey { .. } => {
                (EventKind::Access, "the unlock key".into(), Changed)
            }
            SecurityCommand::RotateDataKeys => {
                (EventKind::Access, "the managers' data key".into(), Rotated)
            }
            SecurityCommand::SetCertValidity { .. } => {
                setting_changed("the lifetime of certificates")
            }
            SecurityCommand::ForceCa
            | SecurityCommand::ConfirmCa { .. }
            | SecurityCommand::AdvanceCa { .. } => return None,
        },
        Command::ChangeCertificates(CertificateChange::Upload { host, certificate }) => (
            EventKind::Certificate,
            host.clone(),
            if certificate.is_some() { Changed } else { Removed },
        ),
        Command::ChangeCertificates(
            CertificateChange::RetireUpload { host, .. }
            | CertificateChange::WithdrawUpload { host },
        ) => (EventKind::Certificate, host.clone(), Removed),
        Command::ChangeCertificates(CertificateChange::BeginCaRotation(_)) => {
            (EventKind::Certificate, "the next CA for routes".into(), Created)
        }
        Command::ChangeCertificates(CertificateChange::FinishCaRotation { .. }) => {
            (EventKind::Certificate, "the CA for routes".into(), Rotated)
        }
        Command::ChangeIngress(IngressChange::Pause { host, message }) => {
            let text =
                if message.is_some() { "its routes are paused" } else { "its routes answer again" };
            (EventKind::Cluster, host.clone(), EventDetail::Noted { text: text.into() })
        }
        Command::ChangeIngress(IngressChange::Settings(change)) if change.console.is_some() => {
            setting_changed("the shared console")
        }
        Command::ChangeIngress(IngressChange::Settings(change)) if change.api.is_some() => {
            setting_changed("the API host")
        }
        Command::ChangeIngress(IngressChange::Settings(change))
            if !crate::is_default(&change.dns) =>
        {
            setting_changed("the DNS provider")
        }
        Command::ChangeIngress(IngressChange::Settings(_)) => {
            setting_changed("the set-up of routes")
        }
        Command::UpdateCluster { .. } => setting_changed("the placement strategy"),
        Command::SetPauseAllowance(_) => setting_changed("the pause allowance"),
        Command::SetRebalancing(_) => setting_changed("rebalancing"),
        Command::SetLease { .. } => setting_changed("the workers' lease"),
        Command::UpdateUpkeep { .. } => setting_changed("the managers' upkeep"),
        Command::ChangeData { change: DataChange::Settings { .. }, .. } => {
            setting_changed("the set-up of backups")
        }
        Command::ChangeMonitoring { change, .. } => return summarize_monitoring(change),
        _ => return summarize_data_command(command),
    })
}

/// Summarizes a request to reset, move, restore or fail over volume data. The outcome is recorded as a separate event.
fn summarize_data_command(command: &Command) -> Option<EventSummary> {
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
    Some((EventKind::Volume, volume.clone(), EventDetail::Noted { text: text.into() }))
}

fn summarize_monitoring(change: &MonitoringChange) -> Option<EventSummary> {
    use EventDetail::{Changed, Created, Removed, Rotated};
    let target_event = |purpose: &str, name, detail| {
        (EventKind::Cluster, format!("{purpose} target {name}"), detail)
    };
    let token_event = |detail| (EventKind::Access, "the token for metrics".to_owned(), detail);
    Some(match change {
        MonitoringChange::BeginEvents => return None,
        MonitoringChange::Alerts(change) => match change {
            AlertChange::Create { name, .. } => target_event("alert", name, Created),
            AlertChange::Remove { name } => target_event("alert", name, Removed),
            AlertChange::SetMail(_) => setting_changed("the set-up of mail"),
            _ => return None,
        },
        MonitoringChange::LogTarget(change) => match change {
            LogTargetChange::Create { name, .. } => target_event("log", name, Created),
            LogTargetChange::Remove { name } => target_event("log", name, Removed),
        },
        MonitoringChange::Scraping(change) => match change {
            ScrapingChange::FirstToken { .. } => token_event(Created),
            ScrapingChange::NextToken { .. } => token_event(Rotated),
            ScrapingChange::ShortenGrace { .. } => token_event(Changed),
            ScrapingChange::Revoke => token_event(Removed),
            ScrapingChange::ManagerPort { .. } => return None,
        },
    })
}

fn summarize_user_change(change: &UserChange) -> Option<EventSummary> {
    use EventDetail::{Created, Removed, Rotated};
    Some(match change {
        UserChange::Create { name, user } => match &user.limited_rights {
            None => (EventKind::Access, format!("user {name}"), Created),
            Some(rights) => {
                let trust =
                    user.trust.as_ref().map(|trust| format!(", for {trust}")).unwrap_or_default();
                user_note(name, format!("was created as {rights}{trust}"))
            }
        },
        UserChange::SetRights { name, after, .. } => user_note(name, format!("is now {after}")),
        UserChange::Invite { name, .. } => user_note(name, "was invited to the console".into()),
        UserChange::SignIn { name, address, .. } => {
            user_note(name, format!("signed in from {address}"))
        }
        UserChange::LogIn(login) => user_note(&login.user, format!("logged in: {}", login.job)),
        UserChange::SignOut { name, .. } => user_note(name, "was signed out".into()),
        UserChange::Revoke { name } => (EventKind::Access, format!("user {name}"), Removed),
        UserChange::ReplaceShared { .. } => (EventKind::Access, SHARED_ADMIN_NAME.into(), Rotated),
        UserChange::Renew { .. } => return None,
    })
}

fn user_note(name: &str, text: String) -> EventSummary {
    (EventKind::Access, format!("user {name}"), EventDetail::Noted { text: text.into() })
}

fn setting_changed(name: &str) -> EventSummary {
    (EventKind::Cluster, name.to_owned(), EventDetail::Changed)
}
