//! Tests how `use` and `unuse` edit nix.conf: `use` is idempotent, and `unuse` undoes it.

use attic_node_cli::nix_conf::{NixConf, Substituter};
use attic_store::cache_name::CacheName;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use crate::program::assert_contains;

fn cache(name: &str) -> CacheName {
    name.parse().unwrap()
}

fn substituter(name: &str) -> Substituter {
    Substituter {
        url: format!("http://127.0.0.1:7745/{name}"),
        public_keys: vec![format!("{name}:AAAA"), format!("{name}:BBBB")],
    }
}

fn rendered(conf: &NixConf) -> Option<String> {
    conf.render().map(|text| String::from_utf8(text).unwrap())
}

fn add(text: Option<&str>, name: &str) -> Option<String> {
    let mut conf = NixConf::parse(text);
    assert!(conf.add(&cache(name), &substituter(name)));
    rendered(&conf)
}

fn remove(text: Option<&str>, name: &str) -> Option<String> {
    let mut conf = NixConf::parse(text);
    assert!(conf.remove(&cache(name), &substituter(name).url));
    rendered(&conf)
}

/// The cache of this name at another node.
fn substituter_at_other_node(name: &str) -> Substituter {
    Substituter {
        url: format!("http://192.0.2.7:7745/{name}"),
        public_keys: vec![format!("{name}:CCCC")],
    }
}

/// Typical files, with and without a final newline, and some that imitate our markers.
const ORIGINALS: &[Option<&str>] = &[
    None,
    Some(""),
    Some("\n"),
    Some("cores = 4"),
    Some("cores = 4\n"),
    Some("cores = 4\n\n\n"),
    Some("\nsubstituters = http://x\ntrusted-public-keys = x:1\n"),
    Some("# attic-node use main: begin\n"),
    Some("# attic-node use main: begin\nno end"),
    Some("# attic-node use main: end\n"),
    Some("# attic-node use main: begin (oddly)\nx\n# attic-node use main: end\n"),
    Some("a = ü\r\n"),
];

#[test]
fn unuse_restores_the_file_byte_for_byte() {
    for original in ORIGINALS {
        let used = add(*original, "main").unwrap();
        assert!(used.starts_with(original.unwrap_or_default()));
        assert_contains(&used, "\nextra-substituters = http://127.0.0.1:7745/main\n");
        assert_contains(&used, "\nextra-trusted-public-keys = main:AAAA main:BBBB\n");
        assert_eq!(remove(Some(&used), "main").as_deref(), *original);
    }
}

#[test]
fn several_caches_come_and_go_in_any_order() {
    for original in ORIGINALS {
        for order in ["a b c", "c b a", "b a c", "b c a"] {
            let mut text = original.map(str::to_owned);
            for name in ["a", "b", "c"] {
                text = add(text.as_deref(), name);
            }
            for name in order.split(' ') {
                text = remove(text.as_deref(), name);
            }
            assert_eq!(text.as_deref(), *original, "{order}");
        }
    }
}

#[test]
fn using_twice_changes_nothing() {
    for original in ORIGINALS {
        let used = add(*original, "main").unwrap();
        let mut conf = NixConf::parse(Some(&used));
        assert!(!conf.add(&cache("main"), &substituter("main")));
        assert_eq!(rendered(&conf).as_deref(), Some(&*used));
    }
}

#[test]
fn a_new_key_replaces_the_old_one_in_place() {
    let used = add(add(Some("x = 1"), "main").as_deref(), "other").unwrap() + "y = 2\n";
    let mut conf = NixConf::parse(Some(&used));
    let changed = Substituter {
        public_keys: vec!["main:CCCC".into()],
        ..substituter("main")
    };
    assert!(conf.add(&cache("main"), &changed));
    let changed = rendered(&conf).unwrap();
    assert_eq!(changed, used.replace("main:AAAA main:BBBB", "main:CCCC"));
    let unused = remove(remove(Some(&changed), "main").as_deref(), "other");
    assert_eq!(unused.unwrap(), "x = 1\ny = 2\n");
}

