//! Checks an implementation of `Bucket` against the trait's contract. Tests run it on the in-memory bucket and on the
//! S3 client, so that the two behave alike.

use std::ops::Range;

use bytes::Bytes;

use super::{Bucket, BucketError, ListedObject, for_each_object};

/// Runs the suite under `folder`, which must be empty, and describes each failure. The bucket must
/// be fault-free and list at most four objects per page.
///
/// Leaves objects in the folder.
pub async fn find_violations(bucket: &dyn Bucket, folder: &str) -> Vec<String> {
    let at = |name: &str| format!("{folder}/{name}");
    let outcomes = [
        ("put, then get", check_read_back(bucket, &at("read")).await),
        ("ranges", check_ranges(bucket, &at("ranges")).await),
        ("bounds", check_bounds(bucket, &at("bounds")).await),
        ("lengths", check_lengths(bucket, &at("lengths")).await),
        ("deletion", check_deletion(bucket, &at("deletion")).await),
        ("nothing", check_absent(bucket, &at("nothing")).await),
        ("order", check_order(bucket, &at("order")).await),
        ("pages", check_pages(bucket, &at("pages")).await),
        ("prefixes", check_prefixes(bucket, &at("prefixes")).await),
        ("keys", check_invalid_keys(bucket).await),
        ("counters", check_counters(bucket, &at("counters")).await),
    ];
    let failed = outcomes.into_iter().filter_map(|(claim, outcome)| {
        let reason = outcome.err()?;
        Some(format!("{claim}: {reason}"))
    });
    failed.collect()
}

type CheckResult = Result<(), String>;

async fn check_read_back(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    for len in [0, 1, 255, 65_537, (5 << 20) + 3] {
        let key = format!("{folder}/{len}");
        let body = bytes(len);
        put(bucket, &key, body.clone()).await?;
        expect_equal(&key, bucket.get(&key, len as u64).await, Ok(body.clone()))?;
        expect_equal(&key, bucket.get(&key, u64::MAX >> 1).await, Ok(body))?;
    }
    Ok(())
}

async fn check_ranges(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    let key = format!("{folder}/object");
    let body = bytes(300_000);
    put(bucket, &key, body.clone()).await?;
    let within: [Range<usize>; 7] = [
        0..1,
        0..300_000,
        1..2,
        70_000..270_000,
        299_999..300_000,
        0..0,
        12..12,
    ];
    for range in within {
        let asked = range.start as u64..range.end as u64;
        let expected = body.slice(range);
        let got = bucket.get_range(&key, asked.clone()).await;
        expect_equal(&format!("{asked:?}"), got, Ok(expected))?;
    }
    for range in [
        299_999..300_001,
        0..300_001,
        300_000..300_001,
        400_000..500_000,
    ] {
        match bucket.get_range(&key, range.clone()).await {
            Err(BucketError::Truncated { len, wanted, .. })
                if len <= range.start.max(300_000) && wanted == range.end => {}
            got => return Err(format!("{range:?} of 300000 bytes gave {}", shown(&got))),
        }
    }
    Ok(())
}

async fn check_bounds(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    let key = format!("{folder}/object");
    put(bucket, &key, bytes(1000)).await?;
    let too_long = Err(BucketError::TooLong {
        key: key.clone(),
        len: 1000,
        len_max: 999,
    });
    expect_equal("999 of 1000 bytes", bucket.get(&key, 999).await, too_long)?;
    expect_equal("1000 bytes", bucket.get(&key, 1000).await, Ok(bytes(1000)))
}

async fn check_lengths(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    for len in [0, 1, 70_000] {
        let key = format!("{folder}/{len}");
        expect_equal(&key, bucket.head(&key).await, Ok(None))?;
        put(bucket, &key, bytes(len)).await?;
        expect_equal(&key, bucket.head(&key).await, Ok(Some(len as u64)))?;
    }
    Ok(())
}

async fn check_deletion(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    let key = format!("{folder}/object");
    expect_equal("never written", bucket.delete(&key).await, Ok(()))?;
    put(bucket, &key, bytes(10)).await?;
    expect_equal("an object", bucket.delete(&key).await, Ok(()))?;
    expect_equal("already deleted", bucket.delete(&key).await, Ok(()))?;
    expect_absent(bucket, &key).await?;
    expect_equal("listed", list(bucket, folder, None).await?, Vec::new())
}

async fn check_absent(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    expect_absent(bucket, &format!("{folder}/object")).await?;
    // A folder is not an object.
    put(bucket, &format!("{folder}/a/b"), bytes(1)).await?;
    expect_absent(bucket, &format!("{folder}/a")).await
}

async fn check_order(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    // Byte order: - . / 0 9 A Z _ a z.
    let names = [
        "a", "a-", "a.", "a/0", "a/b", "a0", "a9", "aA", "aZ", "a_", "aa", "az", "b",
    ];
    for name in names.iter().rev() {
        put(bucket, &format!("{folder}/{name}"), bytes(name.len())).await?;
    }
    let expected = names.map(|name| (format!("{folder}/{name}"), name.len() as u64));
    let listed = list(bucket, &format!("{folder}/"), None).await?;
    let listed = listed.into_iter().map(|object| (object.key, object.len));
    expect_equal("keys and lengths", listed.collect(), expected.to_vec())
}

