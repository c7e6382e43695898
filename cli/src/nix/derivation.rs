//! Reads the text of a derivation.

/// The output paths of a derivation that were known before the build.
///
/// **Source**: `Derivation::unparse` in Nix's `derivations.cc`: first comes a list of name, path, algorithm
/// and hash of each output, none of which has a quotation mark in it.
pub(crate) fn outputs(derivation: &str) -> Vec<String> {
    let list = derivation.split(']').next().unwrap_or_default();
    let texts: Vec<&str> = list.split('"').skip(1).step_by(2).collect();
    let paths = texts.chunks(4).filter_map(|output| output.get(1));
    let known = paths.filter(|path| !path.is_empty());
    known.map(|path| (*path).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
