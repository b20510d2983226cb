//! Plain-text tables, aligned with spaces and without colours or borders so that `awk` can read
//! them. Cells may hold data from the network, so control characters are escaped.
//!
//! To fit a line into [`WIDTH`], the widest truncatable column is shortened first. `--json` gives
//! the full values.

/// The width that lines are fitted to, which suits emails, tickets and narrow terminals.
const WIDTH: usize = 100;
/// The separator between columns.
const GAP: &str = "  ";

/// A table under construction.
pub(super) struct Table {
    /// The headings, followed by the rows that have been added.
    rows: Vec<Vec<String>>,
    /// The indexes of the columns that are aligned to the right.
    right_aligned: Vec<usize>,
    /// The indexes of the columns that may be shortened.
    truncatable: Vec<usize>,
}

impl Table {
    /// Creates a table whose columns are aligned to the left and never truncated.
    pub(super) fn new<'a>(headings: impl IntoIterator<Item = &'a str>) -> Self {
        Self {
            rows: vec![headings.into_iter().map(str::to_owned).collect()],
            right_aligned: Vec::new(),
            truncatable: Vec::new(),
        }
    }

    /// Aligns the columns with these headings to the right.
    pub(super) fn right_aligned(mut self, headings: &[&str]) -> Self {
        self.right_aligned = self.columns(headings);
        self
    }

    /// Allows the columns with these headings to be truncated.
    pub(super) fn truncatable(mut self, headings: &[&str]) -> Self {
        self.truncatable = self.columns(headings);
        self
    }

    /// Returns the indexes of the columns with these headings.
    fn columns(&self, headings: &[&str]) -> Vec<usize> {
        let index_of = |heading: &&str| self.rows[0].iter().position(|cell| cell == heading);
        let columns: Vec<usize> = headings.iter().filter_map(index_of).collect();
        debug_assert_eq!(
            columns.len(),
            headings.len(),
            "unknown heading in {headings:?}"
        );
        columns
    }

    /// Adds a row. An empty cell is shown as `-`, so that every row has the same number of fields.
    pub(super) fn row(&mut self, cells: impl IntoIterator<Item = String>) {
        let shown = |cell: String| match cell.as_str() {
            "" => "-".to_owned(),
            _ => escape_controls(&cell),
        };
        self.rows.push(cells.into_iter().map(shown).collect());
    }

    /// Renders the table as text.
    pub(super) fn render(&self) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or_default();
        let width = |column: usize| {
            self.rows
                .iter()
                .filter_map(|row| row.get(column))
                .map(|cell| cell.chars().count())
                .max()
                .unwrap_or_default()
        };
        let widths = self.fit((0..columns).map(width).collect());

        let mut text = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for (column, (cell, width)) in row.iter().zip(&widths).enumerate() {
                if column > 0 {
                    line.push_str(GAP);
                }
                let cell = cut(cell, *width);
                if self.right_aligned.contains(&column) {
                    line.push_str(&format!("{cell:>width$}"));
                } else {
                    line.push_str(&format!("{cell:<width$}"));
                }
            }

            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }

    /// Narrows the widest truncatable column until a line fits, but never below its heading's
    /// width.
    fn fit(&self, mut widths: Vec<usize>) -> Vec<usize> {
        let heading_width = |column: usize| self.rows[0].get(column).map_or(0, String::len);
        let gaps = GAP.len() * widths.len().saturating_sub(1);
        while widths.iter().sum::<usize>() + gaps > WIDTH {
            let widest = self
                .truncatable
                .iter()
                .copied()
                .filter(|column| widths[*column] > heading_width(*column).max(1))
                .max_by_key(|column| widths[*column]);
            let Some(widest) = widest else {
                break;
            };
            widths[widest] -= 1;
        }
        widths
    }
}

