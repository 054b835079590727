//! Lets the switches of `agent` take a value, because charts write them as `--leader-election=true`.

use std::ffi::OsString;

use clap::builder::Resettable::Reset;
use clap::{Arg, ArgAction, ArgMatches, Command};

use crate::sidecars;

/// Parses a command line, or exits with its error. A switch that is `false` counts as left out.
pub(crate) fn parse(command: Command, args: Vec<OsString>) -> ArgMatches {
    let Some(agent) = command.find_subcommand("agent") else {
        return command.get_matches_from(args);
    };
    let switches = agent.get_arguments().filter(|flag| is_switch(flag));
    let off: Vec<_> =
        switches.filter_map(|flag| Some(format!("--{}=false", flag.get_long()?))).collect();
    let command = change_agent(command, |flag| match is_switch(&flag) {
        true => sidecars::switch(flag).hide_default_value(true),
        false => flag,
    });
    let is_off = |arg: &OsString| off.iter().any(|off| arg == off.as_str());
    if !args.iter().any(is_off) {
        return command.get_matches_from(args);
    }
    // For clap, a flag with any value satisfies `requires` and violates `conflicts_with`. So one pass
    // reads the values, and a second pass checks these relations without the switches that are off.
    let unrelated =
        change_agent(command.clone(), |flag| flag.requires(Reset).conflicts_with(Reset));
    let matches = unrelated.get_matches_from(&args);
    if matches.subcommand_name() == Some("agent") {
        command.get_matches_from(args.iter().filter(|arg| !is_off(arg)));
    }
    matches
}

fn is_switch(flag: &Arg) -> bool {
    matches!(flag.get_action(), ArgAction::SetTrue)
}

fn change_agent(command: Command, change: fn(Arg) -> Arg) -> Command {
    // `mut_subcommand` would move it to the end of the help.
    command.mut_subcommands(|it| if it.get_name() == "agent" { it.mut_args(change) } else { it })
}
