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
    let mut bar = Bar::new(label);
    let result = work(&mut |done, total| bar.update(done, total));
    bar.bar.iter().for_each(ProgressBar::finish_and_clear);
    result
}

/// Progress display for an operation of known size.
struct Bar {
    label: &'static str,
    bar: Option<ProgressBar>,
    printed_at: Instant,
}

impl Bar {
    fn new(label: &'static str) -> Self {
        Self {
            label,
            bar: terminal_bar(label, BAR_TEMPLATE),
            printed_at: Instant::now(),
        }
    }

    /// Displays that `done` of `total` units are complete.
    fn update(&mut self, done: u64, total: u64) {
        if let Some(bar) = &self.bar {
            bar.set_length(total);
            bar.set_position(done);
        } else if self.printed_at.elapsed() >= LINE_PERIOD {
            self.printed_at = Instant::now();
            let percent = done * 100 / total.max(1);
            output::eprint_line(format_args!("{}: {percent} %", self.label));
        }
    }
}

/// Progress display for an operation of unknown length.
pub(super) struct Spinner(Option<ProgressBar>);

impl Spinner {
    pub(super) fn start(label: &'static str) -> Self {
        let bar = terminal_bar(label, SPINNER_TEMPLATE);
        bar.iter()
            .for_each(|bar| bar.enable_steady_tick(SPINNER_PERIOD));
        Self(bar)
    }

    pub(super) fn finish(self) {
        self.0.iter().for_each(ProgressBar::finish_and_clear);
    }
}

fn terminal_bar(label: &'static str, template: &str) -> Option<ProgressBar> {
    if !std::io::stderr().is_terminal() {
        return None;
    }
    let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
    let style = ProgressStyle::with_template(template).expect("the template is a valid constant");
    Some(bar.with_style(style).with_message(label))
}
