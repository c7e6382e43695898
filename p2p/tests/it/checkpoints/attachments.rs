//! The records of build logs and realisations last as long as their path.

use attic_p2p::membership::scopes::Scopes;
use attic_p2p::record::{Attachment, Record};

use super::CacheWriter;
use crate::cluster::{del, path_hash};

#[test]
fn a_checkpoint_keeps_the_newest_attachments_of_live_paths() {
    for mut author in CacheWriter::public_and_private() {
        let cache = author.cluster.cache();
        author.append(Record::Path(author.cluster.path(7)));
        let removed = author.writer.next_dot();
        author.append(Record::Path(author.cluster.path(8)));
        for (path, text) in [(7, "first"), (7, "second"), (8, "second")] {
            author.append(Record::Attachment(build_log(&author, path, text)));
        }
        author.writer.append(&[del(vec![removed])]);

        let (directory, log) = author.compacted();
        let found = directory.attachments_by_key(&log, cache, KEY).unwrap();
        assert_eq!(found, [build_log(&author, 7, "second")]);
        assert!(found[0].matches(b"second") && !found[0].matches(b"Second"));
        assert_eq!(directory.paths_with_attachments(cache), [path_hash(7)]);
    }
}

#[test]
fn an_attachment_of_a_reader_does_not_count() {
    let [mut author, _] = CacheWriter::public_and_private();
    author.append(Record::Path(author.cluster.path(7)));
    let (mut directory, mut log) = author.compacted();
    let segment = author.cluster.newcomer(2).append(&[
        Record::Member(author.cluster.certificate(2, Scopes::read_all())),
        Record::Attachment(build_log(&author, 7, "text")),
    ]);
    directory.add_segment(&segment, &mut log).unwrap();
    let found = directory.attachments_by_key(&log, author.cluster.cache(), KEY);
    assert_eq!(found.unwrap(), []);
}

fn build_log(author: &CacheWriter, path: u32, text: &str) -> Attachment {
    Attachment {
        cache: author.cluster.cache(),
        path: path_hash(path),
        key: KEY.to_owned(),
        len: text.len() as u64,
        digest: blake3::hash(text.as_bytes()).into(),
    }
}

const KEY: &str = "log/package.drv";
