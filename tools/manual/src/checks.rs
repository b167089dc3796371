//! Checks the written pages of the manual against the programs. These checks need no cluster, so they also cover the
//! examples for real servers. `tests/it/manual.rs` runs the other examples.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use clap::Command;
use clap::error::ErrorKind;
use cluster_compose::stack::{self, Stack, StackContext};
use cluster_compose::{ComposeError, ComposeSource, LoadContext, load};
use regex::Regex;

/// The directories of the pages for users.
const SECTIONS: [&str; 4] = ["start", "guides", "concepts", "reference"];

/// Options of other programs that the manual mentions in its prose.
const FOREIGN_OPTIONS: &str = "--architecture --branches --cgroup --clean --cookie-refresh --data-urlencode --destination --disabled-password \
                               --gateway --git --http-socket --http11-socket --locked --mkpath --net-raw --nodes --path --platform \
                               --power-cuts --print-architecture --providers --reflink --remove-orphans --runs --scale --seconds --shape --size-mb \
                               --standby --tar-path --tarball";

pub(crate) fn repository_root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Returns the Markdown files in a directory, without its subdirectories.
pub(crate) fn find_pages(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|extension| extension == "md")).collect()
}

/// Converts a Compose file in `dir`, as the first deploy of a stack does. Every variable is set.
pub(crate) fn read_compose_file(dir: &Path, text: &str) -> Result<Stack, ComposeError> {
    let lookup_variable = |_: &str| Some("value".to_owned());
    let read_file =
        |path: &str| fs::read_to_string(dir.join(path)).map_err(|error| error.to_string());
    let source = ComposeSource { name: "compose.yaml".into(), text: text.to_owned() };
    let loaded =
        load(&[source], &LoadContext { lookup_variable: &lookup_variable, read_file: &read_file })?;
    let context = StackContext {
        name: "shop",
        dir,
        lookup_variable: &lookup_variable,
        profiles: &[],
        builds_images: false,
        existing_volumes: &BTreeSet::new(),
        deployed_services: &[],
        prunes_services: false,
        allows_writable_secrets: true,
        has_dns_hook: false,
    };
    stack::read(&loaded.root, &context)
}

/// Returns the path and text of the README and of each page for users that is not generated.
fn written_pages() -> Vec<(String, String)> {
    let root = repository_root();
    let pages = SECTIONS.iter().flat_map(|section| find_pages(&root.join("docs").join(section)));
    let read = |path: PathBuf| {
        let name = path.strip_prefix(&root).unwrap().display().to_string();
        (name, fs::read_to_string(&path).unwrap())
    };
    let pages = pages.chain([root.join("README.md")]).map(read);
    pages.filter(|(_, text)| !text.starts_with("<!-- `cargo xtask docs`")).collect()
}

/// Returns the language and the content of each code block.
fn code_blocks(page: &str) -> impl Iterator<Item = (&str, &str)> {
    let blocks = page.split("```").skip(1).step_by(2).filter_map(|block| block.split_once('\n'));
    blocks.map(|(info, content)| (info.split(' ').next().unwrap_or(info), content))
}

