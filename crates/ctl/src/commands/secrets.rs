//! `secret|config create|ls|inspect|update|rm`, `config cat`: files that services get, in numbered versions.

mod rolling;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::Subcommand;
use cluster_client::Error;
use cluster_model::secrets::FileKind;
use cluster_pb::control::v1::{
    CreateFileRequest, ListFilesRequest, ReadConfigRequest, RemoveFileRequest, StoredFile,
    UpdateFileRequest,
};
use cluster_values::label::{Label, label};
use cluster_values::secrets::{kind_number, version};
use serde::Serialize;

use super::service::DryRun;
use super::service::converge::{self, Goal, Patience};
use crate::flags::secret_content;
use crate::invocation::{Invocation, for_each};
use crate::output::{Format, Show, Table, pairs};
use crate::text::moment;

#[derive(Debug, Subcommand)]
pub enum SecretVerb {
    /// Store a file or standard input under a name
    Create(CreateArgs),
    #[command(flatten)]
    Stored(Verb),
}

/// What secrets and configs have in common, once they are stored.
#[derive(Debug, Subcommand)]
pub enum Verb {
    /// List names and versions, without contents
    Ls(LsArgs),
    /// Show versions, and the services that use them
    Inspect(InspectArgs),
    /// Store a new version, and update the services that use it
    Update(UpdateArgs),
    /// Remove entries or versions that no service uses
    Rm(RmArgs),
}

#[derive(Debug, Subcommand)]
pub enum ConfigVerb {
    /// Store a file or standard input under a name
    Create(CreateConfigArgs),
    #[command(flatten)]
    Stored(Verb),
    /// Print the content of a config
    Cat(CatArgs),
}

#[derive(Debug, clap::Args)]
pub struct CreateArgs {
    name: String,

    /// A file, or `-` for standard input
    #[arg(default_value = "-")]
    file: PathBuf,

    /// Label
    #[arg(long, short, value_name = "KEY=VALUE", value_parser = label)]
    label: Vec<Label>,
}

#[derive(Debug, clap::Args)]
pub struct CreateConfigArgs {
    #[command(flatten)]
    common: CreateArgs,

    /// Put each task's own values in place of {{.Task.Slot}}, {{.Service.Name}}, {{.Node.Hostname}},
    /// {{.Node.Labels.zone}}, {{env "X"}}, {{secret "name"}} and {{config "name"}}
    #[arg(long)]
    template: bool,

    // Docker's word for it.
    #[arg(long, hide = true, value_parser = ["golang"])]
    template_driver: Option<String>,
}

#[derive(Debug, clap::Args)]
pub struct LsArgs {
    #[command(flatten)]
    show: Show,
}

#[derive(Debug, clap::Args)]
pub struct InspectArgs {
    #[arg(required = true, value_name = "NAME")]
    names: Vec<String>,

    #[command(flatten)]
    show: Show,
}

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Waits until the services that use it have been updated, as `service update` does; Ctrl-C \
                        detaches.",
    // 0.2.0 did not wait and refuses `--detach`, so a script that serves both releases needs a variable.
    mut_arg("detach", |arg| {
        arg.env("CLUSTERCTL_LEGACY_DEFAULTS")
            .hide_env_values(true)
            .value_parser(clap::builder::FalseyValueParser::new())
    })
)]
pub struct UpdateArgs {
    name: String,

    /// A file, or `-` for standard input
    #[arg(default_value = "-")]
    file: PathBuf,

    /// Leave the services at their current version; `service update --secret-add` or `--config-add` gives them the new
    /// one
    #[arg(long, conflicts_with = "dry_run")]
    no_roll: bool,

    #[command(flatten)]
    dry_run: DryRun,

    #[command(flatten)]
    patience: Patience,
}

#[derive(Debug, clap::Args)]
pub struct RmArgs {
    /// NAME, or NAME@VERSION to destroy one version
    #[arg(required = true, value_name = "NAME[@VERSION]")]
    names: Vec<String>,

    /// Destroy a version even if a service could be rolled back to it; such a rollback is then refused
    #[arg(long, short)]
    force: bool,
}

#[derive(Debug, clap::Args)]
pub struct CatArgs {
    /// NAME, or NAME@VERSION for an older one
    #[arg(value_name = "NAME[@VERSION]")]
    name: String,
}

pub async fn run_config(verb: &ConfigVerb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        ConfigVerb::Create(CreateConfigArgs { common, template, template_driver }) => {
            let template = *template || template_driver.is_some();
            create(FileKind::Config, common, template, invocation).await
        }
        ConfigVerb::Stored(verb) => run(FileKind::Config, verb, invocation).await,
        ConfigVerb::Cat(CatArgs { name }) => {
            let (name, version) = version(name).map_err(Error::usage)?;
            let request = ReadConfigRequest { name: name.to_owned(), version };
            let config = invocation.client()?.read_config(request).await?;
            invocation.printer.raw(&config.content)
        }
    }
}

pub async fn run_secret(verb: &SecretVerb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        SecretVerb::Create(args) => create(FileKind::Secret, args, false, invocation).await,
        SecretVerb::Stored(verb) => run(FileKind::Secret, verb, invocation).await,
    }
}

async fn create(
    kind: FileKind,
    args: &CreateArgs,
    template: bool,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let request = CreateFileRequest {
        content: secret_content(kind, &args.file, &mut invocation.printer)?,
        kind: kind_number(kind),
        name: args.name.clone(),
        labels: args.label.iter().cloned().collect(),
        template,
    };
    invocation.client()?.create_file(request).await?;
    invocation.printer.data(&args.name)
}

