//! An HTML builder, and number formatting for the report. Write errors are ignored, because writing
//! to a `String` cannot fail.

use std::fmt::Write as _;

use crate::analysis::Runs;
use crate::statistics::Estimate;

const STYLE: &str = include_str!("page.css");

/// The body of an HTML page under construction.
#[derive(Default)]
pub(super) struct Page {
    body: String,
    /// The study and network that the following sections describe, which their headings name.
    pub(super) subject: String,
}

impl Page {
    pub(super) fn heading(&mut self, text: &str) {
        let [text, subject] = [text, &self.subject].map(escape);
        let _ = writeln!(self.body, "<h2>{text} <small>{subject}</small></h2>");
    }

    pub(super) fn paragraph(&mut self, text: &str) {
        let _ = writeln!(self.body, "<p>{}</p>", escape(text));
    }

    /// Appends highlighted summary paragraphs.
    pub(super) fn summary(&mut self, paragraphs: &[String]) {
        self.body.push_str("<div class=\"abstract\">\n");
        paragraphs.iter().for_each(|text| self.paragraph(text));
        self.body.push_str("</div>\n");
    }

    /// Appends plots, side by side where they fit.
    pub(super) fn figure(&mut self, plots: impl IntoIterator<Item = String>) {
        let plots: String = plots.into_iter().collect();
        let _ = writeln!(self.body, "<figure>{plots}</figure>");
    }

    pub(super) fn table(&mut self, header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        self.body
            .push_str("<div class=\"wide\"><table>\n<thead><tr>");
        for name in header {
            let _ = write!(self.body, "<th>{}</th>", escape(name));
        }
        self.body.push_str("</tr></thead>\n");
        for row in rows {
            self.body.push_str("<tr>");
            for cell in row {
                // A second line, such as a confidence interval, is set in smaller type.
                let _ = match cell.split_once('\n') {
                    Some((first, second)) => {
                        let [first, second] = [first, second].map(escape);
                        write!(self.body, "<td>{first}<small>{second}</small></td>")
                    }
                    None => write!(self.body, "<td>{}</td>", escape(&cell)),
                };
            }
            self.body.push_str("</tr>\n");
        }
        self.body.push_str("</table></div>\n");
    }

    /// Appends a collapsed block of preformatted text.
    pub(super) fn listing(&mut self, name: &str, lines: &str) {
        let [name, lines] = [name, lines].map(escape);
        let details = format!("<summary>{name}</summary><pre>{lines}</pre>");
        let _ = writeln!(self.body, "<details>{details}</details>");
    }

    pub(super) fn finish(self, title: &str) -> String {
        let (title, body) = (escape(title), self.body);
        format!(
            "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n\
             <meta name=\"viewport\" content=\"width=device-width\">\n<title>{title}</title>\n\
             <style>\n{STYLE}</style>\n<h1>{title}</h1>\n{body}</html>\n"
        )
    }
}

fn escape(text: &str) -> String {
    let text = text.replace('&', "&amp;").replace('<', "&lt;");
    text.replace('>', "&gt;").replace('"', "&quot;")
}

/// Builds a table row from its leading labels and its cells.
pub(super) fn row(names: &[&str], cells: impl IntoIterator<Item = String>) -> Vec<String> {
    names.iter().map(|&name| name.into()).chain(cells).collect()
}

/// Formats an estimate as a table cell: the median, with the confidence interval on a second line.
pub(super) fn cell(estimate: Option<Estimate>, format_value: fn(f64) -> String) -> String {
    estimate.map_or("–".to_owned(), |it| {
        let [median, low, high] = [it.median, it.low, it.high].map(format_value);
        format!("{median}\n{low} to {high}")
    })
}

/// Formats a time estimate of `runs` as a table cell, with a mark unless they are conclusive.
pub(super) fn timed_cell(
    runs: &Runs<'_, '_>,
    estimate: Option<Estimate>,
    format_value: fn(f64) -> String,
) -> String {
    let mark = if runs.is_conclusive() {
        ""
    } else {
        "\u{a0}†"
    };
    cell(estimate, format_value).replace('\n', &format!("{mark}\n"))
}

/// Formats an estimate for running text, as "median (low to high)".
pub(super) fn inline_estimate(estimate: Estimate, format_value: fn(f64) -> String) -> String {
    let [median, low, high] = [estimate.median, estimate.low, estimate.high].map(format_value);
    format!("{median} ({low} to {high})")
}

/// Formats a ratio as a percentage change, for example 1.053 as "+5.3 %".
pub(super) fn percent(ratio: f64) -> String {
    let percent = 100.0 * (ratio - 1.0);
    format!("{percent:+.0$}\u{a0}%", usize::from(percent.abs() < 10.0))
}

/// Formats a number with about three significant digits.
pub(super) fn number(value: f64) -> String {
    let decimals = [100.0, 10.0].iter().filter(|it| value.abs() < **it).count();
    format!("{value:.decimals$}")
}

/// Formats a duration in seconds as milliseconds.
pub(super) fn ms(seconds: f64) -> String {
    let ms = 1e3 * seconds;
    format!("{ms:.0$}\u{a0}ms", usize::from(ms.abs() < 10.0))
}

/// Joins items in the form "a, b and c".
pub(super) fn list<S: AsRef<str>>(items: &[S]) -> String {
    let items: Vec<&str> = items.iter().map(AsRef::as_ref).collect();
    match items.split_last() {
        Some((last, rest)) if !rest.is_empty() => format!("{} and {last}", rest.join(", ")),
        _ => items.concat(),
    }
}
