//! Collects the Compose files that a deploy stores, and names the later changes that it undoes.

use std::path::{Component, Path};
use std::process::{Command, Stdio};

use cluster_client::Client;
use cluster_client::describe::settings::{changed_settings, decode};
use cluster_compose::stack::Stack;
use cluster_model::stack::{SOURCE_BYTES_MAX, SOURCE_FILES_MAX};
use cluster_pb::control::v1::stack_source::File;
use cluster_pb::control::v1::{GetStackRequest, StackSource};

use crate::commands::stack::cluster_objects::ClusterObjects;
use crate::commands::stack::compare::desired_spec;
use crate::commands::stack::files::ComposeProject;
use crate::commands::stack::source::is_safe_name;
use crate::output::Printer;

/// Returns the project's files as they were written. They are left out, with a notice, if they are too large.
pub fn source(project: &ComposeProject, printer: &mut Printer) -> StackSource {
    let included = project.loaded.included_files.iter();
    let included = included.map(|file| File {
        name: file.name.clone(),
        text: file.text.clone(),
        included: true,
    });
    let mut files: Vec<File> = Vec::new();
    for (path, text) in &project.files {
        let mut name = stored_name(&project.dir, path);
        // A file of the command line means the same under any name.
        let is_taken = |name: &str| {
            let mut known = files.iter().cloned().chain(included.clone());
            known.any(|other| other.name == name && other.text != *text)
        };
        while is_taken(&name) {
            name.insert(0, '_');
        }
        files.push(File { name, text: text.clone(), included: false });
    }
    let included: Vec<File> =
        included.filter(|file| files.iter().all(|other| other.name != file.name)).collect();
    files.extend(included);
    let profiles: Vec<String> =
        project.profiles.iter().filter(|profile| !profile.is_empty()).cloned().collect();
    let sizes = files.iter().map(|file| file.name.len() + file.text.len());
    if sizes.chain(profiles.iter().map(String::len)).sum::<usize>() > SOURCE_BYTES_MAX
        || files.len() > SOURCE_FILES_MAX
    {
        printer.message(&format!(
            "notice: the Compose files are not stored in the cluster, because they exceed {} KiB or {SOURCE_FILES_MAX} files",
            SOURCE_BYTES_MAX >> 10
        ));
        files.clear();
    }
    let is_from_stdin = project.files.iter().any(|(path, _)| path == Path::new("-"));
    let (git_commit, has_changes) = git_state(&project.dir).unwrap_or_default();
    let has_uncommitted_changes = has_changes || is_from_stdin && !git_commit.is_empty();
    StackSource {
        stack: project.name.clone(),
        files,
        profiles,
        git_commit,
        has_uncommitted_changes,
    }
}

/// Returns the path of a file below the project's directory, and otherwise its last component. The name is one that
/// `stack source --to` saves.
fn stored_name(dir: &Path, path: &Path) -> String {
    if path == Path::new("-") {
        return "compose.yaml".to_owned();
    }
    let relative = path.strip_prefix(dir).ok().or((dir == Path::new(".")).then_some(path));
    let is_below =
        |path: &&Path| path.components().all(|part| matches!(part, Component::Normal(_)));
    let name = relative.filter(is_below).map(Path::as_os_str).or(path.file_name());
    let name = name.unwrap_or_default().to_string_lossy();
    if is_safe_name(&name) {
        name.into_owned()
    } else {
        format!("{}.yaml", name.replace('/', "_").trim_start_matches('.'))
    }
}

/// Returns the commit that is checked out, and whether the directory differs from it.
fn git_state(dir: &Path) -> Option<(String, bool)> {
    // Without its developer tools, macOS opens a dialog whenever `git` is started.
    dir.canonicalize().ok()?.ancestors().find(|dir| dir.join(".git").exists())?;
    let git = |args: &[&str]| {
        let mut command = Command::new("git");
        command
            .args(["--no-optional-locks", "-c", "core.fsmonitor=false"])
            .args(args)
            .current_dir(dir)
            .stdin(Stdio::null());
        let output = command.output().ok().filter(|output| output.status.success())?;
        Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let commit = git(&["rev-parse", "--verify", "HEAD"])?;
    Some((commit, !git(&["status", "--porcelain", "--", "."])?.is_empty()))
}

/// Returns a warning for each service whose changes since the latest deploy this deploy undoes.
pub async fn undo_warnings(
    stack: &Stack,
    cluster: &ClusterObjects,
    client: &mut Client,
) -> Vec<String> {
    if !client.records_deploys() {
        return Vec::new();
    }
    let request = GetStackRequest { stack: stack.name.clone(), stale: false };
    let response = client.get_stack(request).await.unwrap_or_default();
    let warnings = response.drift.into_iter().filter_map(|mut drift| {
        let member = stack.services.iter().find(|member| member.spec.name == drift.service)?;
        if drift.removed {
            return Some(format!("warning: service {} was removed after the last deploy, and this deploy creates it again", drift.service));
        }
        let service = cluster.service(&drift.service)?;
        let spec = desired_spec(member, Some(service), |_| true);
        let old = decode(service.spec.as_ref(), service.routing.as_ref())?;
        let new = decode(Some(&spec), Some(&member.routing))?;
        let changed = changed_settings((&old.0, &old.1), (&new.0, &new.1));
        drift.fields.retain(|field| changed.contains(field));
        (!drift.fields.is_empty()).then(|| {
            format!(
                "warning: service {} was changed after the last deploy, and this deploy undoes that for {}",
                drift.service,
                drift.fields.join(", ")
            )
        })
    });
    warnings.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_names_stay_below_the_project() {
        for (dir, path, expected) in [
            (".", "compose.yaml", "compose.yaml"),
            (".", "./prod/extra.yaml", "prod/extra.yaml"),
            (".", "../extra.yaml", "extra.yaml"),
            ("/srv/shop", "/srv/shop/compose.yaml", "compose.yaml"),
            ("shop", "/etc/extra.yaml", "extra.yaml"),
            (".", "-", "compose.yaml"),
            (".", ".stack.prod", "stack.prod.yaml"),
        ] {
            assert_eq!(stored_name(Path::new(dir), Path::new(path)), expected);
        }
    }
}
