//! Narinfo lines that are preserved without being interpreted.

use attic_store::narinfo::UnknownLines;
use attic_store::{NarInfo, StoreDir};

const BASE: &str = "\
StorePath: /nix/store/3xyv3iyj2f7ll4ddv6z8gzxn3kh05fd3-dep
URL: nar/x.nar.zst
Compression: zstd
NarHash: sha256:1hcry1l4ks4cjaxf19jliraw6lv3ka3apb8601l4pq91gn1byr5w
NarSize: 288
References: 
";

fn lines(lines: &[&str]) -> UnknownLines {
    lines.iter().collect()
}

#[test]
fn fields_of_other_versions_and_signatures_of_other_kinds_are_printed_back() {
    let ecdsa = format!("Sig: ecdsa-1:{}", data_encoding::BASE64.encode(&[7; 103]));
    let ml_dsa = format!("Sig: pq-1:{}", data_encoding::BASE64.encode(&[9; 4627]));
    let text = format!("{BASE}Provenance: {{\"type\": \"flake\"}}\n{ecdsa}\n{ml_dsa}\n");
    let info = NarInfo::parse(text.as_bytes(), &StoreDir::default()).unwrap();
    assert_eq!(info.info.signatures, [], "none that could be trusted");
    assert_eq!(info.print(&StoreDir::default()), text);
}

#[test]
fn a_line_that_a_client_could_take_for_another_is_not_passed_on() {
    let rows = [
        "URL: https://elsewhere",
        "NarSize: 5",
        // Nix ends the name at the first colon.
        "URL:x: https://elsewhere",
        "A b: c",
        "A:b",
        "A: b\nURL: c",
        "A: b\r",
        ": x",
        "Sig: garbage",
        "Sig: k:",
        "Sig: k:not base64",
    ];
    for line in rows {
        assert!(!UnknownLines::default().insert(line), "{line}");
    }
    let ed25519 = format!("Sig: k:{}", data_encoding::BASE64.encode(&[7; 64]));
    assert!(!UnknownLines::default().insert(&ed25519));
}

#[test]
fn no_more_is_kept_than_the_bound() {
    let half = "x".repeat(UnknownLines::LEN_MAX / 2);
    let mut kept = UnknownLines::default();
    assert!(kept.insert(&format!("A: {}", &half[5..])));
    assert!(kept.insert(&format!("B: {}", &half[5..])));
    assert!(!kept.insert("C: more"));
    assert_eq!(kept.iter().count(), 2);
}

#[test]
fn merge_keeps_existing_lines() {
    let mut kept = lines(&["Provenance: old", "Sig: a:AAAA"]);
    kept.merge(&lines(&["Provenance: new", "Sig: b:AAAA", "Sig: a:BBBB"]));
    let all = [
        "Provenance: old",
        "Sig: a:AAAA",
        "Sig: a:BBBB",
        "Sig: b:AAAA",
    ];
    assert_eq!(kept, lines(&all));
    kept.drop_signatures_by(|name| name == "a");
    assert_eq!(kept, lines(&["Provenance: old", "Sig: b:AAAA"]));
}
