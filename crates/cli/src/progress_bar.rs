//! Progress display for long operations, on standard error: a bar or spinner on a terminal, and
//! periodic lines otherwise.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::output;

const BAR_TEMPLATE: &str = "{msg} {bar:32} {percent} %, {elapsed} of {duration}";
const SPINNER_TEMPLATE: &str = "{spinner} {msg}, {elapsed}";
const SPINNER_PERIOD: Duration = Duration::from_millis(100);
/// Interval between progress lines when stderr is not a terminal.
const LINE_PERIOD: Duration = Duration::from_secs(2);

/// Runs `work` and displays its progress. `work` reports progress by calling its argument with the
/// completed and total amounts.
pub(crate) fn with_progress<T>(
    label: &'static str,
    work: impl FnOnce(&mut dyn FnMut(u64, u64)) -> T,
) -> T {
    let bar = terminal_bar(label, BAR_TEMPLATE);
    let mut printed_at = Instant::now();
    let result = work(&mut |done, total| {
        if let Some(bar) = &bar {
            bar.set_length(total);
            bar.set_position(done);
        } else if printed_at.elapsed() >= LINE_PERIOD {
            printed_at = Instant::now();
            output::eprint_line(format_args!("{label}: {} %", done * 100 / total.max(1)));
        }
    });
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    result
}

/// Runs `work`, whose length is unknown, and displays a spinner if stderr is a terminal.
pub(crate) fn with_spinner<T>(label: &'static str, work: impl FnOnce() -> T) -> T {
    let bar = terminal_bar(label, SPINNER_TEMPLATE);
    if let Some(bar) = &bar {
        bar.enable_steady_tick(SPINNER_PERIOD);
    }
    let result = work();
    if let Some(bar) = bar {
        bar.finish_and_clear();
    }
    result
}

/// Creates a bar with the indicatif `template`. Returns `None` unless stderr is a terminal.
pub(crate) fn terminal_bar(label: &'static str, template: &str) -> Option<ProgressBar> {
    if !std::io::stderr().is_terminal() {
        return None;
    }
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
    let style = ProgressStyle::with_template(template).expect("the template is a valid constant");
    Some(bar.with_style(style).with_message(label))
}
