//! `plurix programs`: what programs the heap has, and what has become of them.

use clap::Args;
use plurix_programs::{Program, State, list};
use serde_json::{Value, json};

use super::observe;
use crate::contact::Contact;
use crate::table;
use crate::units::show_duration;
use crate::{Exit, output};

const EXAMPLES: &str = "\
Example:
  plurix programs --join node-1:7700 --json";

/// See the module's text.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ProgramsOptions {
    #[command(flatten)]
    contact: Contact,
    /// Print them in JSON.
    #[arg(long)]
    json: bool,
}

pub(crate) fn programs(options: &ProgramsOptions) -> anyhow::Result<Exit> {
    let programs = list(&mut observe(&options.contact)?)?;
    if options.json {
        let all: Vec<Value> = programs.iter().map(as_json).collect();
        output::line(serde_json::to_string_pretty(&all)?);
        return Ok(Exit::Done);
    }
    if programs.is_empty() {
        output::note("no programs; 'plurix submit' brings one");
        return Ok(Exit::Done);
    }
    let head = "number|state|exit code|workers|lines|lasted|command";
    table::print(head, programs.iter().map(row));
    for program in &programs {
        if let Some(reason) = &program.waiting {
            output::line(format_args!(
                "job {} is waiting for {reason}",
                program.number
            ));
        }
        if let Some(failure) = program.failure.as_ref().and_then(|it| it.lines().next()) {
            output::line(format_args!("job {} failed: {failure}", program.number));
        }
    }
    Ok(Exit::Done)
}

fn row(program: &Program) -> Vec<String> {
    let is_running = program.state == State::Running;
    let exit_code = match is_running {
        true => "-".to_owned(),
        false => program.exit_code.to_string(),
    };
    let workers = match is_running {
        true => format!("{}/{}", program.present, program.seats),
        false => program.seats.to_string(),
    };
    vec![
        program.number.to_string(),
        program.state.name().to_owned(),
        exit_code,
        workers,
        program.lines.to_string(),
        show_duration(program.lasted),
        program.command.join(" "),
    ]
}

fn as_json(program: &Program) -> Value {
    json!({
        "number": program.number,
        "state": program.state.name(),
        "exit_code": (program.state != State::Running).then_some(program.exit_code),
        "failure": program.failure,
        "waiting_for": program.waiting,
        "workers": program.seats,
        "present": program.present,
        "lines": program.lines,
        "lasted_s": program.lasted.as_secs_f64(),
        "command": program.command,
    })
}
