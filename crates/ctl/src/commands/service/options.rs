//! Container options on the command line. Each row of [`table::CONTAINER_OPTIONS`] defines an option's flags in
//! `service create` and `service update`, its name in errors, and its text in `service inspect`.

mod edit;
mod input;
mod table;

use clap::{ArgGroup, ArgMatches, Command};
use cluster_client::Error;
use cluster_model::spec::ContainerOptions;
use cluster_pb::types::v1 as pb;

pub use self::input::SpecVerb;
use self::table::CONTAINER_OPTIONS;

/// The parsed container flags of `service update` if `UPDATE` is true, and otherwise of `service create`.
#[derive(Clone, Debug)]
pub struct OptionFlags<const UPDATE: bool>(ArgMatches);

pub type CreateFlags = OptionFlags<false>;
pub type UpdateFlags = OptionFlags<true>;

/// The id of the clap group of these flags, for flags that conflict with all of them.
pub const GROUP_ID: &str = "Container";

impl<const UPDATE: bool> OptionFlags<UPDATE> {
    const VERB: SpecVerb = if UPDATE { SpecVerb::Update } else { SpecVerb::Create };

    /// Applies the flags that the user passed to the container, and leaves all other options unchanged.
    pub fn apply(&self, container: &mut pb::ContainerSpec) -> Result<(), Error> {
        let options = container.options.get_or_insert_default();
        CONTAINER_OPTIONS.iter().try_for_each(|row| row.input.apply(Self::VERB, &self.0, options))
    }
}

impl<const UPDATE: bool> clap::Args for OptionFlags<UPDATE> {
    fn augment_args(command: Command) -> Command {
        let args: Vec<_> =
            CONTAINER_OPTIONS.iter().flat_map(|row| row.input.args(Self::VERB)).collect();
        let ids = args.iter().map(|arg| arg.get_id().clone());
        let group = ArgGroup::new(GROUP_ID).multiple(true).args(ids);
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

/// Returns the flag that sets a field. Errors name the field as `options.FIELD`.
pub fn flag_for_field(verb: SpecVerb, field: &str) -> Option<String> {
    let row = CONTAINER_OPTIONS.iter().find(|row| row.field == field)?;
    Some(format!("--{}", row.input.flag_name(verb)))
}

/// Formats the options that are set, using their flag names: first `flag=value` entries, then switches.
pub fn describe(options: &ContainerOptions) -> Vec<String> {
    let (mut values, mut switches) = (Vec::new(), Vec::new());
    for row in CONTAINER_OPTIONS {
        let flag = row.input.flag_name(SpecVerb::Create);
        for value in (row.inspect_values)(options) {
            match value.as_str() {
                "" => switches.push(flag.to_owned()),
                value => values.push(format!("{flag}={value}")),
            }
        }
    }
    [values, switches].concat()
}

/// Removes the protobuf option messages in which nothing is set, because the managers omit such messages from the specs
/// that they return.
pub fn drop_empty_options(container: &mut pb::ContainerSpec) {
    if let Some(options) = &mut container.options {
        options.image_check.take_if(|times| *times == pb::CheckTimes::default());
    }
    container.options.take_if(|options| **options == pb::ContainerOptions::default());
}

#[cfg(test)]
mod tests;
