//! Text for people: tables, sizes, counts and durations.

use console::{Alignment, measure_text_width, pad_str};
pub(super) use everlog_engine::base::text::{count, duration, printable};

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

/// Like [`printable`], for a text whose line breaks and tabs are its layout.
pub(super) fn printable_lines(text: &str) -> String {
    let piece = |piece: &str| {
        let content = piece.trim_end_matches(['\n', '\t']);
        printable(content) + &piece[content.len()..]
    };
    text.split_inclusive(['\n', '\t']).map(piece).collect()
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
            "ID         SIZE\nü\\n        999 B\n\\u001b[2J  1.5 MB\n"
        );
    }

    #[test]
    fn escaped_lines_keep_their_layout_and_their_json_value() {
        assert_eq!(printable_lines("a\x1b\r\n\tb\n"), "a\\u001b\\r\n\tb\n");

        let value = serde_json::json!({ "id": "\\\u{9b}\x1b\n\x7f\u{202e}ü" });
        let text = printable_lines(&format!("{value:#}"));
        assert!(!text.contains(['\u{9b}', '\x7f', '\u{202e}']), "{text}");
        assert_eq!(serde_json::from_str::<serde_json::Value>(&text).unwrap(), value);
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