/// Truncates `text` to `width` characters, ending it with an ellipsis if it was longer.
pub(super) fn cut(text: &str, width: usize) -> String {
    if text.chars().count() <= width {
        return text.to_owned();
    }

    let kept: String = text.chars().take(width.saturating_sub(1)).collect();
    format!("{kept}\u{2026}")
}

/// Formats a name and its value as an indented line.
pub(super) fn entry(name: &str, value: &str) -> String {
    paragraph(&format!("  {name:<13} "), value)
}

/// Formats `text` after `head`, wrapped with a hanging indent.
pub(super) fn paragraph(head: &str, text: &str) -> String {
    let indent = head.chars().count();
    let mut lines = head.to_owned();
    let mut column = indent;

    for (index, word) in escape_controls(text).split(' ').enumerate() {
        let length = word.chars().count();
        if index > 0 && column + 1 + length > WIDTH {
            lines.push_str(&format!("\n{:indent$}", ""));
            column = indent;
        } else if index > 0 {
            lines.push(' ');
            column += 1;
        }
        lines.push_str(word);
        column += length;
    }
    lines + "\n"
}

/// Escapes control and bidirectional characters, so that text from the network cannot manipulate
/// the terminal.
pub(super) fn escape_controls(text: &str) -> String {
    let shown = |letter: char| match letter {
        '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => letter.escape_default().to_string(),
        letter if letter.is_control() => letter.escape_default().to_string(),
        letter => letter.to_string(),
    };
    text.chars().map(shown).collect()
}

/// Formats seconds as `59s`, `4m05s`, `3h07m` or `2d04h`.
pub(super) fn age(seconds: u64) -> String {
    let minutes = seconds / 60;
    let hours = seconds / 3_600;
    let days = seconds / 86_400;

    match seconds {
        0..60 => format!("{seconds}s"),
        60..3_600 => format!("{minutes}m{:02}s", seconds % 60),
        3_600..86_400 => format!("{hours}h{:02}m", minutes % 60),
        _ => format!("{days}d{:02}h", hours % 24),
    }
}

/// Formats microseconds as `950us` or, from 10 ms, as `12ms`.
pub(super) fn micros(micros: u64) -> String {
    if micros < 10_000 {
        format!("{micros}us")
    } else {
        format!("{}ms", micros / 1_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_align_and_control_characters_are_escaped() {
        let mut table = Table::new(["NAME", "N"]).right_aligned(&["N"]);
        table.row(["a".into(), "12345".into()]);
        table.row([String::new(), "\u{1b}[31m".into()]);
        assert_eq!(
            table.render(),
            "NAME           N\na          12345\n-     \\u{1b}[31m\n"
        );
    }

    #[test]
    fn widest_truncatable_column_is_cut_to_fit() {
        let mut table = Table::new(["KEY", "FROM", "TO"]).truncatable(&["FROM", "TO"]);
        table.row(["k".repeat(32), "f".repeat(70), "t".repeat(10)]);
        let text = table.render();
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[1].chars().count(), WIDTH);
        assert!(lines[1].starts_with(&"k".repeat(32)), "{text}");
        assert!(
            lines[1].ends_with(&format!("f\u{2026}  {}", "t".repeat(10))),
            "{text}"
        );
    }

    #[test]
    fn long_value_wraps_with_hanging_indent() {
        assert_eq!(entry("age", "5s"), "  age           5s\n");
        let long = entry("app", &format!("{} {}", "a".repeat(80), "b".repeat(5)));
        let below = " ".repeat(16);
        assert_eq!(
            long,
            format!("  app           {}\n{below}bbbbb\n", "a".repeat(80))
        );
    }

    #[test]
    fn age_uses_the_two_largest_units() {
        let cases = [
            (0, "0s"),
            (59, "59s"),
            (65, "1m05s"),
            (11_220, "3h07m"),
            (187_200, "2d04h"),
        ];
        for (seconds, expected) in cases {
            assert_eq!(age(seconds), expected);
        }
    }
}
