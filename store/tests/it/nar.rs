//! NAR parsing, listing and writing.

use std::collections::BTreeMap;

use attic_store::nar::{
    NarError, NarLimits, NarListing, NarParser, NarWriteError, NarWriter, NoListingReason,
};
use proptest::collection::{btree_map, vec};
use proptest::prelude::{Strategy, any, prop_assert_eq, prop_oneof, proptest};
use proptest::sample::Index;
use serde_json::Value;

use crate::golden;

fn parse_with(limits: NarLimits, nar: &[u8]) -> Result<NarListing, NarError> {
    let mut parser = NarParser::new(limits);
    parser.push(nar)?;
    parser.finish()
}

fn parse(nar: &[u8]) -> Result<NarListing, NarError> {
    parse_with(NarLimits::default(), nar)
}

/// The strings of `words`, one after another.
fn nar(words: &[&str]) -> Vec<u8> {
    let mut nar = Vec::new();
    for word in words {
        nar.extend_from_slice(&(word.len() as u64).to_le_bytes());
        nar.extend_from_slice(word.as_bytes());
        nar.resize(nar.len().next_multiple_of(8), 0);
    }
    nar
}

/// The magic, then the words of `text`; `''` is the empty string.
fn root(text: &str) -> Vec<u8> {
    let text = format!("{MAGIC} {text}").replace("''", "");
    nar(&text.split(' ').collect::<Vec<_>>())
}

/// A NAR of a directory with an empty file for each name.
fn directory(names: &[&str]) -> Vec<u8> {
    let mut words = vec![MAGIC, "(", "type", "directory"];
    for name in names {
        words.extend(["entry", "(", "name", name, "node"]);
        words.extend(["(", "type", "regular", "contents", "", ")", ")"]);
    }
    words.push(")");
    nar(&words)
}

const MAGIC: &str = "nix-archive-1";

#[test]
fn listings_are_byte_for_byte_those_nix_writes() {
    for name in golden::names("nar", ".ls") {
        let nar = golden::bytes(&name.replace(".ls", ".nar"));
        let listing = parse(&nar).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!(listing.json(), Some(golden::text(&name).as_str()), "{name}");
    }
}

#[test]
fn offsets_in_listings_are_where_contents_are() {
    let nar = golden::bytes("nar/tree.nar");
    let listing = parse(&nar).unwrap().into_json().unwrap();
    let listing: Value = serde_json::from_str(&listing).unwrap();
    let file = &listing["root"]["entries"]["file"];
    let start = file["narOffset"].as_u64().unwrap() as usize;
    assert_eq!(
        &nar[start..][..file["size"].as_u64().unwrap() as usize],
        b"hello"
    );
}

#[test]
fn a_name_that_is_not_utf8_is_accepted_without_listing() {
    let listing = parse(&golden::bytes("nar/not-utf8.nar")).unwrap();
    assert_eq!(listing.into_json(), Err(NoListingReason::NotUtf8));
}

#[test]
fn writer_makes_the_bytes_of_nix_from_every_golden_tree() {
    for name in golden::names("nar", ".ls") {
        let nar = golden::bytes(&name.replace(".ls", ".nar"));
        assert_eq!(rebuilt(&golden::text(&name), &nar), nar, "{name}");
    }
}

#[test]
fn split_point_does_not_affect_parsing() {
    let complete = golden::bytes("nar/tree.nar");
    let expected = parse(&complete);
    for at in 0..=complete.len() {
        let (head, tail) = complete.split_at(at);
        let mut parser = NarParser::new(NarLimits::default());
        parser.push(head).and_then(|()| parser.push(tail)).unwrap();
        assert_eq!(parser.finish(), expected, "cut at {at}");
    }
}

#[test]
fn a_nar_without_its_end_is_truncated_wherever_it_ends() {
    for name in ["nar/tree.nar", "nar/link.nar", "nar/single.nar"] {
        let complete = golden::bytes(name);
        for len in 0..complete.len() {
            let error = parse(&complete[..len]).unwrap_err();
            assert!(matches!(error, NarError::Truncated { offset } if offset <= len as u64));
        }
    }
}

