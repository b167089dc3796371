//! The ways in which flags set an option: a switch, one value, or a list.

use clap::{Arg, ArgAction, ArgMatches};
use cluster_client::Error;
use cluster_pb::types::v1::ContainerOptions as Options;
use cluster_values::container::capability;

use super::edit::{Edit, move_capability};
use crate::flags::switch;

/// The verb whose flags are meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verb {
    Create,
    Update,
}

/// The flags of one option.
pub trait Input {
    /// The name of the flag that sets the option, without dashes.
    fn flag(&self, verb: Verb) -> &'static str;
    fn args(&self, verb: Verb) -> Vec<Arg>;
    fn apply(&self, verb: Verb, given: &ArgMatches, options: &mut Options) -> Result<(), Error>;
}

#[derive(Clone, Copy)]
pub struct Flag {
    name: &'static str,
    value_name: &'static str,
    help: &'static str,
    adjust: fn(Arg) -> Arg,
}

pub const fn flag(name: &'static str, value_name: &'static str, help: &'static str) -> Flag {
    Flag { name, value_name, help, adjust: |arg| arg }
}

impl Flag {
    /// For what few flags have, such as an alias.
    pub const fn with(self, adjust: fn(Arg) -> Arg) -> Self {
        Self { adjust, ..self }
    }

    fn arg(&self, kind: impl FnOnce(Arg) -> Arg) -> Arg {
        let arg = Arg::new(self.name).long(self.name).value_name(self.value_name).help(self.help);
        (self.adjust)(kind(arg))
    }

    fn values<T: Clone + Send + Sync + 'static>(&self, given: &ArgMatches) -> Vec<T> {
        given.get_many(self.name).into_iter().flatten().cloned().collect()
    }
}

/// `--init`, `--init=false`
pub struct Switch {
    pub flag: Flag,
    pub field: fn(&mut Options) -> &mut bool,
}

impl Input for Switch {
    fn flag(&self, _: Verb) -> &'static str {
        self.flag.name
    }

    fn args(&self, _: Verb) -> Vec<Arg> {
        vec![self.flag.arg(|arg| {
            let arg = arg.value_parser(switch()).ignore_case(true);
            arg.num_args(0..=1).require_equals(true).default_missing_value("true")
        })]
    }

    fn apply(&self, _: Verb, given: &ArgMatches, options: &mut Options) -> Result<(), Error> {
        self.flag.values(given).into_iter().for_each(|on| *(self.field)(options) = on);
        Ok(())
    }
}

/// A flag with a value, the same for both verbs.
pub struct Value<T> {
    pub flag: Flag,
    pub parse: fn(&str) -> Result<T, String>,
    pub set: fn(&mut Options, T),
}

impl<T: Clone + Send + Sync + 'static> Input for Value<T> {
    fn flag(&self, _: Verb) -> &'static str {
        self.flag.name
    }

    fn args(&self, _: Verb) -> Vec<Arg> {
        vec![self.flag.arg(|arg| arg.value_parser(self.parse))]
    }

    fn apply(&self, _: Verb, given: &ArgMatches, options: &mut Options) -> Result<(), Error> {
        self.flag.values(given).into_iter().for_each(|value| (self.set)(options, value));
        Ok(())
    }
}

/// A flag that may be repeated; `service update` has `--…-add` and `--…-rm` in its place.
pub struct List<C, T> {
    pub create: Flag,
    pub add: Flag,
    pub remove: Flag,
    pub parse: fn(&str) -> Result<T, String>,
    pub field: fn(&mut Options) -> &mut C,
    pub edit: fn(&mut C, Edit<T>) -> Result<(), Error>,
}

impl<C: Extend<T>, T: Clone + Send + Sync + 'static> Input for List<C, T> {
    fn flag(&self, verb: Verb) -> &'static str {
        match verb {
            Verb::Create => self.create.name,
            Verb::Update => self.add.name,
        }
    }

    fn args(&self, verb: Verb) -> Vec<Arg> {
        let repeated = |arg: Arg| arg.action(ArgAction::Append);
        let items = |arg| repeated(arg).value_parser(self.parse);
        match verb {
            Verb::Create => vec![self.create.arg(items)],
            Verb::Update => vec![self.add.arg(items), self.remove.arg(repeated)],
        }
    }

    fn apply(&self, verb: Verb, given: &ArgMatches, options: &mut Options) -> Result<(), Error> {
        let list = (self.field)(options);
        if verb == Verb::Create {
            list.extend(self.create.values::<T>(given));
            return Ok(());
        }
        let (removed, added) = (self.remove.values(given), self.add.values(given));
        (self.edit)(list, Edit { remove_flag: format!("--{}", self.remove.name), removed, added })
    }
}

/// `--cap-add` and `--cap-drop`: in an update, each undoes the other.
pub struct Capabilities {
    pub create: Flag,
    pub update_help: &'static str,
    /// The flag's own list, and the other flag's.
    pub fields: fn(&mut Options) -> (&mut Vec<String>, &mut Vec<String>),
}

impl Input for Capabilities {
    fn flag(&self, _: Verb) -> &'static str {
        self.create.name
    }

    fn args(&self, verb: Verb) -> Vec<Arg> {
        let arg = self.create.arg(|arg| arg.action(ArgAction::Append).value_parser(capability));
        vec![if verb == Verb::Update { arg.help(self.update_help) } else { arg }]
    }

    fn apply(&self, verb: Verb, given: &ArgMatches, options: &mut Options) -> Result<(), Error> {
        let (own, other) = (self.fields)(options);
        for name in self.create.values(given) {
            match verb {
                Verb::Create => own.push(name),
                Verb::Update => move_capability(name, other, own),
            }
        }
        Ok(())
    }
}

/// The name of a flag that stands among those of the health check, in `settings/health.rs`.
pub struct HealthFlag(pub &'static str);

impl Input for HealthFlag {
    fn flag(&self, _: Verb) -> &'static str {
        self.0
    }

    fn args(&self, _: Verb) -> Vec<Arg> {
        Vec::new()
    }

    fn apply(&self, _: Verb, _: &ArgMatches, _: &mut Options) -> Result<(), Error> {
        Ok(())
    }
}
