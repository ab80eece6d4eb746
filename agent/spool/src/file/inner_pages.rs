//! Rebuilds a table's corrupt interior B-tree pages. An interior page contains no rows, but is the only path to the
//! pages below it. A corrupt root page hides the whole table.
//!
//! The file's pointer map records the parent of each page, which identifies the children of a corrupt page. See "B-tree
//! Pages" and "Pointer Map or Ptrmap Pages" in SQLite's file format. Only rowid tables are rebuilt, because the
//! interior pages of other tables contain rows.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::file::durable::fsync;
use crate::sqlite::PAGE_BYTES;

#[expect(clippy::cast_possible_truncation, reason = "a page has 4 KiB")]
const PAGE_LEN: usize = PAGE_BYTES as usize;
/// The first byte of an interior page in a rowid table.
const INNER: u8 = 5;
/// The first byte of a leaf page in a rowid table.
const LEAF: u8 = 13;
const INNER_HEAD_BYTES: usize = 12;
const LEAF_HEAD_BYTES: usize = 8;
/// A pointer map entry contains the page type and the parent's page number.
const ENTRY_BYTES: usize = 5;
/// The pointer map type of a non-root B-tree page.
const CHILD: u8 = 5;
/// Maximum tree depth. It bounds the recursion, because corrupt pages may form a cycle.
const LEVELS_MAX: u8 = 20;

type Page = [u8; PAGE_LEN];

/// A child of an interior page.
#[derive(Clone, Copy)]
struct Child {
    number: u32,
    /// An upper bound on its row ids.
    last_id: u64,
}

/// The pages of a file, numbered from 1.
struct Pages {
    file: File,
    count: u32,
    /// The children of each corrupt page that is not rebuilt yet.
    orphans: BTreeMap<u32, Vec<u32>>,
}

/// Repairs the file at `path`, which SQLite must not have open. A rebuilt page omits its corrupt children.
pub(super) fn rebuild(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let count = u32::try_from(file.metadata()?.len() / PAGE_BYTES).unwrap_or(u32::MAX);
    let mut pages = Pages { file, count, orphans: BTreeMap::new() };
    pages.find_orphans();
    while let Some(&number) = pages.orphans.keys().next() {
        pages.rebuild(number, LEVELS_MAX)?;
    }
    fsync(&pages.file)
}

impl Pages {
    /// Reads a page. An unreadable page is returned as zeros.
    fn read(&self, number: u32) -> Page {
        let mut page = [0; PAGE_LEN];
        if self.file.read_exact_at(&mut page, offset(number)).is_err() {
            page.fill(0);
        }
        page
    }

    /// Whether this page can belong to a table. The first two pages are the schema and a pointer map.
    fn has(&self, number: u32) -> bool {
        (3..=self.count).contains(&number)
    }

    fn find_orphans(&mut self) {
        let mut is_damaged = HashMap::new();
        for map in (2..self.count).step_by(PAGE_LEN / ENTRY_BYTES + 1) {
            for (entry, child) in self.read(map).chunks(ENTRY_BYTES).zip(map + 1..=self.count) {
                if let Some(parent) =
                    number_at(entry, 1).filter(|&parent| entry[0] == CHILD && self.has(parent))
                    && *is_damaged
                        .entry(parent)
                        .or_insert_with(|| self.last_children(&self.read(parent)).is_none())
                {
                    self.orphans.entry(parent).or_default().push(child);
                }
            }
        }
    }

    /// The second-to-last child and the page number of the last child. `None` if `page` is not a valid interior page.
    fn last_children(&self, page: &Page) -> Option<(Child, u32)> {
        let last = number_at(page, 8).filter(|&last| page[0] == INNER && self.has(last))?;
        let child = |cell: &[u8]| {
            let number = number_at(cell, 0).filter(|&number| self.has(number))?;
            Some(Child { number, last_id: read_varint(&cell[4..])?.0 })
        };
        let children: Vec<Child> =
            cells(page, INNER_HEAD_BYTES)?.into_iter().map(child).collect::<Option<_>>()?;
        children.is_sorted_by_key(|child| child.last_id).then_some((*children.last()?, last))
    }

    /// Rebuilds page `number` if it is corrupt.
    fn rebuild(&mut self, number: u32, levels: u8) -> io::Result<()> {
        let mut children = Vec::new();
        for number in self.orphans.remove(&number).unwrap_or_default() {
            children.extend(self.last_id(number, levels)?.map(|last_id| Child { number, last_id }));
        }
        children.sort_by_key(|child| child.last_id);
        inner_page(&children).map_or(Ok(()), |page| self.file.write_all_at(&page, offset(number)))
    }

