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

use files::durable_file::fsync;

use crate::sqlite::{PAGE_BYTES, PAGE_LEN};

/// The first byte of an interior page in a rowid table.
const INTERIOR_PAGE_TYPE: u8 = 5;
/// The first byte of a leaf page in a rowid table.
const LEAF_PAGE_TYPE: u8 = 13;
const INTERIOR_HEADER_BYTES: usize = 12;
const LEAF_HEADER_BYTES: usize = 8;

// The locations of fields in a page header.
const CELL_COUNT_OFFSET: usize = 3;
const CONTENT_START_OFFSET: usize = 5;
const RIGHTMOST_CHILD_OFFSET: usize = 8;

/// The page header is followed by one pointer of this size per cell.
const CELL_POINTER_BYTES: usize = 2;
const PAGE_NUMBER_BYTES: usize = 4;
const MAX_VARINT_BYTES: usize = 9;

const FIRST_POINTER_MAP_PAGE: u32 = 2;
/// A pointer map entry contains the page type and the parent's page number.
const POINTER_MAP_ENTRY_BYTES: usize = 5;
/// The distance between two pointer maps in pages. Each is followed by the pages that it describes.
const POINTER_MAP_STRIDE: usize = PAGE_LEN / POINTER_MAP_ENTRY_BYTES + 1;
/// The pointer map type of a non-root B-tree page.
const CHILD_ENTRY_TYPE: u8 = 5;

/// Maximum tree depth. It bounds the recursion, because corrupt pages may form a cycle.
const MAX_TREE_DEPTH: u8 = 20;

type SqlitePage = [u8; PAGE_LEN];

/// A child of an interior page.
#[derive(Clone, Copy)]
struct BTreeChildPage {
    number: u32,
    /// An upper bound on its row ids.
    max_row_id: u64,
}

/// The pages of a file, numbered from 1.
struct BTreeRepairer {
    file: File,
    page_count: u32,
    /// The children of each corrupt page that is not rebuilt yet.
    orphans: BTreeMap<u32, Vec<u32>>,
}

/// Repairs the file at `path`, which SQLite must not have open. A rebuilt page omits its corrupt children.
pub(crate) fn rebuild_interior_pages(path: &Path) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let page_count = u32::try_from(file.metadata()?.len() / PAGE_BYTES).unwrap_or(u32::MAX);
    let mut pages = BTreeRepairer { file, page_count, orphans: BTreeMap::new() };

    pages.find_orphaned_pages();
    while let Some(&number) = pages.orphans.keys().next() {
        pages.rebuild_page(number, MAX_TREE_DEPTH)?;
    }
    fsync(&pages.file)
}

impl BTreeRepairer {
    /// Reads a page. An unreadable page is returned as zeros.
    fn read_page(&self, number: u32) -> SqlitePage {
        let mut page = [0; PAGE_LEN];
        if self.file.read_exact_at(&mut page, page_offset(number)).is_err() {
            page.fill(0);
        }
        page
    }

    /// Whether this page can belong to a table. The first two pages are the schema and a pointer map.
    fn is_table_page_number(&self, number: u32) -> bool {
        number > FIRST_POINTER_MAP_PAGE && number <= self.page_count
    }

    /// Scans the pointer maps for pages whose parent is corrupt.
    fn find_orphaned_pages(&mut self) {
        let mut is_corrupt_by_page = HashMap::new();
        for map_number in (FIRST_POINTER_MAP_PAGE..self.page_count).step_by(POINTER_MAP_STRIDE) {
            let pointer_map = self.read_page(map_number);
            for (entry, child) in pointer_map
                .chunks(POINTER_MAP_ENTRY_BYTES)
                .zip(map_number + 1..=self.page_count)
            {
                let Some(parent) = read_page_number(entry, 1) else {
                    continue;
                };
                if entry[0] != CHILD_ENTRY_TYPE || !self.is_table_page_number(parent) {
                    continue;
                }

                let is_parent_corrupt = *is_corrupt_by_page
                    .entry(parent)
                    .or_insert_with(|| self.last_two_children(&self.read_page(parent)).is_none());
                if is_parent_corrupt {
                    self.orphans.entry(parent).or_default().push(child);
                }
            }
        }
    }

