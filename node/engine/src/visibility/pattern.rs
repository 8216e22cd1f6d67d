//! Patterns of `LIKE`: `%` is any text, `_` any character, and a backslash makes the next character plain.
//!
//! All ways to match are followed at once, each a bit of one number. So a match looks at each character of the
//! text once, whatever the pattern is.

use std::collections::BTreeMap;

/// Characters of a pattern: the bits of a number, less the one for the beginning.
pub(super) const PATTERN_CHARS_MAX: usize = u128::BITS as usize - 1;

/// Bit n stands for "the first n characters of the pattern have matched", where `%` does not count.
#[derive(Clone, Debug, Default)]
pub(crate) struct Pattern {
    /// The bits to which a character leads, and those to which every character does.
    plain: BTreeMap<char, u128>,
    any: u128,
    /// The bits behind which a `%` stands.
    repeats: u128,
    last: u128,
    /// Every text that matches begins with this.
    pub(super) prefix: String,
}

impl Pattern {
    /// None if it is too long.
    pub(crate) fn new(text: &str) -> Option<Pattern> {
        if text.chars().nth(PATTERN_CHARS_MAX).is_some() {
            return None;
        }
        let mut pattern = Pattern { last: 1, ..Pattern::default() };
        let mut chars = text.chars();
        while let Some(c) = chars.next() {
            if c == '%' {
                pattern.repeats |= pattern.last;
                continue;
            }
            pattern.last <<= 1;
            if c == '_' {
                pattern.any |= pattern.last;
                continue;
            }
            let c = if c == '\\' { chars.next().unwrap_or(c) } else { c };
            *pattern.plain.entry(c).or_default() |= pattern.last;
            if pattern.any | pattern.repeats == 0 {
                pattern.prefix.push(c);
            }
        }
        Some(pattern)
    }

    pub(crate) fn matches(&self, text: &str) -> bool {
        let after = text.chars().try_fold(1, |ways: u128, c| {
            let fits = self.any | self.plain.get(&c).copied().unwrap_or_default();
            Some(((ways << 1) & fits) | (ways & self.repeats)).filter(|ways| *ways != 0)
        });
        after.is_some_and(|ways| ways & self.last != 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Trying one way after the other would not end.
    #[test]
    fn no_pattern_is_slow() {
        let pattern = Pattern::new(&format!("{}b", "%a%_".repeat(31))).unwrap();
        let text = "a".repeat(10_000);
        assert!(!pattern.matches(&text) && pattern.matches(&format!("{text}b")));
    }

    #[test]
    fn a_pattern_has_a_length() {
        let longest = "ü".repeat(PATTERN_CHARS_MAX);
        let pattern = Pattern::new(&longest).unwrap();
        assert!(pattern.matches(&longest) && !pattern.matches(&format!("{longest}ü")));
        assert!(Pattern::new(&format!("{longest}%")).is_none());
    }

    #[test]
    fn the_prefix_ends_at_the_first_wildcard() {
        for (text, prefix) in [("ab%c", "ab"), ("a_c", "a"), ("%a", ""), ("a\\%b%", "a%b")] {
            assert_eq!(Pattern::new(text).unwrap().prefix, prefix);
        }
    }
}
