//! The entry point of the stand-in for Slurm's `srun`, which the tracer executes inside a job.

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use plurix_companion::execute_real_srun;
use plurix_srun::Step;

use crate::{EXIT_USAGE, output};

/// Runs a step. `arguments` are the path of the real `srun`, followed by its arguments.
pub(crate) fn run(arguments: &[OsString]) -> ExitCode {
    let [path, arguments @ ..] = arguments else {
        return EXIT_USAGE.into();
    };
    let path = Path::new(path);
    if !path.is_absolute() {
        output::eprint_line("error: to protect a step, use 'plurix run srun ...'");
        return EXIT_USAGE.into();
    }
    // The process would otherwise be named after a link in `/proc`. The name is only for display.
    let _ = rustix::thread::set_name(c"srun");
    match Step::prepare(path, arguments) {
        Ok(step) => step.run().into(),
        Err(reason) => {
            let error = execute_real_srun(path, arguments, &reason.to_string());
            output::eprint_line(format_args!(
                "error: cannot execute {}: {error}",
                path.display()
            ));
            ExitCode::FAILURE
        }
    }
}
