//! Text for people: tables, sizes, counts and durations.

use console::{Alignment, measure_text_width, pad_str};
pub(super) use everlog_engine::base::text::{count, duration};

/// Aligns rows under their headers. Every line ends with a newline.
pub(super) fn table(headers: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let headers = headers.iter().map(|header| (*header).to_owned()).collect();
    let rows = rows.into_iter().map(|row| row.iter().map(|cell| printable(cell)).collect());
    let rows: Vec<Vec<String>> = std::iter::once(headers).chain(rows).collect();
    let width = |column: usize| {
        rows.iter().filter_map(|row| row.get(column)).map(|it| measure_text_width(it)).max()
    };
    let widths: Vec<usize> = (0..).map_while(width).collect();

    let mut text = String::new();
    for row in &rows {
        let pad = |(cell, width): (&String, &usize)| {
            pad_str(cell, width + 2, Alignment::Left, None).into_owned()
        };
        text += row.iter().zip(&widths).map(pad).collect::<String>().trim_end();
        text.push('\n');
    }
    text
}

/// Escapes control characters, so that a name that a tenant chose cannot control the operator's
/// terminal.
pub(super) fn printable(text: &str) -> String {
    // Those that change the direction of the text could make it read as another.
    let is_control =
        |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    text.chars()
        .map(|c| if is_control(c) { c.escape_default().to_string() } else { c.into() })
        .collect()
}

/// A size in decimal units, such as `1.5 GB`.
pub(super) fn bytes(bytes: u64) -> String {
    const UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];
    match bytes.max(1).ilog(1000) {
        0 => format!("{bytes} B"),
        power => {
            format!("{:.1} {}", bytes as f64 / 1000_u64.pow(power) as f64, UNITS[power as usize])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_is_aligned_and_has_no_control_characters() {
        let rows = [vec!["ü\n".into(), bytes(999)], vec!["\x1b[2J".into(), bytes(1_500_000)]];
        assert_eq!(
            table(&["ID", "SIZE"], rows),
            "ID         SIZE\nü\\n        999 B\n\\u{1b}[2J  1.5 MB\n"
        );
    }

    #[test]
    fn a_table_is_aligned_by_the_columns_of_the_terminal() {
        let rows = ["注文-7", "e\u{301}", "order"].map(|id| vec![id.into(), "1".into()]);
        assert_eq!(
            table(&["ID", "N"], rows),
            "ID      N\n注文-7  1\ne\u{301}       1\norder   1\n"
        );
    }
}