/// Grouped by the behaviour of `nix-store --restore`: tested on 2.8, read from source for later
/// versions.
#[test]
fn malformed_nars_are_refused_with_a_reason() {
    let deep_name = "x".repeat(1025);
    let long_target = "x".repeat(4096);
    let rows: Vec<(Vec<u8>, &str)> = vec![
        // Refused by every Nix.
        (directory(&["a", "a"]), "directory not sorted"),
        (directory(&["."]), "invalid file name"),
        (directory(&[".."]), "invalid file name"),
        (directory(&[""]), "invalid file name"),
        (directory(&["a/b"]), "invalid file name"),
        (directory(&["/"]), "invalid file name"),
        (directory(&["a\0b"]), "invalid file name"),
        (directory(&[&deep_name]), "invalid file name"),
        (
            nar(&["nix-archive-2", "(", "type", "regular", "contents", "", ")"]),
            "not a NAR",
        ),
        (b"<!doctype html><html></html>".to_vec(), "not a NAR"),
        (vec![0; 64], "not a NAR"),
        (root("type regular contents '' )"), "expected ("),
        (root("( kind regular"), "expected type"),
        (root("( contents '' type regular )"), "expected type"),
        (root("( type fifo )"), "unknown file type"),
        (
            root("( type regular type regular )"),
            "expected executable or contents",
        ),
        (
            root("( type regular executable x contents '' )"),
            "executable mark is not empty",
        ),
        (
            root("( type directory contents '' )"),
            "expected entry or )",
        ),
        (
            root("( type regular entry ( ) )"),
            "expected executable or contents",
        ),
        (
            root("( type regular target a"),
            "expected executable or contents",
        ),
        (root("( type symlink target ''"), "invalid link target"),
        (
            nar(&[MAGIC, "(", "type", "symlink", "target", &long_target]),
            "invalid link target",
        ),
        (root("( type symlink target a target b"), "expected )"),
        (root("( type directory entry ( node ("), "expected name"),
        (
            root("( type directory entry ( name a node type"),
            "expected (",
        ),
        (
            root("( type directory entry ( name a node ( type symlink target x ) node ("),
            "expected )",
        ),
        (padded_with_one(nar(&[MAGIC])), "padding not zero"),
        (padded_with_one(root("(")), "padding not zero"),
        (
            padded_with_one(root("( type regular contents x")),
            "padding not zero",
        ),
        (
            padded_with_one(root("( type symlink target x")),
            "padding not zero",
        ),
        ([nar(&[MAGIC]), vec![255; 8]].concat(), "expected ("),
        (
            [root("( type regular contents"), vec![255; 8]].concat(),
            "file too long",
        ),
        // Accepted by 2.8, refused by later Nix.
        (directory(&["b", "a"]), "directory not sorted"),
        (root("( )"), "expected type"),
        (root("( type regular )"), "expected executable or contents"),
        (root("( type regular executable '' )"), "expected contents"),
        (
            root("( type regular executable '' executable"),
            "expected contents",
        ),
        (root("( type regular contents '' executable"), "expected )"),
        (root("( type regular contents a contents"), "expected )"),
        (root("( type symlink )"), "expected target"),
        (root("( type directory entry ( )"), "expected name"),
        (root("( type directory entry ( name a )"), "expected node"),
        // Accepted by every Nix, which ignores trailing bytes and truncates the target.
        (
            [golden::bytes("nar/single.nar"), vec![0]].concat(),
            "bytes after the end",
        ),
        (
            [golden::bytes("nar/single.nar"), nar(&[MAGIC])].concat(),
            "bytes after the end",
        ),
        (root("( type symlink target a\0b )"), "invalid link target"),
    ];
    for (row, (nar, expected)) in rows.into_iter().enumerate() {
        match parse(&nar) {
            Err(NarError::Malformed { fault, .. }) => assert_eq!(fault, expected, "row {row}"),
            other => panic!("row {row}: expected {expected:?}, found {other:?}"),
        }
    }
}

