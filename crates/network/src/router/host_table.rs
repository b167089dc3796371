//! Loads an nftables table that the router owns on the host, and detects external changes to it.

use std::fmt;
use std::time::{Duration, Instant};

use super::error::RouterError;
use crate::kernel::netfilter::generation::GenerationReader;
use crate::kernel::nft;

#[derive(Debug, Clone)]
pub struct NftTableId {
    pub family: &'static str,
    pub name: String,
}

impl fmt::Display for NftTableId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.family, self.name)
    }
}

/// The rules that were last loaded into a table, and the listing that `nft` printed right afterwards.
#[derive(Debug, Default)]
pub struct HostTableState {
    loaded_rules: String,
    listing: String,
    /// The host's ruleset generation at which the listing was last verified.
    generation: Option<u32>,
    /// The rules that `nft` last rejected, with the time and the reason.
    last_rejection: Option<(String, Instant, String)>,
}

/// Delay before rejected rules are tried again.
const REJECTED_RETRY_DELAY: Duration = Duration::from_secs(300);

impl HostTableState {
    /// Returns whether the table is unchanged since the last load. Before the first load, a previous worker's table
    /// counts as intact.
    pub async fn is_intact(&mut self, table: &NftTableId, generation: &GenerationReader) -> bool {
        let generation = generation.current().ok();
        if generation.is_some() && generation == self.generation {
            return true;
        }
        match list_table(table).await {
            Ok(current) if current == self.listing => {
                self.generation = generation;
                true
            }
            Ok(_) => self.listing.is_empty(),
            // Without `nft` the table cannot be checked. Loaded rules do not disappear by themselves, so assume they
            // are intact.
            Err(nft::NftError::Exec { .. }) => !self.listing.is_empty(),
            Err(nft::NftError::Rejected { .. }) => false,
        }
    }

    /// Loads the rules, unless the table is intact and already has them.
    pub async fn load(
        &mut self,
        rules: String,
        table: &NftTableId,
        is_intact: bool,
    ) -> Result<(), RouterError> {
        if is_intact && rules == self.loaded_rules {
            return Ok(());
        }
        (self.last_rejection, self.generation) = (None, None);
        if let Err(error) = nft::load(&rules).await {
            if let nft::NftError::Rejected { reason, .. } = &error {
                self.last_rejection = Some((rules, Instant::now(), reason.clone()));
            }
            return Err(host_firewall_error(error));
        }
        self.listing = list_table(table).await.map_err(host_firewall_error)?;
        self.loaded_rules = rules;
        Ok(())
    }

    /// Fails with the previous error, without running `nft`, if `nft` recently rejected the same rules in
    /// [`HostTableState::load`].
    pub fn check_not_rejected(&self, rules: &str) -> Result<(), RouterError> {
        match &self.last_rejection {
            Some((rejected, rejected_at, reason))
                if rejected == rules && rejected_at.elapsed() < REJECTED_RETRY_DELAY =>
            {
                Err(host_firewall_error(nft::NftError::Rejected {
                    program: "nft",
                    reason: reason.clone(),
                }))
            }
            _ => Ok(()),
        }
    }

    /// Deletes the table. Succeeds if the table does not exist.
    pub async fn unload(&mut self, table: &NftTableId) -> Result<(), RouterError> {
        nft::load(&format!("table {table}\ndelete table {table}\n"))
            .await
            .map_err(host_firewall_error)?;
        (self.loaded_rules, self.listing, self.generation) = Default::default();
        Ok(())
    }
}

async fn list_table(table: &NftTableId) -> Result<String, nft::NftError> {
    nft::run_nft(&["list", "table", table.family, &table.name], "").await
}

fn host_firewall_error(source: nft::NftError) -> RouterError {
    RouterError::Firewall { namespace: "machine", source }
}
