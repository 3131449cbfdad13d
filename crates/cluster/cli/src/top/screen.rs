//! The interactive terminal UI of `plurix cluster top`.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::Duration;

use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::event::{self, Event as Input, KeyCode, KeyEvent, KeyModifiers};
use crossterm::style::{ContentStyle, PrintStyledContent, StyledContent, Stylize};
use crossterm::terminal::{
    BeginSynchronizedUpdate, Clear, ClearType, EndSynchronizedUpdate, EnterAlternateScreen,
    LeaveAlternateScreen, disable_raw_mode, enable_raw_mode, size,
};
use crossterm::{execute, queue};

use super::heap_stats::{HeapView, SortColumn};
use super::sampler::{Event, Sample};
use super::team_stats::TeamsView;
use super::team_table::{Line, LineKind};
use super::{Options, View};
use crate::Exit;
use crate::units::format_duration;

/// Timeout for polling the keyboard. It also bounds the delay before a new sample is drawn.
const TICK: Duration = Duration::from_millis(50);
const SPARKLINE_SAMPLES: usize = 40;

#[derive(Debug, Default)]
struct Screen {
    address: String,
    interval: Duration,
    view: View,
    sort: SortColumn,
    is_reversed: bool,
    previous: Option<Box<Sample>>,
    /// `None` until the first sample arrives.
    stats: Option<(HeapView, TeamsView)>,
    lines: Option<Vec<Line>>,
    /// Commit rates of recent samples, oldest first.
    commits: VecDeque<f64>,
    /// Number of lines scrolled off the top.
    scroll_offset: usize,
}

/// Why the display loop ended.
#[derive(Debug)]
pub(super) enum ExitReason {
    User(Exit),
    /// The sampler sent this final event.
    Sampler(Event),
}

/// Restores the terminal on drop.
struct TerminalGuard;

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        restore_terminal();
    }
}

fn restore_terminal() {
    // Ignore errors, because a broken terminal cannot display them.
    let _ = execute!(io::stdout(), LeaveAlternateScreen, Show);
    let _ = disable_raw_mode();
}

/// Runs the terminal UI until the user quits or sampling ends.
pub(super) fn show(
    address: String,
    options: &Options,
    events: &Receiver<Event>,
) -> io::Result<ExitReason> {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // Leave the alternate screen first, so that the panic message stays visible.
        restore_terminal();
        print(panic);
    }));
    let _guard = TerminalGuard;
    enable_raw_mode()?;
    execute!(io::stdout(), EnterAlternateScreen, Hide)?;
    let screen = Screen {
        address,
        interval: options.interval,
        view: options.view,
        ..Screen::default()
    };
    screen.run(events)
}

impl Screen {
    fn run(mut self, events: &Receiver<Event>) -> io::Result<ExitReason> {
        let mut is_drawn = false;
        loop {
            if !std::mem::replace(&mut is_drawn, true) {
                self.draw(&mut io::stdout().lock())?;
            }
            if event::poll(TICK)? {
                is_drawn = false;
                if let Input::Key(key) = event::read()?
                    && let Some(exit) = self.handle_key(key)
                {
                    return Ok(ExitReason::User(exit));
                }
            }
            match events.try_recv() {
                Ok(Event::Sample(sample)) => {
                    self.update(sample);
                    is_drawn = false;
                }
                Ok(Event::Stop) => return Ok(ExitReason::User(Exit::Interrupted)),
                Ok(event) => return Ok(ExitReason::Sampler(event)),
                Err(TryRecvError::Empty) => {}
                // The sampler thread has panicked and printed the reason.
                Err(TryRecvError::Disconnected) => return Ok(ExitReason::User(Exit::Failed)),
            }
        }
    }

    fn update(&mut self, sample: Box<Sample>) {
        let previous = self.previous.as_deref();
        let (heap, teams) = sample.since(previous);
        if previous.is_some() {
            self.commits.push_back(heap.heap.recent.commits);
        }
        if self.commits.len() > SPARKLINE_SAMPLES {
            self.commits.pop_front();
        }
        self.stats = Some((heap, teams));
        self.previous = Some(sample);
        self.layout();
    }

    /// Sorts and formats the latest statistics.
    fn layout(&mut self) {
        let Some((heap, teams)) = &mut self.stats else {
            return;
        };
        heap.sort(self.sort);
        if self.is_reversed {
            heap.stations.reverse();
        }
        self.lines = Some(self.view.lines(heap, teams, self.commits.make_contiguous()));
    }

    /// Handles a key press. Returns the exit status if the key quits.
    fn handle_key(&mut self, key: KeyEvent) -> Option<Exit> {
        let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
        let max_offset = self.lines.as_ref().map_or(0, Vec::len).saturating_sub(1);
        match key.code {
            KeyCode::Char('c') if is_control => return Some(Exit::Interrupted),
            KeyCode::Char('q') | KeyCode::Esc => return Some(Exit::Done),
            KeyCode::Up | KeyCode::Char('k') => {
                self.scroll_offset = self.scroll_offset.saturating_sub(1)
            }
            KeyCode::Down | KeyCode::Char('j') => {
                self.scroll_offset = (self.scroll_offset + 1).min(max_offset)
            }
            KeyCode::Home => self.scroll_offset = 0,
            KeyCode::Char('v') | KeyCode::Tab => {
                (self.view, self.scroll_offset) = (self.view.next(), 0);
            }
            KeyCode::Char('s') => self.sort = self.sort.next(),
            KeyCode::Char('r') => self.is_reversed = !self.is_reversed,
            _ => {}
        }
        self.layout();
        None
    }