/// `nar` with the last byte, which is padding, set to 1.
fn padded_with_one(mut nar: Vec<u8>) -> Vec<u8> {
    *nar.last_mut().unwrap() = 1;
    nar
}

#[test]
fn unusual_names_that_nix_accepts_are_accepted() {
    let long = "x".repeat(255);
    for names in [
        &["A", "a"][..],
        &["...", "a"],
        &["\n"],
        &[" ", "-"],
        &[&long],
        &[],
    ] {
        parse(&directory(names)).unwrap_or_else(|error| panic!("{names:?}: {error}"));
    }
}

#[test]
fn errors_name_the_byte_and_stay() {
    let nar = directory(&["b", "a"]);
    let mut parser = NarParser::new(NarLimits::default());
    let error = parser.push(&nar).unwrap_err();
    let a = nar
        .windows(9)
        .rposition(|bytes| bytes == b"\x01\0\0\0\0\0\0\0a")
        .unwrap();
    assert_eq!(
        error.to_string(),
        format!("malformed NAR at byte {a}: directory not sorted")
    );
    assert_eq!(parser.push(b""), Err(error.clone()));
    assert_eq!(parser.push(&nar), Err(error.clone()));
    assert_eq!(parser.finish(), Err(error));
}

#[test]
fn entries_and_depth_are_bounded() {
    let limits = NarLimits {
        entries_max: 3,
        depth_max: 2,
        ..NarLimits::default()
    };
    assert!(parse_with(limits, &directory(&["a", "b"])).is_ok());
    let error = parse_with(limits, &directory(&["a", "b", "c"])).unwrap_err();
    assert_eq!(error.to_string(), "NAR has more than 3 entries");
    assert!(parse_with(limits, &nested(2)).is_ok());
    let error = parse_with(limits, &nested(3)).unwrap_err();
    assert_eq!(error.to_string(), "NAR has directories more than 2 deep");
    assert!(parse(&nested(2048)).is_ok());
    assert!(parse(&nested(2049)).is_err());
}

/// A NAR of `depth` nested directories.
fn nested(depth: usize) -> Vec<u8> {
    let mut nar = Vec::new();
    let mut writer = NarWriter::new(|bytes: &[u8]| nar.extend_from_slice(bytes));
    for level in 0..depth {
        if level > 0 {
            writer.entry(b"d").unwrap();
        }
        writer.directory_begin().unwrap();
    }
    for _ in 0..depth {
        writer.directory_end().unwrap();
    }
    writer.finish().unwrap();
    nar
}

#[test]
fn a_listing_too_long_is_dropped_and_the_nar_read_on() {
    let nar = golden::bytes("nar/tree.nar");
    let len = golden::text("nar/tree.ls").len();
    let limits = |listing_len_max| NarLimits {
        listing_len_max,
        ..NarLimits::default()
    };
    assert!(parse_with(limits(len), &nar).unwrap().json().is_some());
    for len in [0, 1, 100, len - 1] {
        let listing = parse_with(limits(len), &nar).unwrap();
        assert_eq!(listing.into_json(), Err(NoListingReason::TooLong));
    }
    assert!(parse_with(limits(0), &nar[..nar.len() - 1]).is_err());
}

#[test]
fn listings_are_made_up_to_64_mib() {
    let listing = |links: usize| {
        let mut parser = NarParser::new(NarLimits::default());
        let mut writer = NarWriter::new(|bytes: &[u8]| parser.push(bytes).unwrap());
        writer.directory_begin().unwrap();
        // Each link takes 4 KiB of the listing.
        for number in 0..links {
            writer.entry(format!("{number:05}").as_bytes()).unwrap();
            writer.symlink(&[b'x'; 4057]).unwrap();
        }
        writer.directory_end().unwrap();
        writer.finish().unwrap();
        parser.finish().unwrap().into_json().map(|json| json.len())
    };
    assert_eq!(listing(16_383).map(|len| len.div_ceil(1 << 20)), Ok(64));
    assert_eq!(listing(16_384), Err(NoListingReason::TooLong));
}

