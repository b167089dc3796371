//! `proposal ls|show|approve|reject|withdraw`

mod submit;
pub mod view;

use clap::Subcommand;
use cluster_client::Error;
use cluster_input::quote::one_line;
use cluster_model::proposal::ProposalStatus;
use cluster_pb::control::v1::decide_proposal_request::Decision;
use cluster_pb::control::v1::{DecideProposalRequest, GetProposalRequest, ListProposalsRequest};

pub use self::submit::{ProposeArgs, change_set};
use self::view::{ProposalDetails, ProposalView};
use super::service::converge::WaitArgs;
use crate::confirmation::ConfirmArgs;
use crate::invocation::Invocation;
use crate::output::{OutputArgs, OutputFormat, Table};
use crate::text::format_time_ago;

#[derive(Debug, Subcommand)]
pub enum ProposalCommand {
    /// List the open proposals
    Ls {
        /// Also list the closed proposals of the last 7 days
        #[arg(long, short)]
        all: bool,

        #[command(flatten)]
        output_args: OutputArgs,
    },
    /// Show a proposal's changes, and its forecast
    Show {
        /// The proposal's number
        number: u64,

        /// Output format
        #[arg(long, short, value_name = "FORMAT", default_value = "table")]
        output: OutputFormat,
    },
    /// Show a proposal, ask for confirmation, and make its changes
    ///
    /// You need the rights to make the changes yourself, and you cannot approve your own proposal.
    Approve {
        /// The proposal's number
        number: u64,

        #[command(flatten)]
        confirmation: ConfirmArgs,

        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Reject the proposal of another user
    Reject {
        /// The proposal's number
        number: u64,
    },
    /// Withdraw your own proposal
    Withdraw {
        /// The proposal's number
        number: u64,
    },
}

pub async fn run(verb: &ProposalCommand, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        ProposalCommand::Ls { all, output_args } => list(*all, output_args, invocation).await,
        ProposalCommand::Show { number, output } => {
            let details = ProposalDetails::from(
                invocation.client()?.get_proposal(GetProposalRequest { number: *number }).await?,
            );
            match output {
                OutputFormat::Json => invocation.printer.json(&details),
                OutputFormat::Table => invocation.printer.print_line(&details.lines().join("\n")),
            }
        }
        ProposalCommand::Approve { number, confirmation, wait } => {
            Box::pin(approve(*number, *confirmation, wait, invocation)).await
        }
        ProposalCommand::Reject { number } => close(*number, Decision::Reject, invocation).await,
        ProposalCommand::Withdraw { number } => {
            close(*number, Decision::Withdraw, invocation).await
        }
    }
}

async fn list(
    includes_closed: bool,
    output_args: &OutputArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut proposals = invocation
        .client()?
        .list_proposals(ListProposalsRequest { stale: output_args.stale })
        .await?
        .proposals;
    proposals.retain(|proposal| includes_closed || proposal.status == ProposalStatus::Open.name());
    let printer = &mut invocation.printer;
    if output_args.quiet {
        return proposals
            .iter()
            .try_for_each(|proposal| printer.print_line(&proposal.number.to_string()));
    }
    if output_args.output == OutputFormat::Json {
        return printer.json(&Vec::from_iter(proposals.into_iter().map(ProposalView::from)));
    }
    let mut table = Table::new(["NUMBER", "AUTHOR", "CREATED", "STATUS", "CHANGES"]);
    for proposal in proposals {
        let (created, changes) = (
            format_time_ago(proposal.created_at_ms, invocation.clock.now_ms()),
            proposal.summary.join(", "),
        );
        table.row([
            proposal.number.to_string(),
            proposal.author,
            created,
            proposal.status,
            one_line(&changes).to_string(),
        ]);
    }
    printer.table(&table)
}

async fn approve(
    number: u64,
    confirmation: ConfirmArgs,
    wait: &WaitArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let mut client = invocation.client()?;
    let response = client.get_proposal(GetProposalRequest { number }).await?;
    let accepted_disruptions = response.disruptions.clone();
    if !response.obstacle.is_empty() {
        return Err(Error::refused(response.obstacle));
    }
    if response.forecast.is_none() {
        return Err(Error::refused(format!(
            "proposal {number} is already {}",
            response.proposal.unwrap_or_default().status
        )));
    }
    ProposalDetails::from(response)
        .lines()
        .iter()
        .for_each(|line| invocation.printer.message(line));
    confirmation.confirm(&mut invocation.printer, &[])?;
    let before = submit::services_before(&mut client, wait).await?;
    let request =
        DecideProposalRequest { number, decision: Decision::Approve.into(), accepted_disruptions };
    let proposal = client.decide_proposal(request).await?.proposal.unwrap_or_default();
    invocation
        .printer
        .print_result(&number.to_string(), &format!("proposal {number} is approved"))?;
    submit::wait_for_services(invocation, &mut client, &proposal, &before, wait).await
}

async fn close(number: u64, decision: Decision, invocation: &mut Invocation) -> Result<(), Error> {
    let request = DecideProposalRequest {
        number,
        decision: decision.into(),
        accepted_disruptions: Vec::new(),
    };
    let proposal =
        invocation.client()?.decide_proposal(request).await?.proposal.unwrap_or_default();
    invocation
        .printer
        .print_result(&number.to_string(), &format!("proposal {number} is {}", proposal.status))
}
