//! What `plurix cluster top` shows, the keys that change it, and the terminal that it is drawn on.

use std::io::{self, Write};

use clap::ValueEnum;
use crossterm::cursor::{Hide, MoveTo, Show};
use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use crossterm::style::{PrintStyledContent, StyledContent, Stylize};
use crossterm::terminal::{
    BeginSynchronizedUpdate, Clear, ClearType, EndSynchronizedUpdate, EnterAlternateScreen,
    LeaveAlternateScreen, disable_raw_mode, enable_raw_mode, size,
};
use crossterm::{execute, queue};
use plurix::team::TeamStatistics;

use super::heap::HeapView;
use super::sampler::Sample;
use super::teams::Team;
use crate::{Exit, table};

const SPARKLINE_SAMPLES: usize = 40;
const SORT_COLUMNS: &str = "number commits conflicts restarts misses bytes cache";

pub(super) type Line = StyledContent<String>;

/// Selects the tables to show.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub(super) enum View {
    /// Stations and teams.
    #[default]
    All,
    /// The heap and its stations.
    Stations,
    /// Teams only.
    Teams,
}

/// The latest statistics, and how the user wants to see them.
#[derive(Debug, Default)]
pub(super) struct Screen {
    pub(super) view: View,
    heap: HeapView,
    teams: Vec<Team>,
    /// The latest samples of the teams. `None` until the first sample arrives.
    team_samples: Option<Vec<TeamStatistics>>,
    /// Commit rates of recent samples, oldest first.
    commits: Vec<f64>,
    /// How often the user has switched to the next of the [`SORT_COLUMNS`].
    sort: usize,
    is_reversed: bool,
    /// Number of lines scrolled off the top.
    scroll_offset: usize,
}

impl Screen {
    /// Computes the statistics from a new sample and the previous one.
    pub(super) fn update(&mut self, Sample { status, teams }: Sample) {
        self.heap = HeapView::new(&self.heap.heap.status, &status);
        let before = self.team_samples.as_deref().unwrap_or_default();
        self.teams = teams.iter().map(|it| Team::new(before, it)).collect();
        // The rate of the first sample covers the whole term, so the sparkline omits it.
        let is_first = self.team_samples.replace(teams).is_none();
        if !is_first {
            self.commits.push(self.heap.heap.recent.get("commits"));
        }
        if self.commits.len() > SPARKLINE_SAMPLES {
            self.commits.remove(0);
        }
    }

    pub(super) fn json(&self) -> serde_json::Value {
        let mut json = serde_json::json!(self.heap);
        json["teams"] = serde_json::json!(self.teams);
        json
    }

    pub(super) fn sort_column(&self) -> &'static str {
        let mut columns = SORT_COLUMNS.split(' ').cycle();
        columns.nth(self.sort).unwrap_or_default()
    }

    /// Formats the tables of the current view, without the lines that were scrolled off the top.
    pub(super) fn lines(&mut self) -> Vec<Line> {
        if self.team_samples.is_none() {
            return vec![plain("loading …")];
        }
        self.heap.sort(self.sort_column());
        if self.is_reversed {
            self.heap.stations.reverse();
        }
        let heap = self.heap.lines(&self.commits);
        let mut teams = Vec::from_iter(self.teams.iter().map(Team::lines)).join(&plain(""));
        if teams.is_empty() {
            teams.push(plain("no team has run in this heap yet"));
        }
        let mut lines = match self.view {
            View::All => [heap, teams].join(&plain("")),
            View::Stations => heap,
            View::Teams => teams,
        };
        // The last line stays visible.
        self.scroll_offset = self.scroll_offset.min(lines.len() - 1);
        lines.split_off(self.scroll_offset)
    }

    /// Handles a key press. Returns the exit status if the key quits.
    pub(super) fn handle_key(&mut self, key: KeyEvent) -> Option<Exit> {
        let is_control = key.modifiers.contains(KeyModifiers::CONTROL);
        let offset = &mut self.scroll_offset;
        match key.code {
            KeyCode::Char('c') if is_control => return Some(Exit::Interrupted),
            KeyCode::Char('q') | KeyCode::Esc => return Some(Exit::Done),
            KeyCode::Up | KeyCode::Char('k') => *offset = offset.saturating_sub(1),
            KeyCode::Down | KeyCode::Char('j') => *offset += 1,
            KeyCode::Home => *offset = 0,
            KeyCode::Char('v') | KeyCode::Tab => {
                let views = View::value_variants();
                self.view = views[(self.view as usize + 1) % views.len()];
                *offset = 0;
            }
            KeyCode::Char('s') => self.sort += 1,
            KeyCode::Char('r') => self.is_reversed = !self.is_reversed,
            _ => {}
        }
        None
    }
}

fn plain(text: &str) -> Line {
    text.to_owned().stylize()
}

