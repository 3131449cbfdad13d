//! Text tables with aligned columns.

use crate::output;

/// Prints a table to standard output. See [`format()`] for the layout.
pub(crate) fn print(header: &str, rows: impl IntoIterator<Item = Vec<String>>) {
    let lines = format(header, rows);
    lines
        .iter()
        .map(|line| line.trim_end())
        .for_each(output::print_line);
}

/// Formats a table as lines of text. `header` holds the column names, separated by `|`. Each column
/// is right-aligned and as wide as its widest cell.
pub(crate) fn format(header: &str, rows: impl IntoIterator<Item = Vec<String>>) -> Vec<String> {
    let header = header.split('|').map(str::to_owned).collect();
    let rows: Vec<Vec<String>> = std::iter::once(header).chain(rows).collect();
    let columns = rows.iter().map(Vec::len).max().unwrap_or(0);
    let widths: Vec<usize> = (0..columns)
        .map(|column| {
            let cells = rows.iter().filter_map(|row| row.get(column));
            cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
        })
        .collect();
    rows.iter()
        .map(|row| {
            let cells = row.iter().zip(&widths);
            let cells: Vec<_> = cells
                .map(|(cell, width)| format!("{cell:>width$}"))
                .collect();
            cells.join("  ")
        })
        .collect()
}
