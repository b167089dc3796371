//! The kinds of flags that set a container option: a switch, a single value, or a list.

use clap::{Arg, ArgAction, ArgMatches};
use cluster_client::Error;
use cluster_pb::types::v1::ContainerOptions as Options;
use cluster_values::container::capability;

use super::edit::{ListEdit, cancel_or_add_capability};
use crate::flags::bool_parser;

/// Selects the flags of `service create` or of `service update`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SpecVerb {
    Create,
    Update,
}

/// Defines and applies the flags of one container option.
pub trait OptionInput {
    /// Returns the name of the flag that sets the option, without the leading dashes.
    fn flag_name(&self, verb: SpecVerb) -> &'static str;
    fn args(&self, verb: SpecVerb) -> Vec<Arg>;
    fn apply(
        &self,
        verb: SpecVerb,
        matches: &ArgMatches,
        options: &mut Options,
    ) -> Result<(), Error>;
}

#[derive(Clone, Copy)]
pub struct FlagSpec {
    name: &'static str,
    value_name: &'static str,
    help: &'static str,
    customize: fn(Arg) -> Arg,
}

pub const fn flag(name: &'static str, value_name: &'static str, help: &'static str) -> FlagSpec {
    FlagSpec { name, value_name, help, customize: |arg| arg }
}

impl FlagSpec {
    /// Sets a function that adds uncommon clap settings, such as an alias.
    pub const fn customized(self, customize: fn(Arg) -> Arg) -> Self {
        Self { customize, ..self }
    }

    fn arg(&self, configure: impl FnOnce(Arg) -> Arg) -> Arg {
        let arg = Arg::new(self.name).long(self.name).value_name(self.value_name).help(self.help);
        (self.customize)(configure(arg))
    }

    fn values<T: Clone + Send + Sync + 'static>(&self, matches: &ArgMatches) -> Vec<T> {
        matches.get_many(self.name).into_iter().flatten().cloned().collect()
    }
}

/// A boolean flag, such as `--init` or `--init=false`.
pub struct SwitchInput {
    pub flag: FlagSpec,
    pub field: fn(&mut Options) -> &mut bool,
}

impl OptionInput for SwitchInput {
    fn flag_name(&self, _: SpecVerb) -> &'static str {
        self.flag.name
    }

    fn args(&self, _: SpecVerb) -> Vec<Arg> {
        vec![self.flag.arg(|arg| {
            let arg = arg.value_parser(bool_parser()).ignore_case(true);
            arg.num_args(0..=1).require_equals(true).default_missing_value("true")
        })]
    }

    fn apply(&self, _: SpecVerb, matches: &ArgMatches, options: &mut Options) -> Result<(), Error> {
        self.flag.values(matches).into_iter().for_each(|on| *(self.field)(options) = on);
        Ok(())
    }
}

/// A flag with a value, which is the same in `service create` and `service update`.
pub struct ValueInput<T> {
    pub flag: FlagSpec,
    pub parse: fn(&str) -> Result<T, String>,
    pub set: fn(&mut Options, T),
}

impl<T: Clone + Send + Sync + 'static> OptionInput for ValueInput<T> {
    fn flag_name(&self, _: SpecVerb) -> &'static str {
        self.flag.name
    }

    fn args(&self, _: SpecVerb) -> Vec<Arg> {
        vec![self.flag.arg(|arg| arg.value_parser(self.parse))]
    }

    fn apply(&self, _: SpecVerb, matches: &ArgMatches, options: &mut Options) -> Result<(), Error> {
        self.flag.values(matches).into_iter().for_each(|value| (self.set)(options, value));
        Ok(())
    }
}

/// A repeatable flag. `service update` has `--…-add` and `--…-rm` instead.
pub struct ListInput<C, T> {
    pub create_flag: FlagSpec,
    pub add_flag: FlagSpec,
    pub remove_flag: FlagSpec,
    pub parse: fn(&str) -> Result<T, String>,
    pub field: fn(&mut Options) -> &mut C,
    pub edit: fn(&mut C, ListEdit<T>) -> Result<(), Error>,
}

impl<C: Extend<T>, T: Clone + Send + Sync + 'static> OptionInput for ListInput<C, T> {
    fn flag_name(&self, verb: SpecVerb) -> &'static str {
        match verb {
            SpecVerb::Create => self.create_flag.name,
            SpecVerb::Update => self.add_flag.name,
        }
    }

    fn args(&self, verb: SpecVerb) -> Vec<Arg> {
        let repeated = |arg: Arg| arg.action(ArgAction::Append);
        let parsed_items = |arg| repeated(arg).value_parser(self.parse);
        match verb {
            SpecVerb::Create => vec![self.create_flag.arg(parsed_items)],
            SpecVerb::Update => {
                vec![self.add_flag.arg(parsed_items), self.remove_flag.arg(repeated)]
            }
        }
    }

    fn apply(
        &self,
        verb: SpecVerb,
        matches: &ArgMatches,
        options: &mut Options,
    ) -> Result<(), Error> {
        let list = (self.field)(options);
        if verb == SpecVerb::Create {
            list.extend(self.create_flag.values::<T>(matches));
            return Ok(());
        }
        let (removed, added) = (self.remove_flag.values(matches), self.add_flag.values(matches));
        (self.edit)(
            list,
            ListEdit { remove_flag: format!("--{}", self.remove_flag.name), removed, added },
        )
    }
}

/// `--cap-add` or `--cap-drop`. In an update, each flag undoes the other.
pub struct CapabilityInput {
    pub create_flag: FlagSpec,
    pub update_help: &'static str,
    /// Returns this flag's list and the opposite flag's list.
    pub fields: fn(&mut Options) -> (&mut Vec<String>, &mut Vec<String>),
}

impl OptionInput for CapabilityInput {
    fn flag_name(&self, _: SpecVerb) -> &'static str {
        self.create_flag.name
    }

    fn args(&self, verb: SpecVerb) -> Vec<Arg> {
        let arg =
            self.create_flag.arg(|arg| arg.action(ArgAction::Append).value_parser(capability));
        vec![if verb == SpecVerb::Update { arg.help(self.update_help) } else { arg }]
    }

    fn apply(
        &self,
        verb: SpecVerb,
        matches: &ArgMatches,
        options: &mut Options,
    ) -> Result<(), Error> {
        let (own, opposite) = (self.fields)(options);
        for name in self.create_flag.values(matches) {
            match verb {
                SpecVerb::Create => own.push(name),
                SpecVerb::Update => cancel_or_add_capability(name, opposite, own),
            }
        }
        Ok(())
    }
}

/// A flag that is only named here. `settings/health.rs` defines and applies it, together with the other health check
/// flags.
pub struct HealthFlag(pub &'static str);

impl OptionInput for HealthFlag {
    fn flag_name(&self, _: SpecVerb) -> &'static str {
        self.0
    }

    fn args(&self, _: SpecVerb) -> Vec<Arg> {
        Vec::new()
    }

    fn apply(&self, _: SpecVerb, _: &ArgMatches, _: &mut Options) -> Result<(), Error> {
        Ok(())
    }
}
