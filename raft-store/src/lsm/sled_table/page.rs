//! A page: a few dozen adjacent rows, stored as one sled value.
//!
//! A row stored on its own costs sled ten times its size in memory and on disk, and correspondingly more time. The key
//! space is therefore partitioned into pages that are linked like the leaves of a B+ tree: the first page starts at the
//! empty key, and each page stores the first key of the next.
//!
//! ```text
//! key     the first key that may be in the page
//! value   bytes of the rest u32 | the rest, compressed (LZ4):
//!         text of the next page's key, ( text of a key, text of a row )*
//! text    bytes u32 + 1, or 0 if there is none | bytes
//! ```

use bytes::Bytes;

/// A page is split when its rows exceed this size.
pub(super) const PAGE_BYTES_MAX: usize = 16 << 10;
/// A smaller page is merged with the next one.
const PAGE_BYTES_MIN: usize = PAGE_BYTES_MAX / 4;
const ROW_HEADER_BYTES: usize = 8;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Page {
    /// Sorted by key. Large values are represented by a chunk reference.
    pub(super) rows: Vec<(Bytes, Bytes)>,
    /// The first key of the next page, or `None` for the last page.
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

    /// Puts or deletes a row, and returns its previous content.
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

    /// Splits the page into the fewest similarly sized pages within the limit. Each but the first comes with its first
    /// key.
    pub(super) fn split(self) -> Vec<(Option<Bytes>, Page)> {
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

    /// Returns `None` if the page is corrupt.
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
    fn a_page_round_trips() {
        for page in [page(0, 0), page(60, 200), Page::default()] {
            let stored = page.encode();
            assert_eq!(Page::decode(&stored), Some(page));
            assert_eq!(Page::decode(&stored[..stored.len() - 1]), None);
        }
    }

    #[test]
    fn a_large_page_is_split_into_linked_pages() {
        let whole = page(1000, 100);
        let pages = whole.clone().split();
        assert_eq!(pages.len(), whole.bytes().div_ceil(PAGE_BYTES_MAX));
        assert!(pages.iter().all(|(_, page)| page.bytes() <= PAGE_BYTES_MAX && !page.is_small()));
        let begins: Vec<_> = pages.iter().skip(1).map(|(begin, _)| begin.clone()).collect();
        let nexts: Vec<_> = pages.iter().map(|(_, page)| page.next.clone()).collect();
        assert_eq!(nexts, [begins, vec![whole.next.clone()]].concat());
        let rows: Vec<_> = pages.into_iter().flat_map(|(_, page)| page.rows).collect();
        assert_eq!(rows, whole.rows);
        assert_eq!(page(0, 0).split(), [(None, page(0, 0))]);
    }

    #[test]
    fn changes_keep_rows_sorted() {
        let mut page = page(5, 1);
        assert_eq!(page.change(&3u32.to_be_bytes(), Some(Bytes::from_static(b"new"))), None);
        assert_eq!(page.change(&2u32.to_be_bytes(), None), Some(Bytes::from_static(&[1])));
        assert_eq!(page.change(&2u32.to_be_bytes(), None), None);
        assert_eq!(page.get(&3u32.to_be_bytes()), Some(&Bytes::from_static(b"new")));
        assert!(page.rows.is_sorted() && page.rows.len() == 5);
    }
}
