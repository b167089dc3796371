//! The pages of the manual, their fenced blocks, and the commands in these.

use std::fs;
use std::path::{Path, PathBuf};

const FENCE: &str = "```";
const GENERATED: &str = "docs/commands.md";

pub struct Page {
    /// From the root of the repository.
    pub path: String,
    pub text: String,
}

pub struct Block {
    /// What follows the opening fence, such as `sh`.
    pub info: String,
    pub line: usize,
    lines: Vec<String>,
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

impl Page {
    pub fn read(path: &str) -> Self {
        let text = fs::read_to_string(root().join(path));
        Self { path: path.to_owned(), text: text.unwrap_or_else(|error| panic!("{path}: {error}")) }
    }

    /// All pages that are not generated.
    pub fn all() -> Vec<Self> {
        let mut pages = Vec::new();
        for folder in ["", "docs/"] {
            for entry in fs::read_dir(root().join(folder)).expect("a folder of pages") {
                let name = entry.expect("an entry").file_name();
                let path = format!("{folder}{}", name.to_string_lossy());
                if path.ends_with(".md") && path != GENERATED {
                    pages.push(Self::read(&path));
                }
            }
        }
        pages
    }

    pub fn blocks(&self) -> Vec<Block> {
        let mut blocks = Vec::new();
        let mut lines = (1..).zip(self.text.lines());
        while let Some((line, text)) = lines.next() {
            // Blocks in lists are indented.
            let Some(info) = text.trim_start().strip_prefix(FENCE) else { continue };
            let indent = &text[..text.len() - text.trim_start().len()];
            let body = lines.by_ref().map(|(_, text)| text.strip_prefix(indent).unwrap_or(text));
            let lines = body.take_while(|text| *text != FENCE).map(str::to_owned).collect();
            blocks.push(Block { info: info.to_owned(), line, lines });
        }
        blocks
    }
}

impl Block {
    /// Continued lines and here-documents belong to the command that they follow.
    pub fn commands(&self) -> Vec<String> {
        let mut commands: Vec<String> = Vec::new();
        let (mut in_document, mut continued) = (false, false);
        for line in &self.lines {
            match commands.last_mut().filter(|_| in_document || continued) {
                Some(command) => command.extend(["\n", line]),
                None => commands.push(line.clone()),
            }
            in_document = line.ends_with("<<'END'") || (in_document && line != "END");
            continued = line.ends_with('\\');
        }
        commands
    }
}