#[test]
fn contents_larger_than_memory_are_skipped() {
    let head = root("( type regular contents");
    let mut parser = NarParser::new(NarLimits::default());
    parser.push(&head).unwrap();
    parser.push(&(1u64 << 32).to_le_bytes()).unwrap();
    let block = vec![b'x'; 1 << 20];
    for _ in 0..1 << 12 {
        parser.push(&block).unwrap();
    }
    parser.push(&nar(&[")"])).unwrap();
    let json = r#"{"version":1,"root":{"type":"regular","size":4294967296,"narOffset":96}}"#;
    assert_eq!(parser.finish().unwrap().json(), Some(json));
}

#[test]
fn writer_refuses_what_would_not_be_a_nar() {
    type WriterCall = fn(&mut NarWriter<fn(&[u8])>) -> Result<(), NarWriteError>;
    let begin: WriterCall = |w| w.directory_begin();
    let sequence = "call out of sequence";
    let rows: &[(&[WriterCall], &str)] = &[
        (&[|w| w.entry(b"a")], sequence),
        (&[|w| w.directory_end()], sequence),
        (&[|w| w.contents(b"x")], sequence),
        (&[|w| w.symlink(b"")], "invalid link target"),
        (&[|w| w.symlink(b"a\0")], "invalid link target"),
        (&[|w| w.symlink(b"a"), |w| w.symlink(b"a")], sequence),
        (&[|w| w.regular(false, 0), |w| w.contents(b"x")], sequence),
        (
            &[|w| w.regular(false, 2), |w| w.contents(b"xyz")],
            "file is longer than announced",
        ),
        (&[|w| w.regular(false, 2), |w| w.symlink(b"a")], sequence),
        (&[begin, |w| w.symlink(b"a")], sequence),
        (&[begin, |w| w.entry(b"..")], "invalid file name"),
        (&[begin, |w| w.entry(b"a"), |w| w.directory_end()], sequence),
        (
            &[
                begin,
                |w| w.entry(b"b"),
                |w| w.symlink(b"x"),
                |w| w.entry(b"a"),
            ],
            "directory not sorted",
        ),
        (
            &[
                begin,
                |w| w.entry(b"b"),
                |w| w.regular(true, 0),
                |w| w.entry(b"b"),
            ],
            "directory not sorted",
        ),
    ];
    for (row, (steps, expected)) in rows.iter().enumerate() {
        let mut writer = NarWriter::new((|_| ()) as fn(&[u8]));
        let (last, before) = steps.split_last().unwrap();
        for step in before {
            step(&mut writer).unwrap();
        }
        let error = last(&mut writer).unwrap_err();
        assert_eq!(error.to_string(), *expected, "row {row}");
        if *expected != sequence {
            let error = writer.finish().unwrap_err();
            assert_eq!(error.to_string(), sequence, "row {row}");
        }
    }
}

/// A file-system tree with names and targets that JSON can carry.
#[derive(Debug, Clone)]
enum FileTree {
    File { executable: bool, contents: Vec<u8> },
    Link(String),
    Directory(BTreeMap<String, FileTree>),
}

impl FileTree {
    fn write<S: FnMut(&[u8])>(&self, writer: &mut NarWriter<S>) -> Result<(), NarWriteError> {
        match self {
            Self::File {
                executable,
                contents,
            } => {
                writer.regular(*executable, contents.len() as u64)?;
                let (head, tail) = contents.split_at(contents.len() / 2);
                writer.contents(head)?;
                writer.contents(tail)
            }
            Self::Link(target) => writer.symlink(target.as_bytes()),
            Self::Directory(entries) => {
                writer.directory_begin()?;
                for (name, node) in entries {
                    writer.entry(name.as_bytes())?;
                    node.write(writer)?;
                }
                writer.directory_end()
            }
        }
    }

