//! Some dozens of rows that follow each other, as one value of sled.
//!
//! A row of its own costs sled ten times its bytes, in memory and on the disk, and as many microseconds. So the keys
//! are divided into pages: the first begins before all keys, and each says where the next one begins.
//!
//! ```text
//! key     the first key that may be in the page
//! value   bytes of the rest u32 | the rest, compressed (LZ4):
//!         text of the next page's key, ( text of a key, text of a row )*
//! text    bytes u32 + 1, or 0 if there is none | bytes
//! ```

use bytes::Bytes;

/// A page is divided when its rows have more bytes.
pub(super) const PAGE_BYTES_MAX: usize = 16 << 10;
/// One with fewer is joined with the next.
const PAGE_BYTES_MIN: usize = PAGE_BYTES_MAX / 4;
const ROW_HEADER_BYTES: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Page {
    /// In order. Of large values there is a note.
    pub(super) rows: Vec<(Bytes, Bytes)>,
    /// None: there is no page behind this one.
    pub(super) next: Option<Bytes>,
}

fn row_bytes((key, row): &(Bytes, Bytes)) -> usize {
    ROW_HEADER_BYTES + key.len() + row.len()
}

impl Page {
    fn bytes(&self) -> usize {
        self.rows.iter().map(row_bytes).sum()
    }

    pub(super) fn is_small(&self) -> bool {
        self.bytes() < PAGE_BYTES_MIN
    }

    pub(super) fn has(&self, key: &[u8]) -> bool {
        self.next.as_ref().is_none_or(|next| key < &next[..])
    }

    pub(super) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        let at = self.rows.binary_search_by(|(found, _)| found[..].cmp(key)).ok()?;
        Some(&self.rows[at].1)
    }

    /// Puts a row, or removes it, and returns what was there.
    pub(super) fn change(&mut self, key: &[u8], row: Option<Bytes>) -> Option<Bytes> {
        match (self.rows.binary_search_by(|(found, _)| found[..].cmp(key)), row) {
            (Ok(at), Some(row)) => Some(std::mem::replace(&mut self.rows[at].1, row)),
            (Ok(at), None) => Some(self.rows.remove(at).1),
            (Err(at), Some(row)) => {
                self.rows.insert(at, (Bytes::copy_from_slice(key), row));
                None
            }
            (Err(_), None) => None,
        }
    }

    /// Cuts it into as few pages as are not too large, of about the same size. Each but the first begins with the key
    /// that is named.
    pub(super) fn divided(self) -> Vec<(Option<Bytes>, Page)> {
        let bytes = self.bytes();
        let each = bytes.div_ceil(bytes.div_ceil(PAGE_BYTES_MAX).max(1));
        let mut pages: Vec<(Option<Bytes>, Page)> = vec![(None, Page::default())];
        let mut last_bytes = 0;
        for row in self.rows {
            let next_bytes = row_bytes(&row);
            let is_full = last_bytes >= each || last_bytes + next_bytes > PAGE_BYTES_MAX;
            if last_bytes > 0 && is_full {
                pages.last_mut().expect("there is one").1.next = Some(row.0.clone());
                pages.push((Some(row.0.clone()), Page::default()));
                last_bytes = 0;
            }
            last_bytes += next_bytes;
            pages.last_mut().expect("there is one").1.rows.push(row);
        }
        pages.last_mut().expect("there is one").1.next = self.next;
        pages
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut plain = Vec::with_capacity(self.bytes() + PAGE_BYTES_MIN);
        put(&mut plain, self.next.as_deref());
        for (key, row) in &self.rows {
            put(&mut plain, Some(key));
            put(&mut plain, Some(row));
        }
        lz4_flex::block::compress_prepend_size(&plain)
    }

    /// None if it is damaged.
    pub(super) fn decode(stored: &[u8]) -> Option<Page> {
        let mut rest = Bytes::from(lz4_flex::block::decompress_size_prepended(stored).ok()?);
        let mut page = Page { next: take(&mut rest)?, rows: Vec::new() };
        while !rest.is_empty() {
            page.rows.push((take(&mut rest)??, take(&mut rest)??));
        }
        Some(page)
    }
}

fn put(out: &mut Vec<u8>, text: Option<&[u8]>) {
    out.extend_from_slice(&text.map_or(0, |text| text.len() as u32 + 1).to_le_bytes());
    out.extend_from_slice(text.unwrap_or_default());
}

fn take(rest: &mut Bytes) -> Option<Option<Bytes>> {
    let bytes = u32::from_le_bytes(*rest.first_chunk()?) as usize;
    let text = rest.split_off(4);
    *rest = text;
    match bytes.checked_sub(1) {
        None => Some(None),
        Some(bytes) if bytes <= rest.len() => Some(Some(rest.split_to(bytes))),
        Some(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page(rows: u32, row_bytes: usize) -> Page {
        let key = |number: u32| Bytes::copy_from_slice(&number.to_be_bytes());
        let rows = (0..rows).map(|number| (key(2 * number), Bytes::from(vec![number as u8; row_bytes])));
        Page { rows: rows.collect(), next: Some(Bytes::from_static(b"next")) }
    }

    #[test]
    fn a_page_comes_back() {
        for page in [page(0, 0), page(60, 200), Page::default()] {
            let stored = page.encode();
            assert_eq!(Page::decode(&stored), Some(page));
            assert_eq!(Page::decode(&stored[..stored.len() - 1]), None);
        }
    }

    #[test]
    fn a_large_page_is_divided_into_some_that_follow_each_other() {
        let whole = page(1000, 100);
        let pages = whole.clone().divided();
        assert_eq!(pages.len(), whole.bytes().div_ceil(PAGE_BYTES_MAX));
        assert!(pages.iter().all(|(_, page)| page.bytes() <= PAGE_BYTES_MAX && !page.is_small()));
        let begins: Vec<_> = pages.iter().skip(1).map(|(begin, _)| begin.clone()).collect();
        let nexts: Vec<_> = pages.iter().map(|(_, page)| page.next.clone()).collect();
        assert_eq!(nexts, [begins, vec![whole.next.clone()]].concat());
        let rows: Vec<_> = pages.into_iter().flat_map(|(_, page)| page.rows).collect();
        assert_eq!(rows, whole.rows);
        assert_eq!(page(0, 0).divided(), [(None, page(0, 0))]);
    }

    #[test]
    fn rows_change_in_their_place() {
        let mut page = page(5, 1);
        assert_eq!(page.change(&3u32.to_be_bytes(), Some(Bytes::from_static(b"new"))), None);
        assert_eq!(page.change(&2u32.to_be_bytes(), None), Some(Bytes::from_static(&[1])));
        assert_eq!(page.change(&2u32.to_be_bytes(), None), None);
        assert_eq!(page.get(&3u32.to_be_bytes()), Some(&Bytes::from_static(b"new")));
        assert!(page.rows.is_sorted() && page.rows.len() == 5);
    }
}