fn assert_no_problems(find_problems: impl Fn(&str, &str) -> Vec<String>) {
    let mut problems = Vec::new();
    for (path, text) in written_pages() {
        problems.extend(find_problems(&path, &text).iter().map(|found| format!("{path}: {found}")));
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

fn collect_options(command: &Command, options: &mut BTreeSet<String>) {
    for arg in command.get_arguments() {
        let names = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
        options.extend(names.map(|name| format!("--{name}")));
    }
    command.get_subcommands().for_each(|command| collect_options(command, options));
}

#[test]
fn every_option_in_the_prose_exists() {
    let mut options: BTreeSet<String> = FOREIGN_OPTIONS.split(' ').map(str::to_owned).collect();
    for mut binary in crate::binaries() {
        binary.command.build();
        collect_options(&binary.command, &mut options);
    }
    // A name that ends with `-…` stands for a family of options.
    let exists = |name: &String| {
        options.contains(name)
            || name.ends_with('-') && options.iter().any(|other| other.starts_with(name))
    };
    let option = Regex::new(r"[` ](--[a-z][a-z0-9-]*)").unwrap();
    assert_no_problems(|_, text| {
        let prose = text.split("```").step_by(2);
        let mentioned = prose.flat_map(|prose| option.captures_iter(prose));
        mentioned.map(|found| found[1].to_owned()).filter(|name| !exists(name)).collect()
    });
}

#[test]
fn every_command_exists_with_its_options() {
    let programs = crate::binaries().map(|binary| binary.command);
    let line = r"(?m)(?:^|\$ |\| |&& |\$\(|sudo |run: ) *(cluster(?:ctl|-manager|-worker) .*)";
    let line = Regex::new(line).unwrap();
    // The prose may name a command without its arguments.
    let find_problem = |line: &str, is_complete: bool| {
        let words =
            shlex::Shlex::new(line).take_while(|word| !word.starts_with(['|', '<', '>', '&']));
        let words: Vec<String> = words.collect();
        let program = programs.iter().find(|program| program.get_name() == words[0])?;
        let error = program.clone().try_get_matches_from(&words).err()?;
        // Other errors may be due to placeholders such as `IP:PORT`.
        let is_wrong = match error.kind() {
            ErrorKind::UnknownArgument
            | ErrorKind::InvalidSubcommand
            | ErrorKind::ArgumentConflict => true,
            ErrorKind::MissingRequiredArgument => is_complete,
            _ => false,
        };
        is_wrong.then(|| format!("{line}: {error}"))
    };
    assert_no_problems(|_, text| {
        let text = text.replace("\\\n", "");
        let blocks = code_blocks(&text).filter(|(language, _)| ["sh", "yaml"].contains(language));
        let lines = blocks.flat_map(|(_, content)| line.captures_iter(content));
        let in_blocks =
            lines.filter_map(|found| find_problem(found[1].trim_end_matches([')', '"']), true));
        let spans =
            text.split("```").step_by(2).flat_map(|prose| prose.split('`').skip(1).step_by(2));
        let in_prose = spans
            .filter(|span| span.starts_with("clusterctl "))
            .filter_map(|span| find_problem(span, false));
        in_blocks.chain(in_prose).collect()
    });
}

#[test]
fn every_compose_file_converts_without_a_notice() {
    let dir = repository_root().join("examples/guestbook");
    assert_no_problems(|_, text| {
        // The examples that begin with a file name are deployed on a lab, and may need other files of their page.
        let is_standalone = |(language, content): &(&str, &str)| {
            *language == "yaml" && content.contains("services:") && !content.starts_with("# ")
        };
        let problems = |(_, content)| match read_compose_file(&dir, content) {
            Ok(stack) => stack.notices.into_iter().map(|notice| notice.message).collect(),
            Err(error) => vec![error.to_string()],
        };
        code_blocks(text).filter(is_standalone).flat_map(problems).collect()
    });
}

#[test]
fn only_the_upgrade_guide_names_releases() {
    let release = Regex::new(r"[ (]0\.[1-9]\.0\b").unwrap();
    assert_no_problems(|path, text| {
        let lines = text.lines().filter(|line| release.is_match(line));
        lines.filter(|_| !path.starts_with("docs/guides/upgrade")).map(str::to_owned).collect()
    });
}

#[test]
fn figures_of_the_readme_are_those_of_the_performance_page() {
    let read = |path: &str| fs::read_to_string(repository_root().join(path)).unwrap();
    let ranges = Regex::new(r" \([\d.]+ to [\d.]+\)").unwrap();
    let performance = read("docs/reference/performance.md");
    let (readme, performance) = (read("README.md"), ranges.replace_all(&performance, ""));
    let rows: Vec<&str> = readme.lines().filter(|line| line.ends_with(" s |")).collect();
    assert!(!rows.is_empty() && rows.iter().all(|row| performance.contains(row)), "{rows:#?}");
}

#[test]
fn table_of_contents_links_to_every_page() {
    let docs = repository_root().join("docs");
    let contents = fs::read_to_string(docs.join("README.md")).unwrap();
    for path in SECTIONS.iter().chain(&["dev"]).flat_map(|section| find_pages(&docs.join(section)))
    {
        let link = format!("({})", path.strip_prefix(&docs).unwrap().display());
        assert!(contents.contains(&link), "docs/README.md lacks {link}");
    }
}