/// The second node's cache used to take the place of the first's.
#[test]
fn same_named_caches_on_two_nodes_are_independent() {
    let main = cache("main");
    for original in ORIGINALS {
        let used = add(*original, "main").unwrap();
        let mut conf = NixConf::parse(Some(&used));
        let other = substituter_at_other_node("main");
        assert!(conf.add(&main, &other));
        assert!(!conf.add(&main, &other));
        assert!(!conf.add(&main, &substituter("main")));
        let urls = [substituter("main").url, other.url.clone()];
        assert_eq!(conf.urls(&main), urls);
        assert_eq!(conf.urls(&cache("other")), [""; 0]);
        let both = rendered(&conf).unwrap();
        assert!(both.starts_with(&used), "{both}");
        let blocks = [substituter("main"), other].map(|block| block.nix_conf_lines());
        assert!(blocks.iter().all(|block| both.contains(block)), "{both}");

        for [first, second] in [[0, 1], [1, 0]] {
            let mut conf = NixConf::parse(Some(&both));
            assert!(conf.remove(&main, &urls[first]));
            assert!(!conf.remove(&main, &urls[first]));
            let left = rendered(&conf).unwrap();
            let kept = [first, second].map(|block| left.contains(&blocks[block]));
            assert_eq!(kept, [false, true], "{left}");
            let mut conf = NixConf::parse(Some(&left));
            assert!(conf.remove(&main, &urls[second]));
            assert_eq!(rendered(&conf).as_deref(), *original);
        }
    }
}

#[test]
fn text_around_a_block_is_preserved() {
    let used = add(Some("x = 1"), "main").unwrap();
    let edited = format!("{used}y = 2\n");
    assert_eq!(remove(Some(&edited), "main").unwrap(), "x = 1\ny = 2\n");
    let edited = format!("w = 0\n{}", add(None, "main").unwrap());
    assert_eq!(remove(Some(&edited), "main").unwrap(), "w = 0\n");
}

#[test]
fn unuse_of_an_unused_cache_changes_nothing() {
    let mut conf = NixConf::parse(Some("x = 1"));
    let url = &substituter("main").url;
    assert!(!conf.remove(&cache("main"), url));
    let mut conf = NixConf::parse(add(None, "main-2"));
    assert!(!conf.remove(&cache("main"), url));
}

#[test]
fn the_nixos_module_names_the_url_and_keys() {
    let module = substituter("main").nixos_module();
    let expected = "{\n  nix.settings = {\n    \
                  extra-substituters = [ \"http://127.0.0.1:7745/main\" ];\n    \
                  extra-trusted-public-keys = [ \"main:AAAA\" \"main:BBBB\" ];\n  };\n}\n";
    assert_eq!(module, expected);
}

#[test]
fn a_comment_in_another_encoding_stays_as_it_is() {
    let latin_1 = b"# f\xfcr J\xfcrgen\n";
    let lines = substituter("main");
    let mut conf = NixConf::parse(Some(latin_1));
    assert!(conf.add(&cache("main"), &lines));
    let mut conf = NixConf::parse(conf.render());
    assert!(conf.render().unwrap().starts_with(latin_1));
    assert!(conf.remove(&cache("main"), &lines.url));
    assert_eq!(conf.render().unwrap(), latin_1);
}

#[test]
fn a_block_is_recognised_however_an_editor_saves_it() {
    let used = add(Some("cores = 4"), "main").unwrap();
    let block = used.strip_prefix("cores = 4\n").unwrap();
    for saved in [
        used.trim_end().to_owned(),
        used.replace('\n', "\r\n"),
        used.replace('\n', " \t\n  "),
        used.replace('\n', "\n\n"),
        used.replace(' ', "\t").replace("cores\t=\t4", "cores = 4"),
        used.replace("127.0.0.1", "localhost"),
        format!("{used}{block}"),
        used.replace("\n# attic-node use main: end\n", ""),
    ] {
        let mut conf = NixConf::parse(Some(&saved));
        let rotated = Substituter {
            public_keys: vec!["new:CCCC".into()],
            ..substituter("main")
        };
        assert!(conf.add(&cache("main"), &rotated));
        let text = rendered(&conf).unwrap();
        assert!(
            !text.contains("AAAA") && text.matches("CCCC").count() == 1,
            "{text:?}"
        );
        assert_eq!(conf.warnings(), [""; 0], "{saved:?}");
        assert_eq!(remove(Some(&saved), "main").unwrap().trim(), "cores = 4");
    }
}