async fn check_pages(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    let prefix = format!("{folder}/");
    for number in [3, 9, 1, 5, 7] {
        put(bucket, &format!("{folder}/{number}"), bytes(1)).await?;
    }
    let first = bucket.list(&prefix, None).await;
    let first = first.map_err(|error| error.to_string())?;
    if first.is_last || first.objects.is_empty() {
        return Err(format!("the first page of five objects is {first:?}"));
    }
    for (after, expected) in [
        ("0", "13579"),
        ("1", "3579"),
        ("4", "579"),
        ("9", ""),
        ("99", ""),
    ] {
        let listed = list(bucket, &prefix, Some(format!("{folder}/{after}"))).await?;
        let names = listed.iter().filter_map(|object| object.key.chars().last());
        expect_equal(after, names.collect(), expected.to_owned())?;
    }
    Ok(())
}

async fn check_prefixes(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    for name in ["pack/0a/1", "pack/0a/2", "pack/0b/1", "package", "log/1"] {
        put(bucket, &format!("{folder}/{name}"), bytes(1)).await?;
    }
    for (prefix, expected) in [
        ("", 5),
        ("/", 5),
        ("/pack", 4),
        ("/pack/", 3),
        ("/pack/0a", 2),
        ("/pack/0b/1", 1),
        ("/pack/0b/10", 0),
        ("/x", 0),
    ] {
        let listed = list(bucket, &format!("{folder}{prefix}"), None).await?;
        expect_equal(prefix, listed.len(), expected)?;
    }
    Ok(())
}

async fn check_invalid_keys(bucket: &dyn Bucket) -> CheckResult {
    let before = bucket.counters();
    for key in ["", "/a", "a//b", "a/../b", "a b", "ä"] {
        let wrong = || BucketError::Key { key: key.into() };
        expect_equal("put", bucket.put(key, Bytes::new()).await, Err(wrong()))?;
        expect_equal("get", bucket.get(key, 1).await, Err(wrong()))?;
        expect_equal("range", bucket.get_range(key, 0..0).await, Err(wrong()))?;
        expect_equal("head", bucket.head(key).await, Err(wrong()))?;
        expect_equal("delete", bucket.delete(key).await, Err(wrong()))?;
    }
    expect_equal("asked", bucket.counters(), before)
}

async fn check_counters(bucket: &dyn Bucket, folder: &str) -> CheckResult {
    let key = format!("{folder}/object");
    let before = bucket.counters();
    put(bucket, &key, bytes(10)).await?;
    expect_equal("get", bucket.get(&key, 10).await, Ok(bytes(10)))?;
    expect_equal("range", bucket.get_range(&key, 0..3).await, Ok(bytes(3)))?;
    expect_absent(bucket, &format!("{folder}/other")).await?;
    let after = bucket.counters();
    let counted = [
        after.put.requests - before.put.requests,
        after.put.bytes - before.put.bytes,
        after.get.bytes - before.get.bytes,
        after.head.requests - before.head.requests,
        after.get.failures - before.get.failures,
    ];
    // Reads may have been retried, so their requests are not compared exactly. 13 is the 10 and the 3 bytes read.
    match counted {
        [1, 10, 13, heads, 0] if heads > 0 => Ok(()),
        _ => Err(format!("counted {counted:?}")),
    }
}

async fn expect_absent(bucket: &dyn Bucket, key: &str) -> CheckResult {
    let not_found = || BucketError::NotFound { key: key.into() };
    expect_equal("get", bucket.get(key, 10).await, Err(not_found()))?;
    expect_equal("range", bucket.get_range(key, 0..1).await, Err(not_found()))?;
    expect_equal("head", bucket.head(key).await, Ok(None))
}

async fn put(bucket: &dyn Bucket, key: &str, body: Bytes) -> CheckResult {
    expect_equal(&format!("put {key}"), bucket.put(key, body).await, Ok(()))
}

async fn list(
    bucket: &dyn Bucket,
    prefix: &str,
    after: Option<String>,
) -> Result<Vec<ListedObject>, String> {
    let mut objects = Vec::new();
    let listed = for_each_object(bucket, prefix, after, |object| objects.push(object)).await;
    listed.map(|()| objects).map_err(|error| error.to_string())
}

fn expect_equal<T: std::fmt::Debug + PartialEq>(subject: &str, got: T, expected: T) -> CheckResult {
    if got == expected {
        return Ok(());
    }
    let got = shown(&got);
    let expected = shown(&expected);
    Err(format!("{subject}: got {got}, not {expected}"))
}

/// Truncated debug output, because some values are megabytes long.
fn shown(value: &impl std::fmt::Debug) -> String {
    let text = format!("{value:?}");
    text.chars().take(200).collect()
}

/// A byte pattern whose period is prime, so that a read at an offset that is wrong by a power of two shows.
fn bytes(len: usize) -> Bytes {
    (0..len).map(|n| (n % 251) as u8).collect()
}
