//! Options of containers on the command line. One row of [`table::TABLE`] gives an option its flags in `service create`
//! and `service update`, its name in errors, and its text in `service inspect`.

mod edit;
mod input;
mod table;

use clap::{ArgGroup, ArgMatches, Command};
use cluster_client::Error;
use cluster_model::spec::ContainerOptions;
use cluster_pb::types::v1 as pb;

pub use self::input::Verb;
use self::table::TABLE;

/// The flags as they were given. `UPDATE`: those of `service update`, otherwise those of `service create`.
#[derive(Clone, Debug)]
pub struct OptionFlags<const UPDATE: bool>(ArgMatches);

pub type CreateFlags = OptionFlags<false>;
pub type UpdateFlags = OptionFlags<true>;

/// The group of these flags, for flags that exclude them all.
pub const GROUP: &str = "Container";

impl<const UPDATE: bool> OptionFlags<UPDATE> {
    const VERB: Verb = if UPDATE { Verb::Update } else { Verb::Create };

    /// Writes what was given into the container, and leaves all else as it is.
    pub fn apply(&self, container: &mut pb::ContainerSpec) -> Result<(), Error> {
        let options = container.options.get_or_insert_default();
        TABLE.iter().try_for_each(|row| row.input.apply(Self::VERB, &self.0, options))
    }
}

impl<const UPDATE: bool> clap::Args for OptionFlags<UPDATE> {
    fn augment_args(command: Command) -> Command {
        let args: Vec<_> = TABLE.iter().flat_map(|row| row.input.args(Self::VERB)).collect();
        let ids = args.iter().map(|arg| arg.get_id().clone());
        let group = ArgGroup::new(GROUP).multiple(true).args(ids);
        command.next_help_heading("Container").group(group).args(args)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl<const UPDATE: bool> clap::FromArgMatches for OptionFlags<UPDATE> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self(matches.clone()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.clone_from(matches);
        Ok(())
    }
}

/// The flag that sets a field, which errors name as `options.FIELD`.
pub fn flag(verb: Verb, field: &str) -> Option<String> {
    let row = TABLE.iter().find(|row| row.field == field)?;
    Some(format!("--{}", row.input.flag(verb)))
}

/// The options that are set, in the words of their flags: `flag=value`, and then the switches.
pub fn describe(options: &ContainerOptions) -> Vec<String> {
    let (mut values, mut switches) = (Vec::new(), Vec::new());
    for row in TABLE {
        let flag = row.input.flag(Verb::Create);
        for value in (row.show)(options) {
            match value.as_str() {
                "" => switches.push(flag.to_owned()),
                value => values.push(format!("{flag}={value}")),
            }
        }
    }
    [values, switches].concat()
}

/// Removes options in which nothing is set, since managers return such a spec without them.
pub fn drop_unset(container: &mut pb::ContainerSpec) {
    if let Some(options) = &mut container.options {
        options.image_check.take_if(|times| *times == pb::CheckTimes::default());
    }
    container.options.take_if(|options| **options == pb::ContainerOptions::default());
}

#[cfg(test)]
mod tests;
