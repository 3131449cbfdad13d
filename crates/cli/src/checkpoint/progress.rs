//! Showing that a long operation goes on: a bar or a spinner on a terminal, a line now and then
//! elsewhere. All of it goes to standard error.

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::output;

const BAR_TEMPLATE: &str = "{msg} {bar:32} {percent} %, {elapsed} of {duration}";
const SPINNER_TEMPLATE: &str = "{spinner} {msg}, {elapsed}";
const SPINNER_PERIOD: Duration = Duration::from_millis(100);
/// Without a terminal, whoever waits is told so often.
const LINE_PERIOD: Duration = Duration::from_secs(2);

/// Does something that tells how much is done of all, and shows that.
pub(crate) fn with_progress<T>(
    label: &'static str,
    work: impl FnOnce(&mut dyn FnMut(u64, u64)) -> T,
) -> T {
    let mut bar = Bar::new(label);
    let result = work(&mut |done, total| bar.update(done, total));
    bar.bar.iter().for_each(ProgressBar::finish_and_clear);
    result
}

/// How far something is of which the end is known.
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

    /// So much is done of all.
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

/// Something of which the end is not known.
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
    let style = ProgressStyle::with_template(template).expect("a constant that is well-formed");
    Some(bar.with_style(style).with_message(label))
}
