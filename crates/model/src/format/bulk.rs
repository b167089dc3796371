//! Rows (tasks, plan steps and status reports), which are stored by position, and the JSON extensions that hold their
//! newer fields.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use crate::command::{PlanStep, StatusReport};
use crate::is_default;
use crate::task::{StatusConditions, StatusReason, Task};

/// The fields that were added to tasks, plan steps and status reports after their positional layout was frozen.
#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct RowExtension {
    #[serde(skip_serializing_if = "is_default")]
    conditions: StatusConditions,
}

pub(super) trait BulkRow: Clone {
    /// Splits the row into its positional part and its extension.
    fn split_extension(&self) -> (Cow<'_, Self>, RowExtension);
    fn merge_extension(&mut self, extension: RowExtension);
}

/// A stored row. Most rows have an empty extension, which takes one byte.
#[derive(Serialize, Deserialize)]
pub(super) struct ExtendedRow<'a, T: Clone> {
    row: Cow<'a, T>,
    extension_json: Option<String>,
}

impl<'a, T: BulkRow> ExtendedRow<'a, T> {
    pub(super) fn new(row: &'a T) -> serde_json::Result<Self> {
        let (row, extension) = row.split_extension();
        let extension_json = (!is_default(&extension)).then(|| serde_json::to_string(&extension));
        Ok(Self { row, extension_json: extension_json.transpose()? })
    }

    pub(super) fn into_row(self) -> serde_json::Result<T> {
        let mut row = self.row.into_owned();
        if let Some(json) = self.extension_json {
            row.merge_extension(serde_json::from_str(&json)?);
        }
        Ok(row)
    }
}

impl BulkRow for Task {
    fn split_extension(&self) -> (Cow<'_, Self>, RowExtension) {
        (Cow::Borrowed(self), RowExtension { conditions: self.conditions().clone() })
    }

    fn merge_extension(&mut self, extension: RowExtension) {
        self.status.details.edit(|details| details.conditions = extension.conditions);
    }
}

impl BulkRow for StatusReport {
    fn split_extension(&self) -> (Cow<'_, Self>, RowExtension) {
        let mut row = Cow::Borrowed(self);
        let conditions = self.conditions.clone();
        if !is_default(&conditions) {
            row.to_mut().conditions = StatusConditions::default();
        }
        (row, RowExtension { conditions })
    }

    fn merge_extension(&mut self, extension: RowExtension) {
        self.conditions = extension.conditions;
    }
}

impl BulkRow for PlanStep {
    fn split_extension(&self) -> (Cow<'_, Self>, RowExtension) {
        let conditions = match self {
            PlanStep::Explain { reason, .. } => StatusReason::Pending(*reason).into(),
            _ => StatusConditions::default(),
        };
        (Cow::Borrowed(self), RowExtension { conditions })
    }

    fn merge_extension(&mut self, extension: RowExtension) {
        if let (PlanStep::Explain { reason, .. }, Some(StatusReason::Pending(stored))) =
            (self, extension.conditions.reason)
        {
            *reason = stored;
        }
    }
}
