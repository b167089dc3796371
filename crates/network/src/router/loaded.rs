//! A table of the machine's packet filter that is the router's alone, and whether it is still as it was loaded.

use std::fmt;
use std::time::{Duration, Instant};

use super::error::Error;
use crate::kernel::netfilter::generation::Generation;
use crate::kernel::nft;

#[derive(Debug, Clone)]
pub struct Table {
    pub family: &'static str,
    pub name: String,
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.family, self.name)
    }
}

/// What was loaded, and how nft listed it then.
#[derive(Debug, Default)]
pub struct Loaded {
    text: String,
    listing: String,
    /// How often the machine's packet filter had been changed when the listing was as here.
    generation: Option<u32>,
    /// What `nft` refused last, when, and why.
    refused: Option<(String, Instant, String)>,
}

/// Until rules that were refused are tried again.
const REST: Duration = Duration::from_secs(300);

impl Loaded {
    /// Whether the rules are still as they were loaded. Those of a predecessor will do until ours come.
    pub async fn is_intact(&mut self, table: &Table, generation: &Generation) -> bool {
        let generation = generation.now().ok();
        if generation.is_some() && generation == self.generation {
            return true;
        }
        match listing(table).await {
            Ok(now) if now == self.listing => {
                self.generation = generation;
                true
            }
            Ok(_) => self.listing.is_empty(),
            // Without `nft` this cannot be checked; rules that were loaded do not disappear by themselves.
            Err(nft::Error::Run { .. }) => !self.listing.is_empty(),
            Err(nft::Error::Refused { .. }) => false,
        }
    }

    /// Loads the rules if they are missing or have changed.
    pub async fn load(
        &mut self,
        text: String,
        table: &Table,
        is_intact: bool,
    ) -> Result<(), Error> {
        if is_intact && text == self.text {
            return Ok(());
        }
        (self.refused, self.generation) = (None, None);
        if let Err(error) = nft::load(&text).await {
            if let nft::Error::Refused { reason, .. } = &error {
                self.refused = Some((text, Instant::now(), reason.clone()));
            }
            return Err(failed(error));
        }
        self.listing = listing(table).await.map_err(failed)?;
        self.text = text;
        Ok(())
    }

    /// Fails as [`Loaded::load`] did a while ago for the same rules, without trying them.
    pub fn refuse_again(&self, text: &str) -> Result<(), Error> {
        match &self.refused {
            Some((refused, at, reason)) if refused == text && at.elapsed() < REST => {
                Err(failed(nft::Error::Refused { program: "nft", reason: reason.clone() }))
            }
            _ => Ok(()),
        }
    }

    /// Removes the table. One that is gone already is fine.
    pub async fn unload(&mut self, table: &Table) -> Result<(), Error> {
        nft::load(&format!("table {table}\ndelete table {table}\n")).await.map_err(failed)?;
        (self.text, self.listing, self.generation) = Default::default();
        Ok(())
    }
}

async fn listing(table: &Table) -> Result<String, nft::Error> {
    nft::ask(&["list", "table", table.family, &table.name], "").await
}

fn failed(source: nft::Error) -> Error {
    Error::Filter { place: "machine", source }
}
