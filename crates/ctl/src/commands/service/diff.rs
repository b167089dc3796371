//! `service diff SERVICE [--from N] [--to N]`: shows the differences between the task specs of two revisions.

use cluster_client::Error;
use cluster_client::describe::diff::{
    FieldDifference, has_incomparable_values, revision_differences, table_rows,
};
use cluster_pb::types::v1::Revision;
use serde::Serialize;

use super::history::list_revisions;
use super::rollback::parse_revision;
use crate::invocation::Invocation;
use crate::output::{OutputFormat, Table};

#[derive(Debug, clap::Args)]
pub struct ServiceDiffArgs {
    /// Name, id, or at least its first six characters
    service: String,

    /// The older revision (default: the one before the current one)
    #[arg(long, value_name = "REVISION", value_parser = parse_revision, allow_hyphen_values = true)]
    from: Option<u32>,

    /// The newer revision (default: the current one)
    #[arg(long, value_name = "REVISION", value_parser = parse_revision, allow_hyphen_values = true)]
    to: Option<u32>,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,

    /// Read from any manager without asking the leader; the result may be slightly out of date
    #[arg(long)]
    stale: bool,
}

#[derive(Serialize)]
struct RevisionDiffView {
    from: u32,
    to: u32,
    differences: Vec<FieldDifference>,
}

pub async fn run(args: &ServiceDiffArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let history = list_revisions(&mut invocation.client()?, &args.service, args.stale).await?;
    let from = select_revision(&history, "--from", args.from, |revision| revision.previous)?;
    let to = select_revision(&history, "--to", args.to, |revision| revision.current)?;
    let view = RevisionDiffView {
        from: from.number,
        to: to.number,
        differences: revision_differences(from, to)?,
    };
    let printer = &mut invocation.printer;
    if args.output == OutputFormat::Json {
        return printer.json(&view);
    }
    printer.message(&format!("from revision {} to revision {}", view.from, view.to));
    let is_masked = has_incomparable_values(to);
    if is_masked {
        printer.message(
            "notice: your role cannot read the values of variables, so they are not compared",
        );
    }
    if view.differences.is_empty() {
        printer.message(if is_masked {
            "all other settings are equal"
        } else {
            "both run the same"
        });
        return Ok(());
    }
    let mut table = Table::new(["FIELD", "FROM", "TO"]);
    table_rows(view.differences).into_iter().for_each(|row| table.row(row));
    printer.table(&table)
}

fn select_revision<'a>(
    history: &'a [Revision],
    flag: &str,
    requested: Option<u32>,
    is_default: impl Fn(&Revision) -> bool,
) -> Result<&'a Revision, Error> {
    let found = match requested {
        Some(number) => history.iter().find(|revision| revision.number == number),
        None => history.iter().find(|revision| is_default(revision)),
    };
    let numbers: Vec<String> = history.iter().map(|revision| revision.number.to_string()).collect();
    found.ok_or_else(|| match requested {
        Some(number) => Error::refused(format!(
            "{flag}: revision {number} is not kept; there are {}",
            numbers.join(", ")
        )),
        None => Error::refused("the service has no earlier revision")
            .hint("choose two of `clusterctl service history` with --from and --to"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_revision_is_reported() {
        let history = [Revision { number: 3, current: true, ..Default::default() }];
        let error =
            select_revision(&history, "--from", None, |revision| revision.previous).unwrap_err();
        assert!(error.message.contains("no earlier revision"));
        let error = select_revision(&history, "--from", Some(1), |_| true).unwrap_err();
        assert_eq!(error.message, "--from: revision 1 is not kept; there are 3");
    }
}
