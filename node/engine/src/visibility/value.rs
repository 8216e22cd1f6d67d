//! Typed values of fields, their comparison, and full-text matching.

use std::{cmp::Ordering, collections::BTreeSet};

use unicode_segmentation::UnicodeSegmentation as _;

/// A value of a field. Datetimes, durations and statuses are integers.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Value {
    Text(String),
    Int(i64),
    Double(f64),
    Bool(bool),
    List(Vec<String>),
}

impl Value {
    /// Compares integers and doubles numerically. Values of other different types are unordered.
    pub(super) fn compare(&self, other: &Value) -> Option<Ordering> {
        match (self, other) {
            (Value::Text(a), Value::Text(b)) => Some(a.cmp(b)),
            (Value::Int(a), Value::Int(b)) => Some(a.cmp(b)),
            (Value::Bool(a), Value::Bool(b)) => Some(a.cmp(b)),
            (Value::Double(a), Value::Double(b)) => a.partial_cmp(b),
            (Value::Int(a), Value::Double(b)) => compare_int_double(*a, *b),
            (Value::Double(a), Value::Int(b)) => compare_int_double(*b, *a).map(Ordering::reverse),
            _ => None,
        }
    }
}

/// Compares exactly, even if the integer is not representable as a double.
fn compare_int_double(int: i64, double: f64) -> Option<Ordering> {
    const TOO_LARGE: f64 = 9_223_372_036_854_775_808.0;
    if double.is_nan() {
        return None;
    }
    if double >= TOO_LARGE {
        return Some(Ordering::Less);
    }
    if double < -TOO_LARGE {
        return Some(Ordering::Greater);
    }

    let whole = double.trunc();
    Some(
        int.cmp(&(whole as i64))
            .then_with(|| whole.partial_cmp(&double).unwrap_or(Ordering::Equal)),
    )
}

/// The words that a query seeks in a text. One that itself consists of several, such as
/// `hello-there`, is a phrase whose words must be next to each other.
///
/// So it finds whatever both PostgreSQL and Elasticsearch find, and nothing that neither finds.
#[derive(Clone, Debug)]
pub(super) struct Phrases(Vec<Vec<String>>);

impl Phrases {
    pub(super) fn new(query: &str) -> Phrases {
        let sorted: BTreeSet<_> = query.split_whitespace().map(words).collect();
        Phrases(sorted.into_iter().filter(|phrase| !phrase.is_empty()).collect())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &[String]> {
        self.0.iter().map(Vec::as_slice)
    }

    /// Whether a text contains one of the phrases. The time is logarithmic in their number.
    pub(super) fn occur_in(&self, text: &str) -> bool {
        let words = words(text);
        (0..words.len()).any(|at| self.has_prefix_of(&words[at..]))
    }

    /// Walks the sorted phrases like a trie.
    fn has_prefix_of(&self, words: &[String]) -> bool {
        let mut left = &self.0[..];
        for (depth, word) in words.iter().enumerate() {
            left = &left[left.partition_point(|phrase| phrase[depth] < *word)..];
            left = &left[..left.partition_point(|phrase| phrase[depth] == *word)];
            // A phrase that ends here sorts first. Otherwise all have another word.
            match left.first() {
                None => return false,
                Some(phrase) if phrase.len() == depth + 1 => return true,
                Some(_) => {}
            }
        }
        false
    }
}

/// Splits a text as Elasticsearch's standard tokenizer does: by Unicode's Annex 29, with each emoji
/// as a word.
///
/// Words are stored in index keys. So the pinned library decides what a letter is, and not
/// `char::is_alphanumeric`, which changes with the compiler.
pub(super) fn words(text: &str) -> Vec<String> {
    let is_emoji = |letter| matches!(letter, '\u{2600}'..='\u{27BF}' | '\u{1F000}'..='\u{1FAFF}');
    let is_word = |part: &&str| part.unicode_words().next().is_some() || part.chars().any(is_emoji);
    text.split_word_bounds().filter(is_word).map(str::to_lowercase).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_follow_unicode_18() {
        let why = "other words are other index keys, which need a new version of the derived rows";
        assert_eq!(unicode_segmentation::UNICODE_VERSION, (18, 0, 0), "{why}");
        // Unicode 17 has no such letter, and finds two words.
        assert_eq!(words("A\u{0558}b"), ["a\u{0558}b"], "{why}");
    }

    #[test]
    fn integers_and_doubles_compare_exactly() {
        let max = i64::MAX;
        let cases = [
            (5, 5.0, Ordering::Equal),
            (5, 5.5, Ordering::Less),
            (-5, -5.5, Ordering::Greater),
            (0, -0.0, Ordering::Equal),
            (max, 9_223_372_036_854_775_807.0, Ordering::Less),
            (i64::MIN, -9_223_372_036_854_775_808.0, Ordering::Equal),
            (max, f64::INFINITY, Ordering::Less),
            (max, f64::NEG_INFINITY, Ordering::Greater),
            (9_007_199_254_740_993, 9_007_199_254_740_992.0, Ordering::Greater),
        ];
        for (int, double, expected) in cases {
            assert_eq!(
                Value::Int(int).compare(&Value::Double(double)),
                Some(expected),
                "{int} {double}"
            );
            let other_way = Value::Double(double).compare(&Value::Int(int));
            assert_eq!(other_way, Some(expected.reverse()), "{double} {int}");
        }
        assert_eq!(Value::Int(1).compare(&Value::Double(f64::NAN)), None);
        assert_eq!(Value::Int(1).compare(&Value::Text("1".to_owned())), None);
    }

    #[test]
    fn texts_are_found_by_word() {
        let text = "Hello-there big World orders_eu v1.2 a.example";
        let cases = [
            ("hello", true),
            ("WORLD", true),
            ("hell", false),
            ("nothing big", true),
            ("hello-there", true),
            ("hello-big", false),
            ("there-big-world", true),
            ("big-apple big-world-cup big-world-orders_eu big-zoo", true),
            ("big-apple big-world-cup big-zoo a.example-more", false),
            ("big-apple big", true),
            ("orders", false),
            ("orders_eu", true),
            ("v1", false),
            ("example", false),
            ("-", false),
            ("", false),
        ];
        for (query, expected) in cases {
            assert_eq!(Phrases::new(query).occur_in(text), expected, "{query}");
        }
    }
}
