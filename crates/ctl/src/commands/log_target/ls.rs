//! `log-target ls`

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_pb::control::v1::{ListLogTargetsRequest, LogFilter, LogTarget};
use serde::Serialize;

use crate::invocation::Invocation;
use crate::output::{OutputArgs, OutputFormat, Table};

/// Maximum number of nodes listed in one line, and of errors shown for one target.
const MAX_LISTED: usize = 5;

#[derive(Debug, clap::Args)]
pub struct LogTargetLsArgs {
    #[command(flatten)]
    output_args: OutputArgs,
}

#[derive(Serialize)]
struct LogTargetView {
    name: String,
    address: String,
    services: Vec<String>,
    stacks: Vec<String>,
    excluded: Vec<String>,
    /// Services that implement the target. Their own logs are never forwarded to it.
    own_services: Vec<String>,
    header_secret: Option<String>,
    has_ca: bool,
    created_at_ms: u64,
    /// Number of nodes that have reported their status. The counters below are sums over these nodes.
    nodes: u32,
    sent_lines: u64,
    lost_lines: u64,
    /// Number of gaps in which an unknown number of lines may have been lost.
    uncounted_gaps: u64,
    failing: Vec<FailingNodeView>,
    /// The target's response when it last rejected a line.
    last_refusal: Option<String>,
}

#[derive(Serialize)]
struct FailingNodeView {
    node: String,
    error: String,
}

impl From<LogTarget> for LogTargetView {
    fn from(target: LogTarget) -> Self {
        let LogFilter { services, stacks, excluded } = target.filter.unwrap_or_default();
        let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
        let failing = target.failing.into_iter();
        Self {
            name: target.name,
            address: target.address,
            services,
            stacks,
            excluded,
            own_services: target.own_services,
            header_secret: non_empty(target.header_secret),
            has_ca: target.has_ca,
            created_at_ms: target.created_at_ms,
            nodes: target.nodes,
            sent_lines: target.sent_lines,
            lost_lines: target.lost_lines,
            uncounted_gaps: target.uncounted_gaps,
            failing: failing
                .map(|failure| FailingNodeView { node: failure.node_name, error: failure.error })
                .collect(),
            last_refusal: non_empty(target.refusal),
        }
    }
}

pub async fn run(args: &LogTargetLsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let request = ListLogTargetsRequest { stale: args.output_args.stale };
    let response = invocation.client()?.list_log_targets(request).await?;
    let targets: Vec<_> = response.targets.into_iter().map(LogTargetView::from).collect();
    let printer = &mut invocation.printer;
    if args.output_args.quiet {
        return targets.iter().try_for_each(|target| printer.print_line(&target.name));
    }
    if args.output_args.output == OutputFormat::Json {
        printer.json(&targets)?;
    } else {
        let mut table = Table::new(["NAME", "ADDRESS", "SERVICES", "STATE", "SENT", "LOST"]);
        targets.iter().for_each(|target| table.row(target.row()));
        printer.table(&table)?;
        targets.iter().flat_map(LogTargetView::error_lines).for_each(|line| printer.message(&line));
    }
    if !response.older_nodes.is_empty() {
        let nodes = format_node_list(response.older_nodes.iter().map(String::as_str).collect());
        printer
            .message(&format!("warning: workers of an earlier release forward nothing: {nodes}"));
    }
    Ok(())
}

impl LogTargetView {
    fn row(&self) -> [String; 6] {
        let stacks = self.stacks.iter().map(|stack| format!("stack {stack}"));
        let included: Vec<_> = self.services.iter().cloned().chain(stacks).collect();
        let mut services = if included.is_empty() { "all".to_owned() } else { included.join(", ") };
        let excluded = [self.excluded.as_slice(), &self.own_services].concat();
        if !excluded.is_empty() {
            services = format!("{services} but {}", excluded.join(", "));
        }
        let state = match (self.failing.len(), self.nodes) {
            (_, 0) => "no report".to_owned(),
            (0, _) if self.sent_lines == 0 => "nothing sent yet".to_owned(),
            (0, _) => "ok".to_owned(),
            (failing, nodes) => format!("fails on {failing}/{nodes} nodes"),
        };
        let more = if self.uncounted_gaps > 0 { "+" } else { "" };
        let (sent, lost) = (self.sent_lines.to_string(), format!("{}{more}", self.lost_lines));
        [self.name.clone(), self.address.clone(), services, state, sent, lost]
    }

    /// Returns a line for each distinct error with the nodes that report it, and a line for the target's last
    /// rejection.
    fn error_lines(&self) -> Vec<String> {
        let mut nodes_by_error: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for failing in &self.failing {
            nodes_by_error.entry(&failing.error).or_default().push(&failing.node);
        }
        let name = &self.name;
        let errors = nodes_by_error.into_iter().take(MAX_LISTED);
        let errors = errors
            .map(|(error, nodes)| format!("{name} fails on {}: {error}", format_node_list(nodes)));
        let refusal =
            self.last_refusal.iter().map(|reason| format!("{name} refused lines: {reason}"));
        errors.chain(refusal).collect()
    }
}

fn format_node_list(nodes: Vec<&str>) -> String {
    match nodes.split_at_checked(MAX_LISTED) {
        Some((listed, more @ [_, ..])) => format!("{} and {} more", listed.join(", "), more.len()),
        _ => nodes.join(", "),
    }
}
