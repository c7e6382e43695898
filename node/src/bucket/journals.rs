//! Finds entries in a keeper's journal. A journal only grows, so these searches avoid listing all of it.

use attic_p2p::ids::NodeId;
use attic_p2p::journal::{journal_prefix, key_before_entry, parse_entry_key};
use attic_store::bucket::{Bucket, BucketError, ListPage, ListedObject};

pub(crate) struct JournalEnd {
    /// The key of the last entry, or of one that was written during the search.
    pub(crate) last: Option<String>,
    /// Whether the entry that was given as a hint is gone.
    pub(crate) is_hint_gone: bool,
}

/// Finds the end of a journal. `hint` is the key of an entry that was seen earlier.
///
/// The search jumps ahead in growing steps until it is past the end, and then bisects. It takes one request if the hint
/// is within a listing page of the end, and otherwise a number that is logarithmic in the journal's length.
pub(crate) async fn find_journal_end(
    remote: &dyn Bucket,
    keeper: &NodeId,
    hint: Option<&str>,
) -> Result<JournalEnd, BucketError> {
    let mut is_hint_gone = hint.is_some();
    let mut last = None;
    // The last entry's number is in `low..high`.
    let mut low = 0;
    let mut high = u64::MAX;
    let mut from = hint.map_or(0, entry_number);
    let mut step = PAGE_LEN as u64;
    while high.saturating_sub(low) > 1 {
        let mut page =
            list_entries_after(remote, keeper, &key_before_entry(keeper, from), 1).await?;
        is_hint_gone &= page.objects.iter().all(|entry| Some(&*entry.key) != hint);
        match page.objects.pop() {
            Some(entry) if page.is_last => {
                let last = Some(entry.key);
                return Ok(JournalEnd { last, is_hint_gone });
            }
            Some(entry) => {
                low = entry_number(&entry.key).max(from);
                last = Some(entry.key);
            }
            None if from == 0 => {
                return Ok(JournalEnd {
                    last: None,
                    is_hint_gone,
                });
            }
            None => high = from,
        }
        from = low + step.min(high.saturating_sub(low) / 2);
        step = step.saturating_mul(4);
    }
    // The last number is known now. A retried upload may have left several entries with it, so the rest is listed.
    let after = last.clone().unwrap_or_else(|| key_before_entry(keeper, 0));
    let mut rest = list_entries_after(remote, keeper, &after, usize::MAX).await?;
    let last = rest.objects.pop().map(|entry| entry.key).or(last);
    Ok(JournalEnd { last, is_hint_gone })
}

/// Lists the entries after a key, until there are at least `count_min` or the journal ends. Skips other objects.
pub(crate) async fn list_entries_after(
    remote: &dyn Bucket,
    keeper: &NodeId,
    after: &str,
    count_min: usize,
) -> Result<ListPage, BucketError> {
    let prefix = journal_prefix(keeper);
    let mut after = after.to_owned();
    let mut entries = ListPage::default();
    while !entries.is_last && entries.objects.len() < count_min {
        let page = remote.list(&prefix, Some(&after)).await?;
        entries.is_last = page.is_last || page.objects.is_empty();
        if let Some(last) = page.objects.last() {
            after.clone_from(&last.key);
        }
        let found = page.objects.into_iter().filter(is_entry);
        entries.objects.extend(found);
    }
    Ok(entries)
}

fn is_entry(object: &ListedObject) -> bool {
    parse_entry_key(&object.key).is_some()
}

pub(crate) fn entry_number(key: &str) -> u64 {
    parse_entry_key(key).map_or(0, |(_, number)| number)
}

/// The number of objects in one page of an S3 listing.
pub(crate) const PAGE_LEN: usize = 1000;

#[cfg(test)]
mod tests {
    use attic_p2p::identity::Identity;
    use attic_p2p::journal::entry_key;
    use attic_store::bucket::memory::MemoryBucket;
    use bytes::Bytes;

    use super::*;

    #[tokio::test]
    async fn the_last_entry_is_found_from_any_hint() {
        let keeper = Identity::from_seed([1; 32]).node_id();
        let journals = [
            vec![],
            vec![1],
            vec![1, 2, 3, 3, 3, 3, 3, 3],
            vec![1, 2, 3, 70_000, 70_001],
            vec![1, u64::MAX, u64::MAX, u64::MAX],
            (1..=100).collect(),
        ];
        for numbers in journals {
            let bucket = MemoryBucket::new();
            bucket.set_page_len(2);
            for foreign in [".a", ".b", ".c", "x", "y", "z"] {
                bucket.insert_object(&(journal_prefix(&keeper) + foreign), Bytes::new());
            }
            let mut last = None;
            for (random, number) in (0..).zip(&numbers) {
                let key = entry_key(&keeper, *number, random);
                bucket.insert_object(&key, Bytes::new());
                last = Some(key);
            }
            for number in [0, 1, 3, 4, 99, 100, 101, 1 << 40, u64::MAX] {
                let hint = entry_key(&keeper, number, 7);
                let found = find_journal_end(&bucket, &keeper, Some(&hint)).await;
                assert_eq!(found.unwrap().last, last, "{numbers:?} from {number}");
            }
        }
    }
}
