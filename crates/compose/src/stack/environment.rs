//! Variables and labels of a service: `environment`, and files of both.

use std::collections::BTreeMap;

use cluster_pb::types::v1 as pb;
use cluster_values::environment::{key_of, put};
use cluster_values::template;

use super::Notice;
use super::beside::Beside;
use super::objects::Objects;
use super::part::Part;
use crate::{Meaning, Problem, SourcePlace, Unset, Value, meaning, read_env_file};

/// Reads `env_file` as Compose does: quotes are removed and variables are substituted, including those of the service's
/// `own` environment. The last file wins.
pub fn env_files(
    part: &Part<'_>,
    own: &BTreeMap<String, Option<String>>,
    container: &mut pb::ContainerSpec,
    objects: &Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    for item in part.items()? {
        item.only(&["path", "required", "format"])?;
        let path = item.get("path").ok_or_else(|| item.refuse("needs `path:`"))?;
        let is_required =
            item.get("required").map(|part| part.switch()).transpose()?.unwrap_or(true);
        let Some(text) = text_of(&path, objects)? else {
            if is_required {
                return Err(no_file(&path));
            }
            continue;
        };
        if item.get("format").is_some_and(|format| format.text().is_ok_and(|text| text == "raw")) {
            raw_variables(&text).for_each(|line| put(&mut container.env, line));
            continue;
        }
        let known = |name: &str| objects.variable(name).or_else(|| own.get(name)?.clone());
        for (key, value) in pairs_of(&text, &path, &known, notices)? {
            if let Some(value) = value.or_else(|| objects.variable(&key)) {
                put(&mut container.env, format!("{key}={value}"));
            }
        }
    }
    Ok(())
}

/// Reads `label_file`, which has the format of `env_file`; these files see only each other's variables. `labels`
/// overrides them.
pub fn label_files(
    part: &Part<'_>,
    container: &mut pb::ContainerSpec,
    objects: &Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    for path in part.items()? {
        let text = text_of(&path, objects)?.ok_or_else(|| no_file(&path))?;
        let labels = container.labels.clone();
        let pairs = pairs_of(&text, &path, &|name| labels.get(name).cloned(), notices)?;
        let pairs = pairs.into_iter();
        container.labels.extend(pairs.map(|(key, value)| (key, value.unwrap_or_default())));
    }
    Ok(())
}

fn text_of(path: &Part<'_>, objects: &Objects<'_>) -> Result<Option<String>, Problem> {
    let Beside::File(file) = objects.look(path.text()?, path)? else { return Ok(None) };
    let text = cluster_input::text::decode(&file.content);
    text.map(Some)
        .map_err(|problem| path.refuse(format!("{}: {problem}", path.text().unwrap_or_default())))
}

fn no_file(path: &Part<'_>) -> Problem {
    path.refuse(format!("there is no file `{}`", path.text().unwrap_or_default()))
}

fn pairs_of(
    text: &str,
    path: &Part<'_>,
    known: &dyn Fn(&str) -> Option<String>,
    notices: &mut Vec<Notice>,
) -> Result<Vec<(String, Option<String>)>, Problem> {
    let place = |line| SourcePlace { file: path.text().unwrap_or_default().into(), line };
    let read =
        read_env_file(text, known).map_err(|(line, problem)| Problem::new(place(line), problem))?;
    for (line, name) in read.unset {
        let unset = Unset { name, place: place(line), dollar: Unset::IN_QUOTES };
        notices.push(Notice { at: unset.place.to_string(), effect: unset.effect() });
    }
    Ok(read.pairs)
}

/// As `docker run` reads them: everything after the equals sign is the value.
fn raw_variables(text: &str) -> impl Iterator<Item = String> {
    let lines = text.lines().map(str::trim_start);
    lines.filter(|line| !line.starts_with('#') && line.contains('=')).map(str::to_owned)
}

/// Reads `environment` of the service whose key in the file is `service`.
pub fn environment(
    service: &str,
    part: &Part<'_>,
    container: &mut pb::ContainerSpec,
    objects: &Objects<'_>,
    notices: &mut Vec<Notice>,
) -> Result<(), Problem> {
    for (key, part) in part.named()? {
        if key.is_empty() {
            continue;
        }
        // A key alone takes its value from this machine's environment, or is unset, even if a file sets it.
        let Some(value) = part.printed()?.or_else(|| objects.variable(key)) else {
            container.env.retain(|pair| key_of(pair) != key);
            notices.push(
                part.notice("has no value here, so the container has it only if the image sets it"),
            );
            continue;
        };
        if let Value::Plain(written) = &part.node.value
            && *written != value
        {
            // 0.2.0 passed unquoted values on as text. A deploy of the same file must not change a password.
            let pair = format!("{key}={written}");
            if objects.deployed_env(service).contains(&pair) {
                notices.push(part.notice(format!(
                    "`{written}` is kept as text, because the service already has that value; \
                     put it in quotes, or a new service gets {value}"
                )));
                put(&mut container.env, pair);
                continue;
            }
            let what = match meaning(written) {
                Meaning::Number(_) => "the number ",
                Meaning::Switch(_) | Meaning::Text => "",
            };
            notices.push(part.notice(format!(
                "`{written}` is read as {what}{value}, as in Compose; put it in quotes to keep the text"
            )));
        }
        notices.extend(template::unknown(&value).map(|problem| part.notice(problem)));
        put(&mut container.env, format!("{key}={value}"));
    }
    Ok(())
}
