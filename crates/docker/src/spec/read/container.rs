//! Docker's `ContainerSpec` as ours.

use cluster_input::quote::shown;
use cluster_model::spec::OPEN_STDIN_LABEL;
use cluster_pb::types::v1 as pb;
use cluster_pb::types::v1::FileKind;
use cluster_pb::types::v1::probe::{Check, Exec};
use cluster_values::container::{capability, signal};
use cluster_values::template;

use super::{Reader, ms, one_of, refuse};
use crate::error::Error;
use crate::ids;
use crate::spec::SECRETS_FOLDER;
use crate::spec::types::*;

pub fn field(name: &str) -> String {
    format!("TaskTemplate.ContainerSpec.{name}")
}

fn parsed<T>(name: &str, result: Result<T, String>) -> Result<T, Error> {
    result.or_else(|problem| refuse(&field(name), problem))
}

impl Reader<'_> {
    pub(super) fn container(
        &mut self,
        sent: &Container,
        task: &mut pb::TaskSpec,
    ) -> Result<(), Error> {
        one_of(&field("Isolation"), &sent.isolation, &[("default", ())])?;
        let mut container = pb::ContainerSpec {
            image: sent.image.clone(),
            entrypoint: sent.command.clone(),
            args: sent.args.clone(),
            // A name alone is a variable that `docker stack deploy` found no value for.
            env: sent.env.iter().filter(|pair| pair.contains('=')).cloned().collect(),
            workdir: present(sent.dir.clone()),
            user: present(sent.user.clone()),
            hostname: present(parsed("Hostname", template::hostname(&sent.hostname))?),
            read_only: sent.read_only,
            stop_signal: present(parsed("StopSignal", signal(&sent.stop_signal))?),
            stop_grace_period_ms: Some(
                sent.stop_grace_period.map_or(cluster_wire::spec::STOP_GRACE_PERIOD_MS, ms),
            ),
            labels: sent.labels.clone(),
            ..Default::default()
        };
        // This turns off the image's entrypoint, which our spec can only say by naming another.
        if container.entrypoint == [""] {
            if container.args.is_empty() {
                return refuse(&field("Command"), "is empty, so Args has to say what runs");
            }
            container.entrypoint = vec![container.args.remove(0)];
        }
        if sent.open_stdin {
            container.labels.insert(OPEN_STDIN_LABEL.to_owned(), "true".to_owned());
        }
        let mut options = options(sent)?;
        for using in &sent.secrets {
            options.files.push(self.file(
                FileKind::Secret,
                &using.id,
                &using.name,
                using.file.as_ref(),
            )?);
        }
        for using in &sent.configs {
            options.files.push(self.file(
                FileKind::Config,
                &using.id,
                &using.name,
                using.file.as_ref(),
            )?);
        }
        if let Some(check) = &sent.healthcheck {
            healthcheck(check, task.health.get_or_insert_default(), &mut options)?;
        }
        container.options = Some(Box::new(options));
        for (place, mount) in sent.mounts.iter().enumerate() {
            self.mount(&field(&format!("Mounts[{place}]")), mount, &mut container)?;
        }
        task.container = Some(container);
        Ok(())
    }

    fn file(
        &self,
        kind: FileKind,
        id: &str,
        name: &str,
        file: Option<&File>,
    ) -> Result<pb::FileUse, Error> {
        let (list, word, folder, stored) = match kind {
            FileKind::Secret => ("Secrets", "secret", SECRETS_FOLDER, self.known.secrets),
            _ => ("Configs", "config", "/", self.known.configs),
        };
        let found = stored.iter().find(|it| it.name == name);
        let found = found.filter(|it| id.is_empty() || ids::file(kind, it.id) == id);
        let Some(found) = found else {
            let problem = format!(
                "{word} not found: {} with the id `{}`; `docker {word} ls` lists them",
                shown(name),
                shown(id)
            );
            return refuse(&field(list), problem);
        };
        let Some(file) = file else {
            return refuse(
                &field(list),
                format!("{name} has no File; say where the container finds it"),
            );
        };
        let number = |key: &str, text: &str| match text {
            "" => Ok(0),
            text => text.parse::<u32>().or_else(|_| {
                refuse(
                    &field(&format!("{list}.File.{key}")),
                    format!("`{}` is not a number", shown(text)),
                )
            }),
        };
        let target = if file.name.is_empty() { name } else { &file.name };
        Ok(pb::FileUse {
            kind: kind.into(),
            name: found.name.clone(),
            file: found.id,
            target: if target.starts_with('/') {
                target.to_owned()
            } else {
                format!("{folder}{target}")
            },
            uid: number("UID", &file.uid)?,
            gid: number("GID", &file.gid)?,
            mode: Some(file.mode),
            ..Default::default()
        })
    }
}