async fn run(kind: FileKind, verb: &Verb, invocation: &mut Invocation) -> Result<(), Error> {
    match verb {
        Verb::Ls(args) => list(kind, args, invocation).await,
        Verb::Inspect(args) => inspect(kind, args, invocation).await,
        Verb::Update(args) if args.dry_run.dry_run => rolling::show(kind, args, invocation).await,
        Verb::Update(args) => update(kind, args, invocation).await,
        Verb::Rm(args) => {
            let mut client = invocation.client()?;
            for_each(invocation, &args.names, async |invocation, name| {
                let (file, version) = version(name).map_err(Error::usage)?;
                let (kind, file, force) = (kind_number(kind), file.to_owned(), args.force);
                let request = RemoveFileRequest { kind, name: file, version, force };
                client.remove_file(request).await?;
                invocation.printer.data(name)
            })
            .await
        }
    }
}

async fn update(
    kind: FileKind,
    args: &UpdateArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let UpdateArgs { name, file, no_roll, patience, .. } = args;
    let content = secret_content(kind, file, &mut invocation.printer)?;
    let (kind, keep_services) = (kind_number(kind), *no_roll);
    let request = UpdateFileRequest { kind, name: name.clone(), content, keep_services };
    let mut client = invocation.client()?;
    let updated = client.update_file(request).await?;
    for service in &updated.left {
        let line = format!(
            "warning: service {service} keeps the version that it has; `clusterctl explain {service}` says why"
        );
        invocation.printer.say(&line);
    }
    invocation.printer.data(&format!("{name}@{}", updated.version))?;
    if !updated.rolling.is_empty() {
        let rolling = updated.rolling.join(", ");
        invocation.printer.say(&format!("these services are being updated to it: {rolling}"));
    }
    for_each(invocation, &updated.rolling, async |invocation, service| {
        let goal = Goal::rolling(&converge::read(&mut client, service).await?);
        converge::wait(invocation, &mut client, &goal, patience).await
    })
    .await
}

/// A secret or config as it is printed.
#[derive(Debug, Serialize)]
struct FileView {
    name: String,
    labels: BTreeMap<String, String>,
    created_at_ms: u64,
    updated_at_ms: u64,
    /// Each task gets it with its own values.
    template: bool,
    /// The newest last.
    versions: Vec<u32>,
    users: Vec<UserView>,
}

#[derive(Debug, Serialize)]
struct UserView {
    service: String,
    version: u32,
}

impl FileView {
    fn newest(&self) -> u32 {
        self.versions.last().copied().unwrap_or_default()
    }
}

impl From<StoredFile> for FileView {
    fn from(file: StoredFile) -> Self {
        let users = file.users.into_iter();
        Self {
            name: file.name,
            labels: file.labels,
            created_at_ms: file.created_at_ms,
            updated_at_ms: file.updated_at_ms,
            template: file.template,
            versions: file.versions,
            users: users
                .map(|user| UserView { service: user.service, version: user.version })
                .collect(),
        }
    }
}

async fn all(
    kind: FileKind,
    stale: bool,
    invocation: &mut Invocation,
) -> Result<Vec<FileView>, Error> {
    let request = ListFilesRequest { stale, kind: kind_number(kind) };
    let files = invocation.client()?.list_files(request).await?.files;
    Ok(files.into_iter().map(FileView::from).collect())
}

async fn list(kind: FileKind, args: &LsArgs, invocation: &mut Invocation) -> Result<(), Error> {
    let files = all(kind, args.show.stale, invocation).await?;
    let printer = &mut invocation.printer;
    if args.show.quiet {
        return files.iter().try_for_each(|file| printer.data(&file.name));
    }
    if args.show.output == Format::Json {
        return printer.json(&files);
    }
    let mut table = Table::new(["NAME", "VERSION", "SERVICES", "UPDATED"]);
    for file in files {
        let (version, users) = (file.newest().to_string(), file.users.len().to_string());
        table.row([file.name, version, users, moment(file.updated_at_ms)]);
    }
    printer.table(&table)
}

async fn inspect(
    kind: FileKind,
    args: &InspectArgs,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let known = all(kind, args.show.stale, invocation).await?;
    for_each(invocation, &args.names, async |invocation, wanted| {
        let found = known.iter().find(|file| file.name == *wanted).ok_or_else(|| {
            let kind = kind.name();
            Error::refused(format!("this cluster has no {kind} `{wanted}`"))
                .hint(format!("`clusterctl {kind} ls` lists them"))
        })?;
        args.show.one(&mut invocation.printer, &found.name, found, describe)
    })
    .await
}

fn describe(file: &FileView) -> String {
    let join = |texts: Vec<String>| texts.join(", ");
    let user = |user: &UserView| format!("{} (version {})", user.service, user.version);
    pairs(&[
        ("name", file.name.clone()),
        ("created", moment(file.created_at_ms)),
        ("updated", moment(file.updated_at_ms)),
        ("versions", join(file.versions.iter().map(u32::to_string).collect())),
        ("services", join(file.users.iter().map(user).collect())),
        ("labels", join(file.labels.iter().map(|(key, value)| format!("{key}={value}")).collect())),
    ])
}

#[cfg(test)]
mod tests;
