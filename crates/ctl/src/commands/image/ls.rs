//! `image ls`

use std::collections::BTreeMap;

use cluster_client::Error;
use cluster_pb::control::v1::ListImagesRequest;
use serde::Serialize;

use super::{refuse_failures, tell_left_out};
use crate::filter::{Key, keep};
use crate::invocation::Invocation;
use crate::output::{Choice, Format, Table};
use crate::text::bytes;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only this node (default: all ready workers)
    #[arg(long, value_name = "NODE")]
    node: Option<String>,

    /// Output format
    #[arg(long, short, value_name = "FORMAT", default_value = "table")]
    output: Format,

    /// Print only the names
    #[arg(long, short)]
    quiet: bool,

    /// Do not shorten long values
    #[arg(long)]
    no_trunc: bool,

    #[command(flatten)]
    choice: Choice,
}

/// Of digests, as Docker shows them.
const DIGITS: usize = 12;

const KEYS: &[Key<ImageView>] = &[
    ("reference", |row, pattern| {
        matches(&row.name, pattern) || matches(split(&row.name).0, pattern)
    }),
    // As in Docker: a digest is no tag. `image prune` removes such.
    ("dangling", |row, wanted| row.name.contains('@') == (wanted == "true")),
    ("node", |row, node| row.nodes.iter().any(|name| name == node)),
];

/// Repository and tag.
fn split(name: &str) -> (&str, &str) {
    let name = name.split('@').next().unwrap_or_default();
    match name.rsplit_once(':') {
        // The colon of a port is before a slash.
        Some((repository, tag)) if !tag.contains('/') => (repository, tag),
        _ => (name, "<none>"),
    }
}

/// A digest in a name is longer than all columns together.
fn in_short(name: &str) -> String {
    match name.split_once("@sha256:") {
        Some((name, hex)) => {
            let hex: String = hex.chars().take(DIGITS).collect();
            format!("{name}@sha256:{hex}…")
        }
        None => name.to_owned(),
    }
}

/// `*` stands for anything.
fn matches(name: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('*');
    let first = parts.next().unwrap_or_default();
    let Some(mut rest) = name.strip_prefix(first) else { return false };
    let Some(last) = parts.next_back() else { return rest.is_empty() };
    for part in parts {
        match rest.split_once(part) {
            Some((_, after)) => rest = after,
            None => return false,
        }
    }
    rest.ends_with(last)
}

/// The same content under the same name, wherever it is.
#[derive(Debug, PartialEq, Eq, Serialize)]
struct ImageView {
    name: String,
    digest: String,
    /// Unpacked.
    size_bytes: u64,
    nodes: Vec<String>,
}

pub async fn run(args: &Args, invocation: &mut Invocation) -> Result<(), Error> {
    let request = ListImagesRequest { node: args.node.clone().unwrap_or_default() };
    let nodes = invocation.client()?.list_images(request).await?.nodes;
    let mut images: BTreeMap<(String, String), ImageView> = BTreeMap::new();
    for node in &nodes {
        for image in &node.images {
            let key = (image.name.clone(), image.digest.clone());
            let view = images.entry(key).or_insert_with(|| ImageView {
                name: image.name.clone(),
                digest: image.digest.clone(),
                size_bytes: image.size_bytes,
                nodes: Vec::new(),
            });
            view.nodes.push(node.node_name.clone());
        }
    }
    let mut rows: Vec<ImageView> = images.into_values().collect();
    keep(&mut rows, &args.choice.filter, KEYS)?;
    let printer = &mut invocation.printer;
    if args.quiet {
        rows.iter().try_for_each(|row| printer.data(&row.name))?;
    } else if args.output == Format::Json {
        printer.json(&rows)?;
    } else {
        let mut table = Table::new(["IMAGE", "DIGEST", "SIZE", "NODES"]);
        for row in rows {
            let digest = row.digest.split_once(':').map_or(row.digest.as_str(), |(_, hex)| hex);
            let digests = if args.no_trunc { digest.len() } else { DIGITS };
            let digest: String = digest.chars().take(digests).collect();
            let (repository, tag) = split(&row.name);
            let fields = [
                ("Repository", repository),
                ("Tag", tag),
                ("ID", digest.as_str()),
                ("Image", row.name.as_str()),
            ];
            let fields = fields.map(|(name, value)| (name, value.to_owned()));
            let name = if args.no_trunc { row.name } else { in_short(&row.name) };
            table.row([name, digest, bytes(row.size_bytes), row.nodes.join(", ")]);
            fields.into_iter().for_each(|(name, value)| table.field(name, value));
        }
        printer.listing(&table, args.choice.format.as_ref())?;
    }
    tell_left_out(invocation, args.node.as_deref()).await;
    let failed = nodes.iter().filter(|node| !node.error.is_empty());
    if failed.clone().count() == nodes.len() {
        return refuse_failures("say what it has", &nodes);
    }
    failed.for_each(|node| {
        invocation.printer.say(&format!("{}: {}", node.node_name, node.error));
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_found_by_patterns() {
        for (name, pattern, expected) in [
            ("nginx:1.27", "nginx:*", true),
            ("nginx:1.27", "*27", true),
            ("nginx:1.27", "n*x:*7", true),
            ("nginx:1.27", "nginx", false),
            ("nginx", "nginx", true),
            ("aba", "ab*ba", false),
        ] {
            assert_eq!(matches(name, pattern), expected, "{name} {pattern}");
        }
        assert_eq!(split("localhost:5000/web"), ("localhost:5000/web", "<none>"));
        assert_eq!(split("localhost:5000/web:1"), ("localhost:5000/web", "1"));
    }
}
