//! Separates the series of a chunk by name.

use super::{
    RemoteWriteChunker, RemoteWriteItem, RemoteWriteParser, RemoteWriteSenderInfo, RemoteWriteVersion,
    chunk_to_lines, join_chunks,
};

/// Returns a chunk with the items whose name `is_allowed`, which is empty if there are none, and the other samples as
/// lines. Returns `None` if all items are allowed.
pub(crate) fn partition_by_name(
    chunk: &[u8],
    is_allowed: impl Fn(&[u8]) -> bool,
) -> Option<(Vec<u8>, Vec<u8>)> {
    let Ok((sender, body)) = RemoteWriteSenderInfo::split_from_chunk(chunk) else {
        return Some(Default::default());
    };
    let Ok(mut message) = RemoteWriteParser::new(body, RemoteWriteVersion::V1) else {
        return Some(Default::default());
    };

    let mut allowed = RemoteWriteChunker::new(&sender);
    let mut forbidden = RemoteWriteChunker::new(&sender);
    let mut are_all_allowed = true;
    loop {
        match message.next_item() {
            Ok(Some(RemoteWriteItem::Series(series))) => {
                let name = series.tagged_name().unwrap_or_default();
                let is_series_allowed = is_allowed(name.as_bytes());
                are_all_allowed &= is_series_allowed;

                // The series came from a chunk, so none of its samples is oversized.
                let chunker = if is_series_allowed {
                    &mut allowed
                } else {
                    &mut forbidden
                };
                chunker.add_series_returning_oversized(&series, name.len());
            }
            Ok(Some(RemoteWriteItem::FamilyMetadata { name, bytes })) if is_allowed(name) => {
                allowed.add_family_metadata(bytes);
            }
            Ok(Some(RemoteWriteItem::FamilyMetadata { .. })) => are_all_allowed = false,
            Ok(None) if are_all_allowed => return None,
            // A parse error discards the rest of the chunk, because its names cannot be checked.
            Ok(None) | Err(_) => break,
        }
    }

    let (forbidden_lines, _) = chunk_to_lines(&finish(forbidden)).unwrap_or_default();
    Some((finish(allowed), forbidden_lines))
}

fn finish(mut chunker: RemoteWriteChunker) -> Vec<u8> {
    chunker.complete_chunk();
    join_chunks(chunker.take_completed_chunks().into_iter())
}
