//! Monitoring settings: log targets, metrics scraping and alerts. Metrics and logs themselves are never stored in the
//! state.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::alerts::{AlertChange, AlertState};
use crate::log_target::{LogTarget, LogTargetChange};
use crate::scrape::{ScrapeSettings, ScrapingChange};

/// The monitoring settings of a cluster. They are stored by field name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MonitoringSettings {
    /// The log targets by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub log_targets: BTreeMap<String, LogTarget>,
    pub scraping: ScrapeSettings,
    #[serde(skip_serializing_if = "AlertState::is_unused")]
    pub alerts: AlertState,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MonitoringChange {
    /// Starts the event history and changes nothing else. Managers of older releases record no events, so recording
    /// must not start before all managers are upgraded. No `MonitoringChange` enters the log before that upgrade, so
    /// the first one of any variant starts the history.
    BeginEvents,
    LogTarget(LogTargetChange),
    Scraping(ScrapingChange),
    Alerts(AlertChange),
}
