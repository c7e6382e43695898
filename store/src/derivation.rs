//! Extracts outputs, inputs and attributes from the text of a Nix derivation (a `.drv` file), without a full parser.
//!
//! **Shape**: `Derive([outputs],[input derivations],[sources],system,builder,[arguments],[variables])`.
//! With structured attributes, all variables are JSON in the variable `__json`, so several checks try both spellings.

use serde_json::Value;

/// The output paths of a derivation that were known before the build.
pub fn outputs(derivation: &str) -> Vec<String> {
    let outputs = named_outputs(derivation).into_iter();
    let known = outputs.filter(|(_, path)| !path.is_empty());
    known.map(|(_, path)| path.to_owned()).collect()
}

/// The name of each output, with its path if that was known before the build.
pub fn named_outputs(derivation: &str) -> Vec<(&str, &str)> {
    let fields = output_fields(derivation).into_iter();
    fields.map(|[name, path, ..]| (name, path)).collect()
}

/// The derivations that this one needs, each with the names of the outputs that it uses.
///
/// **Shape**: the second list, as in `[("/nix/store/a.drv",["dev","out"])]`.
pub fn inputs(derivation: &str) -> Vec<(&str, Vec<&str>)> {
    let mut inputs = Vec::new();
    let (_, mut rest) = derivation.split_once("],[").unwrap_or_default();
    while rest.starts_with('(')
        && let Some((input, after)) = rest.split_once("])")
    {
        let mut texts = quoted(input);
        if let Some(path) = texts.next() {
            inputs.push((path, texts.collect()));
        }
        rest = after.trim_start_matches(',');
    }
    inputs
}

/// The input paths of a derivation that no other derivation builds. They are the third list.
pub fn sources(derivation: &str) -> impl Iterator<Item = &str> {
    let rest = derivation.split("],[").nth(2).unwrap_or_default();
    quoted(rest.split(']').next().unwrap_or_default())
}

