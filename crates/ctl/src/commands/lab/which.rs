//! Which lab a command is about: the one that is named, else the one of the context in use.
//!
//! Never one that happens to have the usual name. Where no context says otherwise, the only lab there is will
//! do for looking and starting, and never for what cuts power or removes disks: it may be a colleague's.

use cluster_client::{Error, contexts};
use cluster_identity::Context;
use cluster_lab::{Lab, default_base};

use super::{context, explain};
use crate::invocation::Invocation;

#[derive(Clone, Debug, clap::Args)]
pub struct Which {
    /// The lab's name (default: the lab of the context in use)
    #[arg(long, value_name = "NAME")]
    name: Option<String>,
}

impl Which {
    /// For commands that break or remove something.
    pub fn name(&self, invocation: &Invocation) -> Result<String, Error> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        let labs = known()?;
        of_context(&labs, invocation.global.selection().find())?.name_or_error(&labs)
    }

    pub fn open(&self, invocation: &Invocation) -> Result<Lab, Error> {
        opened(&self.name(invocation)?)
    }

    /// For commands that do no harm to a lab of somebody else.
    pub fn open_harmlessly(&self, invocation: &mut Invocation) -> Result<Lab, Error> {
        let name = match &self.name {
            Some(name) => name.clone(),
            None => {
                let meant = of_context(&known()?, invocation.global.selection().find())?;
                if meant.is_the_only_one {
                    let only = format!("{} is the only lab", meant.name);
                    invocation.printer.say(&format!("notice: no context is known here; {only}"));
                }
                meant.name
            }
        };
        opened(&name)
    }
}

fn opened(name: &str) -> Result<Lab, Error> {
    let lab = Lab::open(name).map_err(|error| explain(&error))?;
    context::renew(&lab);
    Ok(lab)
}

/// The lab that a command means which names none.
#[derive(Debug, PartialEq, Eq)]
pub struct Meant {
    pub name: String,
    /// No context selected it.
    pub is_the_only_one: bool,
}

impl Meant {
    /// The name, unless it was a guess.
    fn name_or_error(self, labs: &[Known]) -> Result<String, Error> {
        match self.is_the_only_one {
            false => Ok(self.name),
            true => Err(unclear(labs)),
        }
    }
}

/// A lab of this machine, and the cluster in it once it was founded.
pub struct Known {
    pub name: String,
    pub cluster_id: Option<String>,
}

pub fn known() -> Result<Vec<Known>, Error> {
    let labs = Lab::all_in(&default_base()).map_err(|error| explain(&error))?;
    let cluster_id = |lab: &Lab| Some(contexts::load(&lab.context_file()).ok()?.cluster_id);
    let known = |lab: &Lab| Known { name: lab.name().to_owned(), cluster_id: cluster_id(lab) };
    Ok(labs.iter().map(known).collect())
}

/// Clusters are compared, not names: a context may have been given another name, and a cluster that is
/// no lab may be called like one.
pub fn of_context(labs: &[Known], context: Result<Option<Context>, Error>) -> Result<Meant, Error> {
    if let (Ok(None), [only]) = (&context, labs) {
        return Ok(Meant { name: only.name.clone(), is_the_only_one: true });
    }
    if labs.is_empty() {
        return Err(Error::refused("there is no lab on this machine")
            .hint("`clusterctl lab up` starts one"));
    }
    let context = context.map_err(|error| unclear(labs).cause(error.message))?;
    let context = context.ok_or_else(|| unclear(labs))?;
    let its_own = |lab: &&Known| lab.cluster_id.as_ref() == Some(&context.cluster_id);
    let found = labs.iter().find(its_own).map(|lab| lab.name.clone());
    let meant = found.map(|name| Meant { name, is_the_only_one: false });
    meant.ok_or_else(|| {
        Error::refused(format!("the context `{}` is of no lab on this machine", context.name))
            .hint(names(labs))
    })
}

fn unclear(labs: &[Known]) -> Error {
    Error::refused("no context says which lab is meant").hint(names(labs))
}

fn names(labs: &[Known]) -> String {
    match labs {
        [only] => format!("there is the lab {0}: --name {0}", only.name),
        several => {
            let names: Vec<&str> = several.iter().map(|lab| lab.name.as_str()).collect();
            format!("name one of the labs here with --name: {}", names.join(", "))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{ca, context};

    fn labs(clusters: &[(&str, Option<&str>)]) -> Vec<Known> {
        let known = |(name, cluster): &(&str, Option<&str>)| Known {
            name: (*name).to_owned(),
            cluster_id: cluster.map(str::to_owned),
        };
        clusters.iter().map(known).collect()
    }

    fn of(name: &str, cluster_id: &str) -> Result<Option<Context>, Error> {
        Ok(Some(context(&ca(cluster_id), name, vec!["127.0.0.1:1".into()])))
    }

    #[test]
    fn the_lab_of_the_context_is_found_by_its_cluster() {
        let labs = labs(&[("lab", Some("c1")), ("t3", Some("c2")), ("half", None)]);
        assert_eq!(of_context(&labs, of("t3", "c2")).unwrap().name, "t3");
        assert_eq!(of_context(&labs, of("renamed", "c1")).unwrap().name, "lab");
    }

    #[test]
    fn the_only_lab_is_meant_where_no_context_is_known() {
        let one = labs(&[("t3", None)]);
        let meant = of_context(&one, Ok(None)).unwrap();
        assert_eq!(meant, Meant { name: "t3".into(), is_the_only_one: true });
        let error = meant.name_or_error(&one).expect_err("nothing is broken by guess");
        assert_eq!(error.hint.as_deref(), Some("there is the lab t3: --name t3"));
        let two = labs(&[("lab", Some("c1")), ("t3", None)]);
        assert!(of_context(&two, Ok(None)).unwrap_err().hint.unwrap().contains("lab, t3"));
    }

    #[test]
    fn no_lab_is_taken_by_guess() {
        let one = labs(&[("lab", Some("c1"))]);
        let error = of_context(&one, of("lab", "production")).unwrap_err();
        assert!(error.message.contains("`lab` is of no lab"), "{error:?}");
        assert_eq!(error.hint.as_deref(), Some("there is the lab lab: --name lab"));

        let two = labs(&[("lab", Some("c1")), ("t3", None)]);
        let error = of_context(&two, Err(Error::refused("none is current"))).unwrap_err();
        assert_eq!(error.causes, ["none is current"]);
        assert!(error.hint.unwrap().contains("lab, t3"));

        let error = of_context(&[], of("t3", "c2")).unwrap_err();
        assert!(error.hint.unwrap().contains("lab up"));
    }
}