    /// Returns the rows to draw, starting at the top of the screen.
    fn rows(&self) -> Vec<StyledContent<String>> {
        let title = format!(
            "plurix cluster top  {}, every {}; q quits, v view, s sort ({}), r reverse",
            self.address,
            format_duration(self.interval),
            self.sort.name()
        );
        let mut rows = vec![title.bold(), String::new().stylize()];
        match &self.lines {
            None => rows.push("loading …".to_owned().stylize()),
            Some(lines) => rows.extend(lines.iter().skip(self.scroll_offset).map(styled)),
        }
        rows
    }

    fn draw(&self, out: &mut impl Write) -> io::Result<()> {
        let (width, height) = size()?;
        queue!(out, BeginSynchronizedUpdate)?;
        let rows = self.rows();
        for (at, row) in (0..height).zip(&rows) {
            let text: String = row.content().chars().take(width.into()).collect();
            let row = PrintStyledContent(row.style().apply(text));
            queue!(out, MoveTo(0, at), Clear(ClearType::CurrentLine), row)?;
        }
        if rows.len() < height.into() {
            queue!(out, MoveTo(0, rows.len() as u16))?;
            queue!(out, Clear(ClearType::FromCursorDown))?;
        }
        queue!(out, EndSynchronizedUpdate)?;
        out.flush()
    }
}

fn styled(line: &Line) -> StyledContent<String> {
    let style = match line.kind {
        LineKind::Title => ContentStyle::new().bold().cyan(),
        LineKind::Header => ContentStyle::new().dim(),
        LineKind::Missing => ContentStyle::new().red(),
        LineKind::Normal | LineKind::Plain => ContentStyle::new(),
    };
    style.apply(line.text.clone())
}

#[cfg(test)]
mod tests {
    use super::super::heap_stats::tests::status;
    use super::super::team_stats::tests::samples;
    use super::*;

    fn screen() -> Screen {
        Screen {
            address: "node-1:7700".to_owned(),
            interval: Duration::from_secs(1),
            view: View::Teams,
            ..Screen::default()
        }
    }

    /// Returns a screen that has received two samples of a team and of a heap with two stations.
    fn loaded_screen() -> Screen {
        let (mut screen, [previous, now]) = (screen(), samples());
        let sample = |status, teams| Box::new(Sample { status, teams });
        screen.update(sample(status(10, [0, 40], 0), previous));
        screen.update(sample(status(12, [20, 50], 0), now));
        screen
    }

    fn rows(screen: &Screen) -> Vec<String> {
        let text = |row: &StyledContent<String>| row.content().trim_end().to_owned();
        screen.rows().iter().map(text).collect()
    }

    #[test]
    fn team_table_is_drawn_below_the_title() {
        assert!(rows(&screen())[2].contains("loading"));
        assert_eq!(
            rows(&loaded_screen()),
            [
                "plurix cluster top  node-1:7700, every 1.00 s; q quits, v view, s sort (number), r reverse",
                "",
                "jacobi: running; stations 2, workers 4; 12.00 s; imbalance 25 %",
                "rank    state  phase  wait  phases/s  faults/s  fetches/s  pages/s  diffs/s  notices/s  bytes/s",
                "   0  running    140   0 %        20       300          0        0        0          0  1.2 MiB",
                "   1  running    140  50 %        20         0          0        0        0          0      0 B",
                " all             140  25 %        20       300          0        0        0          0  1.2 MiB",
            ]
        );
    }

    #[test]
    fn keys_scroll_the_output() {
        let mut screen = loaded_screen();
        let press = |screen: &mut Screen, code: KeyCode| screen.handle_key(KeyEvent::from(code));
        for _ in 0..2 {
            assert_eq!(press(&mut screen, KeyCode::Down), None);
        }
        assert!(rows(&screen)[2].starts_with("   0  running"));
        for _ in 0..100 {
            assert_eq!(press(&mut screen, KeyCode::Char('j')), None);
        }
        // The last line stays visible.
        assert!(rows(&screen)[2].starts_with(" all"));
        assert_eq!(press(&mut screen, KeyCode::Home), None);
        assert!(rows(&screen)[2].starts_with("jacobi"));
    }

    #[test]
    fn keys_select_view_and_sort_order() {
        let mut screen = loaded_screen();
        let press =
            |screen: &mut Screen, key| screen.handle_key(KeyEvent::from(KeyCode::Char(key)));
        for _ in 0..2 {
            assert_eq!(press(&mut screen, 'v'), None);
        }
        let first = |screen: &Screen| {
            let row = rows(screen)[6].trim_start().to_owned();
            row.split_whitespace().next().unwrap().to_owned()
        };
        assert!(rows(&screen)[2].starts_with("heap: 2 stations"));
        assert_eq!(first(&screen), "1");
        press(&mut screen, 'r');
        assert_eq!(first(&screen), "2");
        press(&mut screen, 's');
        press(&mut screen, 'r');
        assert_eq!(first(&screen), "1", "station 1 has the higher commit rate");
        assert_eq!(screen.commits, [15.0]);
    }

    #[test]
    fn quit_keys_exit() {
        let control_c = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        for (key, exit) in [
            (KeyEvent::from(KeyCode::Char('q')), Some(Exit::Done)),
            (KeyEvent::from(KeyCode::Esc), Some(Exit::Done)),
            (control_c, Some(Exit::Interrupted)),
            (KeyEvent::from(KeyCode::Char('c')), None),
        ] {
            assert_eq!(screen().handle_key(key), exit, "{key:?}");
        }
    }
}
