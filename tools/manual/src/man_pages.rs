//! Generates a man page for each command, named in git's style: `clusterctl-service-create`.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use clap::Command;
use clap_mangen::Man;

pub(crate) fn write(command: &Command, section: &str, dir: &Path) -> Result<()> {
    let mut command = command.clone().disable_help_subcommand(true);
    command.build();
    write_page(&command, section, command.get_name(), dir)
}

fn write_page(command: &Command, section: &str, program: &str, dir: &Path) -> Result<()> {
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
        write_page(sub, section, program, dir)?;
    }
    let name = command.get_display_name().unwrap_or_else(|| command.get_name()).to_owned();
    let page = Man::new(command.clone())
        .title(name.to_ascii_uppercase())
        .section(section)
        .source(program)
        .manual("Container cluster");
    let mut text = Vec::new();
    page.render(&mut text).with_context(|| format!("writing the page of {name}"))?;
    let path = dir.join(format!("{name}.{section}"));
    fs::write(&path, left_align(&String::from_utf8_lossy(&text)))
        .with_context(|| format!("writing {}", path.display()))
}

/// Turns off justification and hyphenation, because lines with long options have too few spaces to justify. Words may
/// break only between optional parts, as in `KEY[,size=20G][,nocopy]`, which can be longer than a line.
fn left_align(page: &str) -> String {
    let lines = page.lines().map(|line| {
        if line.starts_with(".TH ") {
            // `.TH` resets adjustment and hyphenation, so set both after it.
            format!("{line}\n.ad l\n.nh\n")
        } else {
            line.replace("][", "]\\:[") + "\n"
        }
    });
    lines.collect()
}