    /// The highest readable id in or below page `number`. Rebuilds the corrupt pages that it visits.
    fn last_id(&mut self, number: u32, levels: u8) -> io::Result<Option<u64>> {
        let Some(levels) = levels.checked_sub(1) else { return Ok(None) };
        self.rebuild(number, levels)?;
        let page = self.read(number);
        Ok(match self.last_children(&page) {
            Some((before, last)) => self.last_id(last, levels)?.max(Some(before.last_id)),
            None => last_id_of_leaf(&page),
        })
    }
}

fn last_id_of_leaf(page: &Page) -> Option<u64> {
    let cell = cells(page, LEAF_HEAD_BYTES).filter(|_| page[0] == LEAF)?.pop()?;
    let (_row_bytes, rest) = read_varint(cell)?;
    Some(read_varint(rest)?.0)
}

/// Builds the interior page for `children`. Requires at least two, so that a single corrupt pointer map entry cannot
/// overwrite a page.
fn inner_page(children: &[Child]) -> Option<Page> {
    let (last, others) = children.split_last().filter(|(_, others)| !others.is_empty())?;
    let short = |number: usize| u16::try_from(number).ok().map(u16::to_be_bytes);
    let (mut page, mut start) = ([0; PAGE_LEN], PAGE_LEN);
    for (index, child) in others.iter().enumerate() {
        let cell = [&child.number.to_be_bytes()[..], &varint(child.last_id)].concat();
        start =
            start.checked_sub(cell.len()).filter(|&start| start >= INNER_HEAD_BYTES + 2 * others.len())?;
        page[start..][..cell.len()].copy_from_slice(&cell);
        page[INNER_HEAD_BYTES + 2 * index..][..2].copy_from_slice(&short(start)?);
    }
    page[0] = INNER;
    page[3..5].copy_from_slice(&short(others.len())?);
    page[5..7].copy_from_slice(&short(start)?);
    page[8..12].copy_from_slice(&last.number.to_be_bytes());
    Some(page)
}

/// The cells of a page in order, each as a slice that extends to the end of the page.
fn cells(page: &Page, head_bytes: usize) -> Option<Vec<&[u8]>> {
    let short = |at: usize| Some(usize::from(u16::from_be_bytes(*page.get(at..)?.first_chunk()?)));
    (0..short(3)?).map(|index| page.get(short(head_bytes + 2 * index)?..)).collect()
}

fn offset(number: u32) -> u64 {
    u64::from(number - 1) * PAGE_BYTES
}

fn number_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?))
}

/// Reads an SQLite varint: up to eight bytes of seven bits each, and a ninth of eight bits. Also returns the remaining
/// bytes.
fn read_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0;
    for (index, &byte) in bytes.iter().enumerate() {
        value =
            if index == 8 { (value << 8) | u64::from(byte) } else { (value << 7) | u64::from(byte & 0x7f) };
        if index == 8 || byte < 0x80 {
            return Some((value, &bytes[index + 1..]));
        }
    }
    None
}

fn varint(value: u64) -> Vec<u8> {
    let low = |value: u64| value.to_le_bytes()[0];
    let is_long = value >> 56 != 0;
    let (last, mut rest) = if is_long { (low(value), value >> 8) } else { (low(value) & 0x7f, value >> 7) };
    let mut bytes = vec![last];
    while rest != 0 || is_long && bytes.len() < 9 {
        bytes.insert(0, low(rest) | 0x80);
        rest >>= 7;
    }
    bytes
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    /// The table has three levels, two pointer maps, deleted rows on free pages, and ids of every length.
    #[test]
    fn a_table_without_any_inner_page_is_whole_again() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table.db");
        let read = |sql: &str| -> String {
            Connection::open(&path).unwrap().query_row(sql, [], |row| row.get(0)).unwrap()
        };
        let fill = "PRAGMA auto_vacuum = INCREMENTAL;
            CREATE TABLE body (id INTEGER PRIMARY KEY, bytes BLOB);
            WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1250)
                INSERT INTO body SELECT i + (1 << (i / 20)), zeroblob(3000) FROM n;
            DELETE FROM body WHERE id % 7 = 0";
        Connection::open(&path).unwrap().execute_batch(fill).unwrap();
        let before = read("SELECT group_concat(id) FROM body");
        let inner = read("SELECT group_concat(pageno) FROM dbstat WHERE pagetype = 'internal'");
        assert!(inner.split(',').count() > 2, "{inner}");
        let file = File::options().write(true).open(&path).unwrap();
        for number in inner.split(',') {
            file.write_all_at(&[0xa5; PAGE_LEN], offset(number.parse().unwrap())).unwrap();
        }
        rebuild(&path).unwrap();
        assert_eq!(read("PRAGMA integrity_check"), "ok");
        assert_eq!(read("SELECT group_concat(id) FROM body"), before);
    }
}
