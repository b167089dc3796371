//! `lab shape NODE`

use std::time::Duration;

use cluster_client::Error;
use cluster_lab::{Lab, LinkDirection, LinkShaping};
use cluster_values::duration::duration;

use super::fault::TrafficDirection;
use super::{LabSelector, to_cli_error};
use crate::invocation::Invocation;

#[derive(Debug, clap::Args)]
#[command(group(clap::ArgGroup::new("what").required(true).multiple(true)
    .args(["delay", "jitter", "loss", "rate"])))]
pub struct LabShapeArgs {
    /// A node, such as worker-1
    #[arg(value_name = "NODE")]
    node: String,

    /// Delay of every frame
    #[arg(long, value_name = "DURATION", value_parser = parse_millis)]
    delay: Option<u32>,

    /// Additional random delay of up to this much; frames keep their order
    #[arg(long, value_name = "DURATION", value_parser = parse_millis)]
    jitter: Option<u32>,

    /// Percentage of frames that are lost
    #[arg(long, value_name = "PERCENT", value_parser = parse_percent)]
    loss: Option<u32>,

    /// Kilobits per second in each direction
    #[arg(long, value_name = "KBIT", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,

    /// Only incoming or only outgoing traffic (default: both)
    #[arg(long)]
    direction: Option<TrafficDirection>,

    /// Only traffic with this node, or with `client`
    #[arg(long, value_name = "NODE")]
    peer: Option<String>,

    #[command(flatten)]
    lab: LabSelector,
}

fn parse_millis(text: &str) -> Result<u32, String> {
    let parsed: Duration = duration(text)?;
    u32::try_from(parsed.as_millis()).map_err(|_| format!("`{text}` is too long"))
}

/// Parses a percentage into parts per million.
fn parse_percent(text: &str) -> Result<u32, String> {
    let number: Option<f64> = text.trim_end_matches('%').parse().ok();
    match number.filter(|number| (0.0..=100.0).contains(number)) {
        // The result is at most one million, which fits in a `u32`.
        Some(number) => Ok((number * 10_000.0).round() as u32),
        None => Err(format!("`{text}` is not a percentage; write for example 5%")),
    }
}

pub fn run(args: &LabShapeArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let lab: Lab = args.lab.open(invocation)?;
    let shaping = LinkShaping {
        loss_ppm: args.loss.unwrap_or_default(),
        delay_ms: args.delay.unwrap_or_default(),
        jitter_ms: args.jitter.unwrap_or_default(),
        rate_kbit: args.rate.unwrap_or_default(),
    };
    let directions = match args.direction {
        Some(direction) => vec![LinkDirection::from(direction)],
        None => vec![LinkDirection::In, LinkDirection::Out],
    };
    for direction in directions {
        lab.shape_traffic_one_way(&args.node, direction, args.peer.as_deref(), shaping)
            .map_err(|error| to_cli_error(&error))?;
    }
    invocation.printer.print_line(&args.node)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percentages_parse_to_parts_per_million() {
        assert_eq!(parse_percent("5%"), Ok(50_000));
        assert_eq!(parse_percent("0.1"), Ok(1000));
        for text in ["", "101", "-1", "x%", "NaN"] {
            assert!(parse_percent(text).is_err(), "{text}");
        }
    }
}