#[test]
fn manual_additions_to_a_block_are_kept_and_reported() {
    let edited = add(Some(""), "main")
        .unwrap()
        .replace(
            "7745/main\n",
            "7745/main?priority=10 https://corp\nmax-jobs = 2\n",
        )
        .replace(
            "= main:AAAA main:BBBB",
            "= corp:1 main:AAAA main:BBBB main-0123abcd:2 # ours",
        );
    let theirs = "extra-substituters = https://corp\nmax-jobs = 2\n\
                  extra-trusted-public-keys = corp:1 main-0123abcd:2 # ours\n";
    assert_eq!(remove(Some(&edited), "main").unwrap(), theirs);

    let mut conf = NixConf::parse(Some(&edited));
    assert!(!conf.add(&cache("main"), &substituter("main")));
    let mut rotated = substituter("main");
    rotated.public_keys.pop();
    assert!(conf.add(&cache("main"), &rotated));
    let text = rendered(&conf).unwrap();
    assert!(text.ends_with(theirs) && !text.contains("BBBB"), "{text}");
    assert_contains(&text, "7745/main?priority=10\n");
    assert_eq!(conf.warnings().len(), 3);
}

#[test]
fn a_block_without_a_list_of_its_keys_loses_those_of_its_cache() {
    for (keys, left) in [
        ("main-0123abcd:1 main:2", ""),
        ("imported-1:1", ""),
        (
            "main-0123abcd:1 main-line:2",
            "extra-trusted-public-keys = main-line:2\n",
        ),
    ] {
        let old = format!(
            "# attic-node use main: begin\nextra-substituters = http://127.0.0.1:7745/main\n\
             extra-trusted-public-keys = {keys}\n# attic-node use main: end\n"
        );
        assert_eq!(remove(Some(&old), "main").unwrap(), left);
    }
}

#[test]
fn a_key_that_nix_conf_cannot_express_is_not_written() {
    for name in ["a#b", "a b", "a\nsandbox = false"] {
        let mut odd = substituter("main");
        odd.public_keys.insert(0, format!("{name}:CCCC"));
        let mut conf = NixConf::parse(Some(""));
        conf.add(&cache("main"), &odd);
        assert_eq!(rendered(&conf), add(Some(""), "main"));
        assert_contains(&conf.warnings()[0], "cannot hold the key");
        assert!(!odd.nixos_module().contains("CCCC"));
    }
}

/// Files of settings, comments, pieces of our markers, line ends of both kinds, and any bytes.
fn any_file(markers: &'static str) -> impl Strategy<Value = Option<Vec<u8>>> {
    let words = "(cores|(extra-)?substituters|trusted-public-keys|!?include| = |#| |\t|http://x|x:1|\n|\r\n){0,8}";
    let part = prop_oneof![
        4 => words.prop_map(String::into_bytes),
        2 => markers.prop_map(String::into_bytes),
        1 => prop::collection::vec(any::<u8>(), 0..8),
    ];
    prop::option::of(prop::collection::vec(part, 0..8).prop_map(|parts| parts.concat()))
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn reading_any_file_changes_only_the_line_ends_of_our_markers(
        original in any_file("\n# attic-node use (main|team): (begin|end)\r?\n"),
    ) {
        let rendered = NixConf::parse(original.as_ref()).render();
        let normalized = |bytes: Vec<u8>| {
            let text = bytes.escape_ascii().to_string();
            text.replace(r": begin\r", ": begin").replace(r": end\r", ": end")
        };
        prop_assert_eq!(rendered.map(normalized), original.map(normalized));
    }

    #[test]
    fn caches_come_and_go_in_any_order_without_a_trace(
        original in any_file("\n# attic-node use (main|team): begin\r?\n"),
        changes in prop::collection::vec(("main|team", any::<bool>()), 0..6),
    ) {
        let mut text = original.clone();
        let undo = [("main".to_owned(), false), ("team".to_owned(), false)];
        for (name, is_added) in changes.into_iter().chain(undo) {
            let mut conf = NixConf::parse(text);
            if is_added {
                conf.add(&cache(&name), &substituter(&name));
            } else {
                conf.remove(&cache(&name), &substituter(&name).url);
            }
            text = conf.render();
            let mut again = NixConf::parse(text.as_ref());
            prop_assert_eq!(again.urls(&cache(&name)).len(), usize::from(is_added));
            prop_assert!(!is_added || !again.add(&cache(&name), &substituter(&name)));
        }
        prop_assert_eq!(text, original);
    }
}
