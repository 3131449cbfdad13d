//! Text tables with aligned columns.

use crate::output;

/// Prints a table to standard output. See [`format()`] for the layout.
pub(crate) fn print(header: &str, rows: impl IntoIterator<Item = Vec<String>>) {
    for line in format(header, rows) {
        output::print_line(line.trim_end());
    }
}

/// Formats a table as lines of text. `header` holds the column names, separated by `|`. Each column
/// is right-aligned and as wide as its widest cell.
pub(crate) fn format(header: &str, rows: impl IntoIterator<Item = Vec<String>>) -> Vec<String> {
    let header = header.split('|').map(str::to_owned).collect();
    let rows: Vec<Vec<String>> = std::iter::once(header).chain(rows).collect();
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
    };
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns).map(width).collect();
    let line = |row: &Vec<String>| {
        let pad = |(cell, width): (&String, &usize)| format!("{cell:>width$}");
        let cells: Vec<_> = row.iter().zip(&widths).map(pad).collect();
        cells.join("  ")
    };
    rows.iter().map(line).collect()
}
