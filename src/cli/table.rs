//! Tables for people.

use unicode_width::UnicodeWidthStr;

use holdfast_base::types::text::{MAX_SHOWN_CHARS, printable, shortened};

/// One long cell widens every row. The last column is not padded, so it may have [`MAX_SHOWN_CHARS`].
const MAX_CELL_CHARS: usize = 100;

/// Formats a table with aligned columns. Each row must have as many cells as `header`. Cells may have any text:
/// they are shortened and made printable.
pub fn aligned(header: &[&str], rows: Vec<Vec<String>>) -> String {
    let header = header.iter().map(|&title| title.to_owned()).collect();
    let mut rows: Vec<Vec<String>> = std::iter::once(header).chain(rows).collect();
    let mut widths = vec![0; rows[0].len()];
    let last = widths.len().saturating_sub(1);
    for (column, cell) in rows.iter_mut().flat_map(|row| row.iter_mut().enumerate()) {
        let max_chars = if column == last { MAX_SHOWN_CHARS } else { MAX_CELL_CHARS };
        if cell.len() > max_chars || !is_plain(cell) {
            *cell = printable(&shortened(cell, max_chars));
        }
        widths[column] = widths[column].max(width(cell));
    }
    let mut text = String::new();
    for row in &rows {
        let start = text.len();
        for (cell, column_width) in row.iter().zip(&widths) {
            text += cell;
            text.extend(std::iter::repeat_n(' ', column_width - width(cell) + 2));
        }
        text.truncate(start + text[start..].trim_end().len());
        text.push('\n');
    }
    text
}

/// Nearly all cells of a long listing are, and need neither a copy nor Unicode's tables.
fn is_plain(cell: &str) -> bool {
    cell.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

fn width(cell: &str) -> usize {
    if is_plain(cell) { cell.len() } else { cell.width() }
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