fn options(sent: &Container) -> Result<pb::ContainerOptions, Error> {
    let capabilities =
        |name, list: &[String]| parsed(name, list.iter().map(|it| capability(it)).collect());
    let ulimit = |limit: &Ulimit| pb::Ulimit {
        name: limit.name.to_ascii_lowercase(),
        soft: limit.soft.try_into().ok(),
        hard: limit.hard.try_into().ok(),
    };
    let dns = sent.dns_config.clone().unwrap_or_default();
    Ok(pb::ContainerOptions {
        cap_add: capabilities("CapabilityAdd", &sent.capability_add)?,
        cap_drop: capabilities("CapabilityDrop", &sent.capability_drop)?,
        ulimits: sent.ulimits.iter().map(ulimit).collect(),
        sysctls: sent.sysctls.clone(),
        init: sent.init.unwrap_or(false),
        dns: dns.nameservers,
        dns_search: dns.search,
        dns_options: dns.options,
        hosts: hosts(&sent.hosts)?,
        groups: sent.groups.clone(),
        tty: sent.tty,
        oom_score_adj: sent.oom_score_adj,
        security_opts: sent.privileges.as_ref().map(security_opts).transpose()?.unwrap_or_default(),
        ..Default::default()
    })
}

fn hosts(lines: &[String]) -> Result<Vec<pb::HostEntry>, Error> {
    let mut hosts = Vec::new();
    for line in lines {
        let words: Vec<&str> = line.split_whitespace().collect();
        let [address, names @ ..] = words.as_slice() else { continue };
        if names.is_empty() {
            let problem =
                format!("`{}` is not ADDRESS NAME; write for example 10.0.0.5 db", shown(line));
            return refuse(&field("Hosts"), problem);
        }
        let address = address.trim_matches(['[', ']']);
        hosts.extend(
            names
                .iter()
                .map(|name| pb::HostEntry { name: (*name).into(), address: address.into() }),
        );
    }
    Ok(hosts)
}

fn security_opts(privileges: &Privileges) -> Result<Vec<String>, Error> {
    if privileges.credential_spec.iter().flatten().any(|(_, value)| !value.is_empty()) {
        return refuse(&field("Privileges.CredentialSpec"), "is for Windows; leave it out");
    }
    let mut options = Vec::new();
    if privileges.no_new_privileges {
        options.push("no-new-privileges".to_owned());
    }
    for (name, confinement, off, option) in [
        ("Privileges.Seccomp.Mode", &privileges.seccomp, "unconfined", "seccomp=unconfined"),
        ("Privileges.AppArmor.Mode", &privileges.app_armor, "disabled", "apparmor=unconfined"),
    ] {
        let Some(Confinement { mode }) = confinement.as_ref().filter(|it| !it.mode.is_empty())
        else {
            continue;
        };
        if one_of(&field(name), mode, &[("default", false), (off, true)])? {
            options.push(option.to_owned());
        }
    }
    match &privileges.selinux {
        None => {}
        Some(Selinux { disable: true, .. }) => options.push("label=disable".to_owned()),
        Some(Selinux { user, role, kind, level, .. }) => {
            let parts = [("user", user), ("role", role), ("type", kind), ("level", level)];
            let parts = parts.into_iter().filter(|(_, value)| !value.is_empty());
            options.extend(parts.map(|(key, value)| format!("label={key}:{value}")));
        }
    }
    Ok(options)
}

fn healthcheck(
    check: &Healthcheck,
    health: &mut pb::Health,
    options: &mut pb::ContainerOptions,
) -> Result<(), Error> {
    let time = |nanos: u64| present(ms(nanos));
    let times = pb::CheckTimes {
        interval_ms: time(check.interval),
        timeout_ms: time(check.timeout),
        retries: present(check.retries),
        start_period_ms: time(check.start_period),
        start_interval_ms: time(check.start_interval),
    };
    let command = match check.test.split_first().map(|(first, rest)| (first.as_str(), rest)) {
        None => {
            options.image_check = present(times);
            return Ok(());
        }
        Some(("NONE", _)) => {
            health.ignore_image = true;
            return Ok(());
        }
        Some(("CMD", command @ [_, ..])) => command.to_vec(),
        Some(("CMD-SHELL", line @ [_, ..])) => vec!["/bin/sh".into(), "-c".into(), line.join(" ")],
        Some(_) => {
            return refuse(
                &field("Healthcheck.Test"),
                "write CMD or CMD-SHELL and then the command, or NONE",
            );
        }
    };
    health.liveness = Some(pb::Probe {
        check: Some(Check::Exec(Exec { command })),
        interval_ms: times.interval_ms,
        timeout_ms: times.timeout_ms,
        retries: times.retries,
        start_period_ms: times.start_period_ms.unwrap_or(0),
        start_interval_ms: times.start_interval_ms,
    });
    Ok(())
}