    /// The second-to-last child and the page number of the last child. `None` if `page` is not a valid interior page.
    fn last_two_children(&self, page: &SqlitePage) -> Option<(BTreeChildPage, u32)> {
        let rightmost = read_page_number(page, RIGHTMOST_CHILD_OFFSET)?;
        if page[0] != INTERIOR_PAGE_TYPE || !self.is_table_page_number(rightmost) {
            return None;
        }

        let mut children = Vec::new();
        for cell in page_cells(page, INTERIOR_HEADER_BYTES)? {
            let number = read_page_number(cell, 0)?;
            if !self.is_table_page_number(number) {
                return None;
            }
            let (max_row_id, _) = read_sqlite_varint(&cell[PAGE_NUMBER_BYTES..])?;
            children.push(BTreeChildPage { number, max_row_id });
        }

        if !children.is_sorted_by_key(|child| child.max_row_id) {
            return None;
        }
        Some((*children.last()?, rightmost))
    }

    /// Rebuilds page `number` if it is corrupt.
    fn rebuild_page(&mut self, number: u32, max_depth: u8) -> io::Result<()> {
        let mut children = Vec::new();
        for orphan in self.orphans.remove(&number).unwrap_or_default() {
            if let Some(max_row_id) = self.repair_and_find_max_row_id(orphan, max_depth)? {
                children.push(BTreeChildPage { number: orphan, max_row_id });
            }
        }
        children.sort_by_key(|child| child.max_row_id);

        let Some(page) = build_interior_page(&children) else {
            return Ok(());
        };
        self.file.write_all_at(&page, page_offset(number))
    }

    /// The highest readable id in or below page `number`. Rebuilds the corrupt pages that it visits.
    fn repair_and_find_max_row_id(&mut self, number: u32, max_depth: u8) -> io::Result<Option<u64>> {
        let Some(max_depth) = max_depth.checked_sub(1) else {
            return Ok(None);
        };
        self.rebuild_page(number, max_depth)?;

        let page = self.read_page(number);
        let Some((second_to_last, rightmost)) = self.last_two_children(&page) else {
            return Ok(max_row_id_in_leaf(&page));
        };
        let rightmost_id = self.repair_and_find_max_row_id(rightmost, max_depth)?.unwrap_or(0);
        Ok(Some(rightmost_id.max(second_to_last.max_row_id)))
    }
}

fn max_row_id_in_leaf(page: &SqlitePage) -> Option<u64> {
    if page[0] != LEAF_PAGE_TYPE {
        return None;
    }

    let last_cell = page_cells(page, LEAF_HEADER_BYTES)?.pop()?;
    let (_row_bytes, rest) = read_sqlite_varint(last_cell)?;
    let (row_id, _) = read_sqlite_varint(rest)?;
    Some(row_id)
}

/// Builds the interior page for `children`. Requires at least two, so that a single corrupt pointer map entry cannot
/// overwrite a page.
fn build_interior_page(children: &[BTreeChildPage]) -> Option<SqlitePage> {
    let (rightmost, others) = children.split_last()?;
    if others.is_empty() {
        return None;
    }

    // The cell pointers follow the header, and the cells fill the page from its end.
    let pointers_end = INTERIOR_HEADER_BYTES + CELL_POINTER_BYTES * others.len();
    let mut content_start = PAGE_LEN;
    let mut page = [0; PAGE_LEN];
    for (index, child) in others.iter().enumerate() {
        let cell = [&child.number.to_be_bytes()[..], &encode_sqlite_varint(child.max_row_id)].concat();
        content_start = content_start.checked_sub(cell.len())?;
        if content_start < pointers_end {
            return None;
        }
        write_bytes(&mut page, content_start, &cell);
        write_u16(&mut page, INTERIOR_HEADER_BYTES + CELL_POINTER_BYTES * index, content_start)?;
    }

    page[0] = INTERIOR_PAGE_TYPE;
    write_u16(&mut page, CELL_COUNT_OFFSET, others.len())?;
    write_u16(&mut page, CONTENT_START_OFFSET, content_start)?;
    write_bytes(&mut page, RIGHTMOST_CHILD_OFFSET, &rightmost.number.to_be_bytes());
    Some(page)
}