    /// Reads a node of a listing, with contents from the NAR it belongs to.
    fn listed(node: &Value, nar: &[u8]) -> Self {
        match node["type"].as_str().unwrap() {
            "regular" => {
                let start = node["narOffset"].as_u64().unwrap() as usize;
                let contents = nar[start..][..node["size"].as_u64().unwrap() as usize].to_vec();
                let executable = node.get("executable").is_some();
                Self::File {
                    executable,
                    contents,
                }
            }
            "symlink" => Self::Link(node["target"].as_str().unwrap().to_owned()),
            "directory" => {
                let entries = node["entries"].as_object().unwrap().iter();
                let listed = |(name, node): (&String, _)| (name.clone(), Self::listed(node, nar));
                Self::Directory(entries.map(listed).collect())
            }
            other => panic!("type {other}"),
        }
    }

    fn to_nar(&self) -> Vec<u8> {
        let mut nar = Vec::new();
        let mut writer = NarWriter::new(|bytes: &[u8]| nar.extend_from_slice(bytes));
        self.write(&mut writer).unwrap();
        let len = writer.finish().unwrap();
        assert_eq!(len, nar.len() as u64);
        nar
    }
}

/// Rebuilds the NAR from its listing and file contents.
fn rebuilt(listing: &str, nar: &[u8]) -> Vec<u8> {
    let listing: Value = serde_json::from_str(listing).unwrap();
    assert_eq!(listing["version"], 1);
    FileTree::listed(&listing["root"], nar).to_nar()
}

fn any_tree() -> impl Strategy<Value = FileTree> {
    let leaf = prop_oneof![
        (any::<bool>(), vec(any::<u8>(), 0..40)).prop_map(|(executable, contents)| {
            FileTree::File {
                executable,
                contents,
            }
        }),
        "[^\0]{1,20}".prop_map(FileTree::Link),
    ];
    leaf.prop_recursive(4, 32, 6, |inner| {
        let names = "[^\0/]{1,12}".prop_filter("dots", |name| name != "." && name != "..");
        btree_map(names, inner, 0..6).prop_map(FileTree::Directory)
    })
}

/// A NAR with a few bytes replaced, or cut, or with something appended.
fn any_damaged_nar() -> impl Strategy<Value = Vec<u8>> {
    let damage = vec((any::<Index>(), any::<u8>()), 0..4);
    (any_tree(), damage, any::<Index>(), vec(any::<u8>(), 0..10)).prop_map(
        |(tree, damage, end, tail)| {
            let mut nar = tree.to_nar();
            for (at, byte) in damage {
                let at = at.index(nar.len());
                nar[at] = byte;
            }
            if tail.len() == 1 {
                nar.truncate(end.index(nar.len()));
            } else if tail.len() == 2 {
                nar.extend_from_slice(&tail);
            }
            nar
        },
    )
}

/// Parses `nar` in pieces, cycling through the lengths in `cuts`.
fn parse_in_parts(nar: &[u8], cuts: &[usize]) -> Result<NarListing, NarError> {
    let mut parser = NarParser::new(NarLimits::default());
    let mut rest = nar;
    for len in cuts.iter().cycle() {
        let (part, tail) = rest.split_at((*len).min(rest.len()));
        parser.push(part)?;
        rest = tail;
        if rest.is_empty() {
            break;
        }
    }
    parser.finish()
}

proptest! {
    #[test]
    fn every_tree_round_trips_through_its_nar(tree in any_tree()) {
        let nar = tree.to_nar();
        let listing = parse(&nar).unwrap().into_json().unwrap();
        prop_assert_eq!(rebuilt(&listing, &nar), nar);
    }

    #[test]
    fn how_bytes_are_split_never_changes_the_result(nar in any_damaged_nar(), cuts in vec(1usize..50, 1..6)) {
        prop_assert_eq!(parse_in_parts(&nar, &cuts), parse(&nar));
    }

    #[test]
    fn accepted_nars_are_canonical(nar in any_damaged_nar()) {
        if let Ok(listing) = parse(&nar)
            && let Ok(listing) = listing.into_json()
        {
            prop_assert_eq!(rebuilt(&listing, &nar), nar);
        }
    }

    #[test]
    fn any_bytes_are_parsed_or_refused(bytes in vec(any::<u8>(), 0..200)) {
        assert!(parse(&bytes).is_err(), "random bytes are no NAR");
    }
}