/// Whether the derivation's output is the environment of a development shell. `nix develop` records that with its
/// script `get-env.sh`. `mkShell` has a `shellHook` and one phase; a package with a `shellHook` has more phases.
///
/// **Source**: `getDerivationEnvironment` in Nix's `develop.cc`, and `mkshell` in nixpkgs.
pub fn is_shell(derivation: &str) -> bool {
    let has = |text: &str| derivation.contains(text);
    let has_hook = has(r#"("shellHook","#) || has(r#"\"shellHook\":"#);
    let has_one_phase = has(r#"("phases","buildPhase")"#) || has(r#"\"phases\":[\"buildPhase\"]"#);
    (has_hook && has_one_phase) || sources(derivation).any(|path| path.ends_with("-get-env.sh"))
}

/// The output path of a fixed-output derivation, that is, a download. `None` for any other derivation.
pub fn fixed_output_path(derivation: &str) -> Option<&str> {
    let [_, path, _, hash] = output_fields(derivation).pop()?;
    (!path.is_empty() && !hash.is_empty()).then_some(path)
}

/// The paths in `src` and `srcs`, which `stdenv` unpacks.
pub fn src_values(derivation: &str) -> Vec<String> {
    let structured: Option<Value> =
        variable(derivation, "__json").and_then(|json| serde_json::from_str(&json).ok());
    let mut values = Vec::new();
    for name in ["src", "srcs"] {
        let value = match &structured {
            Some(attributes) => attributes.get(name).cloned(),
            None => variable(derivation, name).map(Value::String),
        };
        match value {
            Some(Value::String(path)) if name == "src" => values.push(path),
            Some(Value::String(list)) => values.extend(list.split_whitespace().map(str::to_owned)),
            Some(Value::Array(list)) => {
                values.extend(list.iter().filter_map(Value::as_str).map(str::to_owned));
            }
            Some(_) | None => {}
        }
    }
    values.retain(|value| !value.is_empty());
    values
}

/// The attribute `atticNodePublish`, by which a project says whether a build may be shared. Nix writes `true` as "1",
/// and `false` as the empty text. Any unclear value counts as `false`.
pub fn publish_attribute(derivation: &str) -> Option<bool> {
    const NAME: &str = "atticNodePublish";
    if !derivation.contains(NAME) {
        return None;
    }
    let value = match variable(derivation, "__json") {
        Some(json) => serde_json::from_str::<Value>(&json)
            .ok()?
            .get(NAME)?
            .clone(),
        None => Value::String(variable(derivation, NAME)?),
    };
    Some(value == true || value == "1" || value == "true")
}

/// The value of one of the builder's variables, which are the last list.
///
/// **Source**: `printString` in Nix's `derivations.cc`. It escapes quotation marks, so no value can
/// pass for the start of a variable.
fn variable(derivation: &str, name: &str) -> Option<String> {
    let (_, rest) = derivation.rsplit_once(&format!(r#"("{name}",""#))?;
    let mut characters = rest.chars();
    let mut value = String::new();
    loop {
        value.push(match characters.next()? {
            '"' => return Some(value),
            '\\' => match characters.next()? {
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                escaped => escaped,
            },
            plain => plain,
        });
    }
}

/// Whether the derivation has `preferLocalBuild`, or `allowSubstitutes = false`.
pub fn prefers_local(derivation: &str) -> bool {
    derivation.contains(r#"("preferLocalBuild","1")"#)
        || derivation.contains(r#"\"preferLocalBuild\":true"#)
        || !allows_substitutes(derivation)
}

/// Splits `a.drv^dev,out`, or `a.drv!dev` as older Nix writes it, into the derivation and the names.
pub fn split_outputs(argument: &str) -> Option<(&str, Vec<String>)> {
    let (derivation, names) = argument.rsplit_once(['^', '!'])?;
    let names = names.split(',').map(str::to_owned).collect();
    derivation.ends_with(".drv").then_some((derivation, names))
}

/// Whether the derivation is input-addressed, with all output paths known, and Nix may substitute them.
pub fn is_substitutable_by_inputs(derivation: &str) -> bool {
    let is_plain = |[_, path, algorithm, _]: [&str; 4]| !path.is_empty() && algorithm.is_empty();
    output_fields(derivation).into_iter().all(is_plain) && allows_substitutes(derivation)
}

/// **Source**: `getBoolAttr` in Nix's `parsed-derivations.cc`, for plain and for structured attributes.
pub fn allows_substitutes(derivation: &str) -> bool {
    let mut values = derivation.split(r#"("allowSubstitutes","#).skip(1);
    values.all(|value| value.starts_with(r#""1")"#))
        && !derivation.contains(r#"\"allowSubstitutes\":false"#)
}

/// Name, path, algorithm and hash of each output.
///
/// **Source**: `Derivation::unparse` in Nix's `derivations.cc`: that list comes first, and none of its
/// fields has a quotation mark in it. `DrvWithVersion` has a quoted version before it.
fn output_fields(derivation: &str) -> Vec<[&str; 4]> {
    let list = derivation.split(['[', ']']).nth(1).unwrap_or_default();
    let texts: Vec<&str> = quoted(list).collect();
    texts.as_chunks::<4>().0.to_vec()
}

fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('"').skip(1).step_by(2)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn the_publish_attribute_is_read_in_both_forms_and_not_from_a_script() {
        for (variables, expected) in [
            (r#"("atticNodePublish","1")"#, Some(true)),
            (r#"("atticNodePublish","")"#, Some(false)),
            (r#"("atticNodePublish","no")"#, Some(false)),
            (r#"("__json","{\"atticNodePublish\":true}")"#, Some(true)),
            (r#"("__json","{\"atticNodePublish\":false}")"#, Some(false)),
            (
                r#"("__json","{\"meta\":{\"atticNodePublish\":true}}")"#,
                None,
            ),
            (r#"("text","(\"atticNodePublish\",\"1\")")"#, None),
        ] {
            let derivation = format!(r#"Derive([],[],[],"s","b",[],[{variables}])"#);
            assert_eq!(publish_attribute(&derivation), expected, "{variables}");
        }
    }

    #[test]
    fn the_outputs_of_a_derivation_are_read_from_it() {
        let check = |text: &str, paths: &[&str]| assert_eq!(outputs(text), paths, "{text}");
        check(
            r#"Derive([("dev","/nix/store/a-x-dev","",""),("out","/nix/store/b-x","r:sha256","00")],[("/nix/store/c.drv",["out"])],[],"x86_64-linux","/bin/sh",[],[("out","/nix/store/b-x")])"#,
            &["/nix/store/a-x-dev", "/nix/store/b-x"],
        );
        check(r#"Derive([("out","","r:sha256","")],[],[])"#, &[]);
        check("", &[]);
        check("Derive([(\"out", &[]);
    }

    #[test]
    fn each_input_has_the_outputs_that_are_used() {
        let text = |list: &str| {
            format!(r#"Derive([("out","/b","","")],[{list}],["/src"],"s","b",["])"],[("a","b")])"#)
        };
        let two = text(r#"("/a.drv",["dev","out"]),("/b.drv",["out"])"#);
        let expected = [("/a.drv", vec!["dev", "out"]), ("/b.drv", vec!["out"])];
        assert_eq!(inputs(&two), expected);
        assert_eq!(inputs(&text("")), []);
        assert_eq!(inputs(""), []);
    }

    #[test]
    fn downloads_and_derivations_that_forbid_it_are_not_substitutable_by_inputs() {
        let plain = r#""/nix/store/a-x","","""#;
        for (output, variable, is_it) in [
            (plain, "", true),
            (plain, r#"("allowSubstitutes","1")"#, true),
            (plain, r#"("text","(\"allowSubstitutes\",\"\")")"#, true),
            (plain, r#"("allowSubstitutes","")"#, false),
            (plain, r#"("__json","{\"allowSubstitutes\":false}")"#, false),
            (r#""/nix/store/a-x","r:sha256","00""#, "", false),
            (r#""","r:sha256","""#, "", false),
            (r#""","","""#, "", false),
        ] {
            let text = format!(r#"Derive([("out",{output})],[],[],"s","b",[],[{variable}])"#);
            assert_eq!(is_substitutable_by_inputs(&text), is_it, "{text}");
        }
    }

    #[test]
    fn shells_and_local_builds_are_known_by_plain_and_by_structured_attributes() {
        for (variables, expected) in [
            (r#"("phases","buildPhase"),("shellHook","")"#, (true, false)),
            (
                r#"("__json","{\"phases\":[\"buildPhase\"],\"shellHook\":\"\"}")"#,
                (true, false),
            ),
            (
                r#"("preferLocalBuild",""),("shellHook","a")"#,
                (false, false),
            ),
            (
                r#"("phases","buildPhase"),("preferLocalBuild","1")"#,
                (false, true),
            ),
            (r#"("__json","{\"preferLocalBuild\":true}")"#, (false, true)),
        ] {
            let text = format!(r#"Derive([("out","/a","","")],[],[],"s","b",[],[{variables}])"#);
            assert_eq!((is_shell(&text), prefers_local(&text)), expected, "{text}");
        }
    }

    #[test]
    fn only_the_derivations_own_src_and_srcs_are_read() {
        for (variables, expected) in [
            (r#"("src","/a/my code")"#, "/a/my code"),
            (r#"("src",""),("srcs","/a /b\n/c")"#, "/a|/b|/c"),
            (
                r#"("__json","{\"a\":\"\\\"\",\"src\":\"/a\",\"srcs\":[\"/b\"]}")"#,
                "/a|/b",
            ),
            (
                r#"("__json","{\"plugin\":{\"src\":\"/a\"},\"src\":null}")"#,
                "",
            ),
            (r#"("settings","{\"src\":\"/a\"}")"#, ""),
            (r#"("text","(\"src\",\"/a\")")"#, ""),
        ] {
            let text = format!(r#"Derive([("out","/o","","")],[],[],"s","b",[],[{variables}])"#);
            assert_eq!(src_values(&text).join("|"), expected, "{text}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn only_the_list_of_outputs_counts_whatever_the_variables_contain(
            paths in prop::collection::vec("/nix/store/[a-z0-9+._?=-]{1,20}", 1..4),
            value in prop::collection::vec(
                prop_oneof![".{0,9}", Just(r#"("allowSubstitutes","")"#.to_owned()), r#"[\]\["\\(),]"#],
                0..6,
            ),
        ) {
            let list: Vec<String> = paths.iter().map(|path| format!(r#"("out","{path}","","")"#)).collect();
            let value = value.concat().replace('\\', r"\\").replace('"', r#"\""#);
            let text = format!(r#"Derive([{}],[],[],"s","b",[],[("text","{value}")])"#, list.join(","));
            prop_assert_eq!(outputs(&text), paths);
            prop_assert!(is_substitutable_by_inputs(&text));
        }
    }
}