/// Formats a table. `is_missing` selects, by index, the rows of stations that are absent or failed.
pub(super) fn table_lines(
    header: &str,
    rows: impl IntoIterator<Item = Vec<String>>,
    is_missing: impl Fn(usize) -> bool,
) -> impl Iterator<Item = Line> {
    let lines = table::format(header, rows).into_iter().enumerate();
    lines.map(move |(index, text)| match index.checked_sub(1) {
        None => text.dim(),
        Some(row) if is_missing(row) => text.red(),
        Some(_) => text.stylize(),
    })
}

/// The alternate screen of a terminal in raw mode. Dropping this restores the terminal.
pub(super) struct Terminal(io::Stdout);

impl Terminal {
    /// Switches to the alternate screen and to raw mode. A panic switches back.
    pub(super) fn open() -> io::Result<Self> {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            // Leave the alternate screen first, so that the panic message stays visible.
            drop(Self(io::stdout()));
            print(panic);
        }));
        let mut terminal = Self(io::stdout());
        enable_raw_mode()?;
        execute!(terminal.0, EnterAlternateScreen, Hide)?;
        Ok(terminal)
    }

    /// Replaces the screen's contents. Text that does not fit is cut off.
    pub(super) fn draw(&self, title: String, lines: Vec<Line>) -> io::Result<()> {
        let (width, height) = size()?;
        let mut out = self.0.lock();
        queue!(out, BeginSynchronizedUpdate, Clear(ClearType::All))?;
        for (row, line) in (0..height).zip([title.bold(), plain("")].iter().chain(&lines)) {
            let text: String = line.content().chars().take(width.into()).collect();
            let line = PrintStyledContent(line.style().apply(text));
            queue!(out, MoveTo(0, row), line)?;
        }
        queue!(out, EndSynchronizedUpdate)?;
        out.flush()
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        // Ignore errors, because a broken terminal cannot display them.
        let _ = execute!(self.0, LeaveAlternateScreen, Show);
        let _ = disable_raw_mode();
    }
}

#[cfg(test)]
mod tests {
    use super::super::{heap, teams};
    use super::*;

    /// Returns the lines that are shown after two samples and the given key presses.
    fn lines_after(keys: &str) -> Vec<String> {
        let (mut screen, (before, now)) = (Screen::default(), teams::tests::samples());
        assert_eq!(screen.lines(), [plain("loading …")]);
        for (seconds, commits, teams) in [(10, [0, 40], before), (12, [20, 90], vec![now])] {
            let status = heap::tests::status(seconds, commits, 0);
            screen.update(Sample { status, teams });
        }
        assert_eq!(screen.commits, [35.0]);
        for key in keys.chars().map(KeyCode::Char) {
            assert_eq!(screen.handle_key(key.into()), None);
        }
        let words = |it: &Line| Vec::from_iter(it.content().split_whitespace()).join(" ");
        screen.lines().iter().map(words).collect()
    }

    #[test]
    fn team_table_has_a_row_per_station_and_a_total_and_scrolls() {
        // On average three of the four workers compute, and the busiest never waits.
        let table = [
            "jacobi: running; stations 2, workers 4; 12.00 s; imbalance 25 %",
            "rank state phase wait phases/s faults/s fetches/s pages/s diffs/s notices/s \
             messages/s bytes/s",
            "0 running 140 0 % 20 300 0 0 0 0 0 1.2 MiB",
            "1 running 140 50 % 20 0 0 0 0 0 0 0 B",
            "all 140 25 % 20 300 0 0 0 0 0 1.2 MiB",
        ];
        for (keys, first) in [("vv", 0), ("vvjjjk", 2), ("vvjjjjjjjj", 4), ("vjjv", 0)] {
            assert_eq!(lines_after(keys), table[first..], "{keys}");
        }
    }

    #[test]
    fn keys_select_the_sort_order() {
        // Station 2 has the higher commit rate.
        for (keys, last) in [("v", '2'), ("vr", '1'), ("vs", '1'), ("vsssssss", '2')] {
            let lines = lines_after(keys);
            assert!(lines[0].starts_with("heap: 2 stations"), "{lines:?}");
            assert!(lines.last().unwrap().starts_with(last), "{keys}: {lines:?}");
        }
    }

    #[test]
    fn quit_keys_exit() {
        let control_c = KeyEvent::new(KeyCode::Char('c'), KeyModifiers::CONTROL);
        for (key, exit) in [
            (KeyCode::Char('q').into(), Some(Exit::Done)),
            (KeyCode::Esc.into(), Some(Exit::Done)),
            (control_c, Some(Exit::Interrupted)),
            (KeyCode::Char('c').into(), None),
        ] {
            assert_eq!(Screen::default().handle_key(key), exit, "{key:?}");
        }
    }
}
