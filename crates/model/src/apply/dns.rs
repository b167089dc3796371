//! Applies the leader's progress with DNS records.

use super::ApplyContext;
use crate::command::ApplyError;
use crate::event::{Event, EventDetail, EventKind};
use crate::ingress::dns::{DnsChange, DnsProvider, DnsSettings, DnsStatus};
use crate::secrets::FileKind;

impl ApplyContext<'_> {
    pub(super) fn check_dns_secret(&self, settings: &DnsSettings) -> Result<(), ApplyError> {
        if settings.provider == DnsProvider::Cloudflare
            && self.state.file(FileKind::Secret, &settings.secret).is_none()
        {
            return Err(ApplyError::NotFound {
                kind: "secret".into(),
                id: settings.secret.clone(),
            });
        }
        Ok(())
    }

    /// Makes the leader compare the records again. Without a provider, the status is cleared instead.
    pub(super) fn request_dns_sync(&mut self) {
        let index = self.index;
        self.state.edit_ingress(|tables| match tables.settings.dns.provider {
            DnsProvider::None => tables.dns = DnsStatus::default(),
            DnsProvider::Cloudflare | DnsProvider::Hook => tables.dns.request_index = index,
        });
    }

    pub(super) fn change_dns(&mut self, change: &DnsChange) {
        if self.state.ingress_settings().dns.provider == DnsProvider::None {
            return;
        }
        match change {
            DnsChange::Nodes(nodes) => {
                self.state.edit_ingress(|tables| tables.dns.nodes = nodes.clone())
            }
            DnsChange::Synced { sync, corrected } => {
                if sync.addresses != self.state.dns_status().last_sync.addresses {
                    let addresses: Vec<String> =
                        sync.addresses.iter().map(ToString::to_string).collect();
                    self.record_dns_event(
                        "DNS",
                        &format!("the records now lead to {}", addresses.join(", ")),
                    );
                    let at_ms = self.at_ms;
                    self.state.edit_ingress(|tables| tables.dns.changed_at_ms = at_ms);
                }
                for host in corrected {
                    self.record_dns_event(
                        host,
                        "its DNS records were changed at the provider, and were put back",
                    );
                }
                self.state.edit_ingress(|tables| tables.dns.last_sync = sync.clone());
            }
            DnsChange::Claimed(host) => {
                self.record_dns_event(host, "its DNS records were replaced");
                self.request_dns_sync();
            }
        }
    }

    fn record_dns_event(&mut self, name: &str, text: &str) {
        let event = Event::new(
            self.at_ms,
            EventKind::Cluster,
            name,
            EventDetail::Noted { text: text.into() },
        );
        self.record_event(Event { user: self.user.to_owned(), ..event });
    }
}
