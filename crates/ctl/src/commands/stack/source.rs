//! `stack source [STACK]`: prints or saves the Compose files that a deploy has stored.

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Component, Path, PathBuf};

use cluster_client::Error;
use cluster_client::describe::stack::{describe_commit, describe_deployer, describe_drift};
use cluster_pb::control::v1::stack_source::File;
use cluster_pb::control::v1::{GetStackRequest, ReadStackSourceRequest, StackSource};
use cluster_wire::Code;

use super::project::StackNameArg;
use crate::invocation::Invocation;
use crate::output::Printer;
use crate::text::format_rfc3339;

#[derive(Debug, clap::Args)]
#[command(
    before_help = "Examples:\n  clusterctl stack source shop\n  \
                   clusterctl stack source shop --to shop     # all files, into a new directory",
    after_help = "The files are stored as they were written, before interpolation. Env files, the files of secrets and \
                  configs, and build contexts are not stored."
)]
pub struct StackSourceArgs {
    #[command(flatten)]
    stack: StackNameArg,

    /// The number of an earlier deploy (default: the latest)
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(1..))]
    deploy: Option<u32>,

    /// Print only this file
    #[arg(long, value_name = "NAME", conflicts_with = "to")]
    file: Option<String>,

    /// Save the files in this directory, without replacing any file
    #[arg(long, value_name = "DIR")]
    to: Option<PathBuf>,

    /// Read from any manager without asking the leader; the result may be slightly out of date
    #[arg(long)]
    stale: bool,
}

pub async fn run(args: &StackSourceArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let (stack, mut client, stale) = (args.stack.resolve()?, invocation.client()?, args.stale);
    let request =
        ReadStackSourceRequest { stack: stack.clone(), deploy: args.deploy.unwrap_or(0), stale };
    let response = client.read_stack_source(request).await.map_err(|error| match error.code {
        Some(Code::NotFound) => error.hint(
            "`clusterctl stack ls` lists the stacks, and each `stack deploy` stores its files",
        ),
        _ => error,
    })?;
    let (deploy, printer) = (response.deploy.unwrap_or_default(), &mut invocation.printer);
    let source = deploy.source.clone().unwrap_or_default();
    let commit =
        describe_commit(&source).map(|commit| format!(", from {commit}")).unwrap_or_default();
    printer.message(&format!(
        "deploy {} of stack {stack}, {} at {}{commit}",
        deploy.number,
        describe_deployer(&deploy),
        format_rfc3339(deploy.at_ms)
    ));
    if source.files.is_empty() {
        return Err(Error::refused("the files of this deploy were too large to be stored"));
    }
    if !deploy.proposed_by.is_empty() {
        printer.message("warning: the approver saw the changes, but not these files; check them with `clusterctl stack diff`");
    }
    if args.deploy.is_none() {
        for drift in client.get_stack(GetStackRequest { stack, stale }).await?.drift {
            printer.message(&format!(
                "warning: service {} {}",
                drift.service,
                describe_drift(&drift)
            ));
        }
    }
    match (&args.to, &args.file) {
        (Some(dir), _) => save(&source, dir, printer),
        (None, Some(name)) => {
            let file = source.files.iter().find(|file| file.name == *name).ok_or_else(|| {
                let names = Vec::from_iter(source.files.iter().map(|file| file.name.as_str()));
                Error::refused(format!("--file: this deploy has no file `{name}`"))
                    .hint(format!("its files are {}", names.join(", ")))
            })?;
            printer.write_stdout(file.text.as_bytes())
        }
        (None, None) => print_all(&source.files, printer),
    }
}

fn print_all(files: &[File], printer: &mut Printer) -> Result<(), Error> {
    if let [only] = files {
        return printer.write_stdout(only.text.as_bytes());
    }
    printer.message(&format!(
        "notice: this deploy has {} files; to deploy them again, save them with --to DIR",
        files.len()
    ));
    files.iter().try_for_each(|File { name, text, .. }| {
        printer.write_stdout(format!("--- # {name}\n{}\n", text.trim_end()).as_bytes())
    })
}

/// Another user chose the name. It must not lead out of the directory, nor create a file that another program obeys,
/// such as `.env` or the `config` of a Git repository.
pub(super) fn is_safe_name(name: &str) -> bool {
    let is_visible = |part| match part {
        Component::Normal(name) => !name.as_encoded_bytes().starts_with(b"."),
        other => other == Component::CurDir,
    };
    let path = Path::new(name);
    path.components().all(is_visible)
        && path.extension().is_some_and(|extension| extension == "yaml" || extension == "yml")
}

fn save(source: &StackSource, dir: &Path, printer: &mut Printer) -> Result<(), Error> {
    let (inside, outside): (Vec<&File>, Vec<&File>) =
        source.files.iter().partition(|file| is_safe_name(&file.name));
    let mut missing = Vec::new();
    for file in inside {
        let path = dir.join(&file.name);
        match fs::read(&path) {
            Ok(content) if content == file.text.as_bytes() => {}
            Ok(_) => {
                return Err(Error::refused(format!(
                    "{} exists and differs, so nothing was saved",
                    path.display()
                ))
                .hint("name a new directory with --to"));
            }
            Err(_) => missing.push((path, &file.text)),
        }
    }
    for (path, text) in missing {
        let write = || {
            fs::create_dir_all(path.parent().unwrap_or(dir))?;
            let mut file =
                OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
            file.write_all(text.as_bytes())
        };
        write().map_err(|error| {
            Error::refused(format!("writing {}", path.display())).cause(error.to_string())
        })?;
        printer.message(&format!("{} is saved", path.display()));
    }
    for File { name, .. } in outside {
        printer.message(&format!("warning: {name} was not saved, because it is hidden, outside the project's directory or not named like a YAML file; --file prints it"));
    }
    let mut words = vec!["clusterctl".to_owned(), "stack".to_owned(), "deploy".to_owned()];
    for file in source.files.iter().filter(|file| !file.included) {
        words.extend(["-c".to_owned(), dir.join(&file.name).display().to_string()]);
    }
    words.extend(
        source.profiles.iter().flat_map(|profile| ["--profile".to_owned(), profile.clone()]),
    );
    words.push(source.stack.clone());
    let command = shlex::try_join(words.iter().map(String::as_str)).unwrap_or_default();
    printer.message(&format!(
        "add the env files and other files that the Compose files name, and run `{command}`"
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_visible_yaml_files_below_the_directory_are_saved() {
        assert!(["compose.yaml", "./parts/web.yml"].into_iter().all(is_safe_name));
        for name in
            ["../a.yaml", "/a.yaml", ".env", ".git/config", "config", ".github/workflows/a.yml"]
        {
            assert!(!is_safe_name(name), "{name}");
        }
    }
}
