//! Tables for people.

use unicode_width::UnicodeWidthStr;

use holdfast_base::types::text::{MAX_SHOWN_CHARS, printable, shortened};

/// One long cell widens every row. The last column is not padded, so it may have [`MAX_SHOWN_CHARS`].
const MAX_CELL_CHARS: usize = 100;

/// Formats a table with aligned columns. Each row must have as many cells as `header`. Cells may have any text:
/// they are shortened and made printable.
pub fn aligned(header: &[&str], rows: Vec<Vec<String>>) -> String {
    let header: Vec<String> = header.iter().map(|&title| title.to_owned()).collect();
    let columns = header.len();
    let cell = |(column, text): (usize, &String)| {
        let max_chars = if column + 1 == columns { MAX_SHOWN_CHARS } else { MAX_CELL_CHARS };
        printable(&shortened(text, max_chars))
    };
    let rows = std::iter::once(header).chain(rows);
    let rows: Vec<Vec<String>> =
        rows.map(|row| row.iter().enumerate().map(cell).collect()).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].width()).max();
    let widths: Vec<usize> = (0..columns).map(|column| width(column).unwrap_or(0)).collect();
    let line = |row: &Vec<String>| {
        let padded =
            |(cell, width): (&String, &usize)| cell.clone() + &" ".repeat(width - cell.width() + 2);
        let cells = row.iter().zip(&widths).map(padded);
        format!("{}\n", cells.collect::<String>().trim_end())
    };
    rows.iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wide_and_combining_characters_keep_the_columns_aligned() {
        let rows = ["鍵", "o\u{308}"].map(|name| vec![name.into(), "1".into()]);
        assert_eq!(aligned(&["A", "B"], rows.into()), "A   B\n鍵  1\no\u{308}   1\n");
    }

    #[test]
    fn cells_are_shortened_and_printable() {
        let long = "x".repeat(65_536);
        let table = aligned(&["A", "B"], vec![vec![long.clone(), long], vec!["\n".into(); 2]]);
        let widths: Vec<usize> = table.lines().map(|line| line.chars().count()).collect();
        assert_eq!(widths, [1, MAX_SHOWN_CHARS, 1].map(|last| MAX_CELL_CHARS + 2 + last));
    }
}