/// The cells of a page in order, each as a slice that extends to the end of the page.
fn page_cells(page: &SqlitePage, header_bytes: usize) -> Option<Vec<&[u8]>> {
    let mut cells = Vec::new();
    for index in 0..read_u16(page, CELL_COUNT_OFFSET)? {
        let start = read_u16(page, header_bytes + CELL_POINTER_BYTES * index)?;
        cells.push(page.get(start..)?);
    }
    Some(cells)
}

fn page_offset(number: u32) -> u64 {
    u64::from(number - 1) * PAGE_BYTES
}

fn read_page_number(bytes: &[u8], offset: usize) -> Option<u32> {
    let field = bytes.get(offset..)?.first_chunk()?;
    Some(u32::from_be_bytes(*field))
}

fn read_u16(page: &SqlitePage, offset: usize) -> Option<usize> {
    let field = page.get(offset..)?.first_chunk()?;
    Some(usize::from(u16::from_be_bytes(*field)))
}

/// Returns `None` if `value` does not fit.
fn write_u16(page: &mut SqlitePage, offset: usize, value: usize) -> Option<()> {
    write_bytes(page, offset, &u16::try_from(value).ok()?.to_be_bytes());
    Some(())
}

fn write_bytes(page: &mut SqlitePage, offset: usize, bytes: &[u8]) {
    page[offset..][..bytes.len()].copy_from_slice(bytes);
}

/// Reads an SQLite varint: up to eight bytes of seven bits each, and a ninth of eight bits. Also returns the remaining
/// bytes.
fn read_sqlite_varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0;
    for (index, &byte) in bytes.iter().enumerate() {
        let rest = &bytes[index + 1..];
        if index + 1 == MAX_VARINT_BYTES {
            return Some(((value << 8) | u64::from(byte), rest));
        }

        value = (value << 7) | u64::from(byte & 0x7f);
        if byte < 0x80 {
            return Some((value, rest));
        }
    }
    None
}

/// The inverse of [`read_sqlite_varint`].
fn encode_sqlite_varint(mut value: u64) -> Vec<u8> {
    let low_byte = |value: u64| value.to_le_bytes()[0];
    let needs_ninth_byte = value >> 56 != 0;

    // Start with the last byte, which has no continuation bit.
    let mut bytes = Vec::new();
    if needs_ninth_byte {
        bytes.push(low_byte(value));
        value >>= 8;
    } else {
        bytes.push(low_byte(value) & 0x7f);
        value >>= 7;
    }

    while value != 0 || (needs_ninth_byte && bytes.len() < MAX_VARINT_BYTES) {
        bytes.push(low_byte(value) | 0x80);
        value >>= 7;
    }
    bytes.reverse();
    bytes
}

#[cfg(test)]
mod tests {
    use rusqlite::Connection;

    use super::*;

    /// The table has three levels, two pointer maps, deleted rows on free pages, and ids of every length.
    #[test]
    fn a_table_is_restored_after_losing_all_interior_pages() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("table.db");
        let query = |sql: &str| -> String {
            Connection::open(&path)
                .unwrap()
                .query_row(sql, [], |row| row.get(0))
                .unwrap()
        };
        let fill = "PRAGMA auto_vacuum = INCREMENTAL;
            CREATE TABLE body (id INTEGER PRIMARY KEY, bytes BLOB);
            WITH n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1250)
                INSERT INTO body SELECT i + (1 << (i / 20)), zeroblob(3000) FROM n;
            DELETE FROM body WHERE id % 7 = 0";
        Connection::open(&path).unwrap().execute_batch(fill).unwrap();

        let original_ids = query("SELECT group_concat(id) FROM body");
        let interior_pages = query("SELECT group_concat(pageno) FROM dbstat WHERE pagetype = 'internal'");
        assert!(interior_pages.split(',').count() > 2, "{interior_pages}");

        let file = File::options().write(true).open(&path).unwrap();
        for number in interior_pages.split(',') {
            file.write_all_at(&[0xa5; PAGE_LEN], page_offset(number.parse().unwrap()))
                .unwrap();
        }

        rebuild_interior_pages(&path).unwrap();

        assert_eq!(query("PRAGMA integrity_check"), "ok");
        assert_eq!(query("SELECT group_concat(id) FROM body"), original_ids);
    }
}
