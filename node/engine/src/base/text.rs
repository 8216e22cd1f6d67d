//! Numbers and names in sentences for people.

use std::time::Duration;

/// A number with thousands separators.
pub fn count(count: u64) -> String {
    if count < 1000 {
        count.to_string()
    } else {
        format!("{},{:03}", self::count(count / 1000), count % 1000)
    }
}

/// A duration in its two largest units, such as `3d4h` or `2m5s`.
pub fn duration(duration: Duration) -> String {
    const UNITS: [(u64, char); 4] = [(86_400, 'd'), (3600, 'h'), (60, 'm'), (1, 's')];
    let seconds = duration.as_secs();
    let mut units = UNITS.into_iter().skip_while(|(size, _)| seconds < *size);
    match (units.next(), units.next()) {
        (None, _) => format!("{}ms", duration.as_millis()),
        (Some((size, unit)), Some((small, next))) if seconds % size >= small => {
            format!("{}{unit}{}{next}", seconds / size, seconds % size / small)
        }
        (Some((size, unit)), _) => format!("{}{unit}", seconds / size),
    }
}

/// Truncates a text to `bytes_max`, including the ellipsis that then ends it.
pub fn truncated(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        return text.to_owned();
    }
    format!("{}...", &text[..text.floor_char_boundary(bytes_max.saturating_sub(3))])
}

/// Whether a character controls a terminal, ends a line, or changes the direction of the text,
/// which could make it read as another.
fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes control characters, so that a text that a user chose stays on its line, and cannot
/// control a terminal. The escapes are those of JSON, so serialized JSON keeps its value.
pub fn printable(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\r' | '\t' => escaped.extend(c.escape_default()),
            _ if is_control(c) => escaped += &format!("\\u{:04x}", u32::from(c)),
            _ => escaped.push(c),
        }
    }
    escaped
}

/// Quotes an argument for a POSIX shell if it needs that, so that a suggested command is safe to
/// paste. The result has no control characters.
pub fn shell_word(text: &str) -> String {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.:/@".contains(&byte);
    if !text.is_empty() && text.bytes().all(is_plain) {
        return text.to_owned();
    }
    if !text.contains(is_control) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }

    // Quotes are in octal too, so that the word stays inert in a shell that lacks `$'...'`.
    let escape =
        |byte| if is_plain(byte) { char::from(byte).into() } else { format!("\\{byte:03o}") };
    format!("$'{}'", text.bytes().map(escape).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_short_and_readable() {
        assert_eq!([0, 999, 1_002_030].map(count), ["0", "999", "1,002,030"]);
        let durations = [250, 1500, 125_000, 3_601_000, 273_600_000].map(Duration::from_millis);
        assert_eq!(durations.map(duration), ["250ms", "1s", "2m5s", "1h", "3d4h"]);
        assert_eq!([truncated("üüü", 6), truncated("üüüü", 6)], ["üüü", "ü..."]);
        assert_eq!(["a-1", "", "$(it's)"].map(shell_word), ["a-1", "''", r"'$(it'\''s)'"]);
    }

    #[test]
    fn control_characters_are_escaped() {
        let text = "ü\n\x1b[2J\x7f\u{9b}\u{202e}";
        assert_eq!(printable(text), r"ü\n\u001b[2J\u007f\u009b\u202e");
        assert_eq!(printable(&printable(text)), printable(text));
        assert_eq!(shell_word("a\n';b"), r"$'a\012\047\073b'");
    }
}
