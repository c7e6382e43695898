//! Builds flake outputs for `push`, and finds the derivations, sources and inputs that are needed to build them again.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use attic_store::StorePath;
use attic_store::derivation::{inputs, named_outputs};
use serde_json::Value;

use crate::nix::program::{nix, nix_command};
use crate::nix::{ARGUMENTS_MAX, LocalStore, NixError, PATH_INFO, is_derivation, parse_paths, run};

/// A flake's URL or directory, with an attribute after `#` unless the default package is meant.
#[derive(Clone, Copy)]
pub(crate) struct FlakeOutput<'a> {
    text: &'a str,
    flake: &'a str,
    attribute: &'a str,
}

impl FlakeOutput<'_> {
    /// Whether it is meant for `nix develop`, which never builds the output itself.
    pub(crate) fn is_shell(self) -> bool {
        self.attribute.starts_with("devShell")
    }

    /// `None` for an argument that cannot be one.
    pub(crate) fn parse(argument: &Path) -> Option<FlakeOutput<'_>> {
        // An argument counts as a flake if it has a `#` or a URL scheme, or is a directory with a flake.nix.
        let text = argument.to_str()?;
        let (flake, attribute) = text.split_once('#').unwrap_or((text, ""));
        let is_url = flake
            .split_once(':')
            .is_some_and(|(scheme, _)| !scheme.contains('/'));
        let is_flake = text.contains('#') || is_url || argument.join("flake.nix").exists();
        is_flake.then_some(FlakeOutput {
            text,
            flake,
            attribute,
        })
    }
}

impl LocalStore {
    /// Builds the output, and returns its paths. With `dry_run`, fails if it is not built yet.
    pub(crate) fn build(
        &self,
        output: FlakeOutput<'_>,
        dry_run: bool,
    ) -> Result<Vec<StorePath>, NixError> {
        if dry_run {
            let not_built = "it is not built yet, so its closure is unknown; a real push builds it";
            return match self.evaluate(output.text.as_ref()) {
                Err(NixError::Command(_, message)) if message.contains("is not valid") => {
                    Err(NixError::Command("--dry-run", not_built.to_owned()))
                }
                result => result,
            };
        }
        if output.is_shell() {
            return self.build_environment(output);
        }
        let mut command = self.flake_command(&["build", "--no-link", "--json"], output.text);
        let built = run_json("nix build", command.stderr(Stdio::inherit()))?;
        match built_paths(&built) {
            Some(paths) => parse_paths(paths),
            None => Err(unknown_shape("nix build")),
        }
    }

    /// Builds the path that `nix develop` needs. It refers to all tools of the shell.
    fn build_environment(&self, shell: FlakeOutput<'_>) -> Result<Vec<StorePath>, NixError> {
        let dir = tempfile::tempdir().map_err(NixError::Run)?;
        let profile = dir.path().join("profile");
        let words = ["print-dev-env", "--profile", &profile.to_string_lossy()];
        let mut command = self.flake_command(&words, shell.text);
        run("nix print-dev-env", command.stderr(Stdio::inherit()))?;
        Ok(vec![self.resolve(&profile)?])
    }

    /// Fetches the locked inputs of the flake into the store, and returns them.
    pub(crate) fn flake_inputs(&self, output: FlakeOutput<'_>) -> Result<Vec<StorePath>, NixError> {
        let mut command = self.flake_command(&["flake", "archive", "--json"], output.flake);
        let archived = run_json("nix flake archive", &mut command)?;
        match input_paths(&archived) {
            Some(paths) => parse_paths(paths),
            None => Err(unknown_shape("nix flake archive")),
        }
    }

    pub(crate) fn derivations_of_output(
        &self,
        output: FlakeOutput<'_>,
    ) -> Result<Vec<StorePath>, NixError> {
        let mut command = self.flake_command(&["path-info", "--derivation"], output.text);
        parse_paths(run(PATH_INFO, &mut command)?.lines())
    }

    /// The derivations that `nix build` or `nix develop` would realise, each with the names of the requested outputs.
    pub(crate) fn requested_outputs(
        &self,
        output: FlakeOutput<'_>,
    ) -> Result<Vec<(StorePath, Vec<String>)>, NixError> {
        let words = ["build", "--dry-run", "--json"];
        // Try without substituters first, since Nix would cache its misses. Import-from-derivation needs the retry.
        let alone = ["--no-substitute", "--no-allow-import-from-derivation"];
        let plan =
            |words: &[&str]| run_json("nix build", &mut self.flake_command(words, output.text));
        let plans = plan(&[&words[..], &alone].concat()).or_else(|_| plan(&words))?;
        let parse = |plan: &Value| {
            let derivation = StorePath::parse_full(&self.store_dir, plan["drvPath"].as_str()?);
            let names = plan["outputs"].as_object()?.keys().cloned().collect();
            Some((derivation.ok()?, names))
        };
        let mut requested: Vec<(StorePath, Vec<String>)> = plans
            .as_array()
            .and_then(|plans| plans.iter().map(parse).collect())
            .ok_or_else(|| unknown_shape("nix build"))?;
        if output.is_shell() {
            for (derivation, outputs) in &mut requested {
                *derivation = self.environment_of(output, derivation)?;
                *outputs = vec!["*".to_owned()];
            }
        }
        Ok(requested)
    }

    /// The derivation that `nix develop` makes from that of a shell. No command prints it, so Nix is made to attempt it
    /// without the means to fetch or build, and names it in its debug messages.
    ///
    /// **Source**: `getDerivationEnvironment` in Nix's `develop.cc`.
    fn environment_of(
        &self,
        shell: FlakeOutput<'_>,
        derivation: &StorePath,
    ) -> Result<StorePath, NixError> {
        let try_only = ["--max-jobs", "0", "--builders", "", "--no-substitute"];
        let words = [&["print-dev-env", "--debug"], &try_only[..]].concat();
        let tried = self.flake_command(&words, shell.text).output();
        let messages = tried.map_err(NixError::Run)?.stderr;
        let name = format!("{}-env.drv", derivation.name().trim_end_matches(".drv"));
        String::from_utf8_lossy(&messages)
            .split(['/', '\'', '"', '!', '^'])
            .filter_map(|word| word.parse::<StorePath>().ok())
            .rfind(|path| path.name() == name)
            .ok_or_else(|| {
                let message = "it does not name the shell's environment: pass the profile of `nix develop --profile` instead";
                NixError::Command("nix print-dev-env", message.to_owned())
            })
    }

    /// The `nixConfig` of a flake; `None` if it has none or cannot be read.
    pub(crate) fn flake_settings(&self, output: FlakeOutput<'_>) -> Option<Value> {
        let mut command = self.flake_command(&["flake", "metadata", "--json"], output.flake);
        let metadata = run_json("nix flake metadata", &mut command).ok()?;
        // With lazy trees, Nix does not copy a flake to the store, so its own directory is read.
        let root = metadata["path"].as_str().map(Path::new);
        let dir = match root.filter(|root| root.exists()) {
            Some(root) => root.join(metadata["locked"]["dir"].as_str().unwrap_or_default()),
            None => std::path::absolute(output.flake).ok()?,
        };
        let file = dir.join("flake.nix");
        let mut read =
            self.flake_command(&["eval", "--json", "--file", file.to_str()?], "nixConfig");
        run_json("nix eval", &mut read).ok()
    }

    /// The derivations that built `paths`, or are among them. A source has none.
    pub(crate) fn derivations_of(&self, paths: &[StorePath]) -> Result<Vec<StorePath>, NixError> {
        let (mut derivations, outputs): (Vec<_>, Vec<_>) =
            paths.iter().cloned().partition(is_derivation);
        derivations.extend(self.nix_store(&["--query", "--deriver"], &outputs)?);
        let is_gone =
            |path: &&StorePath| fs::metadata(self.physical_dir.join(path.to_string())).is_err();
        match derivations.iter().find(is_gone) {
            Some(gone) => Err(NixError::Command(
                "--build-closure",
                format!(
                    "{gone} is not in the store: name the flake output, or the derivation from nix-instantiate"
                ),
            )),
            None => Ok(derivations),
        }
    }

    /// All that is needed to build the derivations again: they, their sources, and the outputs in the store that any of
    /// their builds uses. Unless it is a `dry_run`, the direct inputs are fetched or built first.
    pub(crate) fn build_closure(
        &self,
        derivations: &[StorePath],
        dry_run: bool,
    ) -> Result<Vec<StorePath>, NixError> {
        if !dry_run {
            let mut requested = Vec::new();
            for derivation in derivations {
                for (input, outputs) in inputs(&self.read_derivation(derivation)?) {
                    requested.push(format!("{input}!{}", outputs.join(",")));
                }
            }
            self.nix_store_with(&["--realise"], &requested)?;
        }
        let query = ["--query", "--requisites", "--include-outputs"];
        let mut paths = self.nix_store(&query, derivations)?;
        let unused = self.unused_outputs(derivations)?;
        paths.retain(|path| !unused.contains(&path.full(&self.store_dir)));
        // Take the closure again, since an output that no build uses may be a reference of one that is used.
        self.nix_store(&["--query", "--requisites"], &paths)
    }

    /// The outputs of direct and indirect inputs that no build of `roots` uses, as full paths.
    fn unused_outputs(&self, roots: &[StorePath]) -> Result<BTreeSet<String>, NixError> {
        let mut outputs = BTreeMap::new();
        let mut used = Vec::new();
        let mut derivations = self.nix_store(&["--query", "--requisites"], roots)?;
        derivations.retain(is_derivation);
        for derivation in derivations {
            let text = self.read_derivation(&derivation)?;
            for (input, names) in inputs(&text) {
                used.extend(names.iter().map(|name| format!("{input}!{name}")));
            }
            let full = derivation.full(&self.store_dir);
            for (name, path) in named_outputs(&text) {
                outputs.insert(format!("{full}!{name}"), path.to_owned());
                if roots.contains(&derivation) {
                    used.push(format!("{full}!{name}"));
                }
            }
        }
        // Compare paths and not names, since several fixed-output derivations may have the same output.
        let used: BTreeSet<&String> = used.iter().filter_map(|name| outputs.get(name)).collect();
        let unused = outputs.values().filter(|path| !used.contains(path));
        Ok(unused.cloned().collect())
    }

    pub(crate) fn flake_command(&self, words: &[&str], flake: &str) -> Command {
        let mut command = nix("nix-command flakes");
        command.args(words).args(&self.options).args(["--", flake]);
        command.envs(self.build_env.clone());
        command
    }

    /// The paths that `nix-store` prints.
    pub(super) fn nix_store(
        &self,
        words: &[&str],
        paths: &[StorePath],
    ) -> Result<Vec<StorePath>, NixError> {
        let full = |path: &StorePath| path.full(&self.store_dir);
        let paths: Vec<String> = paths.iter().map(full).collect();
        self.nix_store_with(words, &paths)
    }

    fn nix_store_with(
        &self,
        words: &[&str],
        arguments: &[String],
    ) -> Result<Vec<StorePath>, NixError> {
        let mut printed = String::new();
        for group in arguments.chunks(ARGUMENTS_MAX) {
            let mut command = nix_command("nix-store");
            command.args(words).args(&self.options).args(group);
            command.envs(self.build_env.clone());
            printed += &run("nix-store", &mut command)?;
        }
        parse_paths(printed.lines().filter(|line| *line != "unknown-deriver"))
    }
}

/// `None` for an unknown shape. A path that needs no build is an object before Nix 2.18, and then a
/// string. **Source**: `toJSON` in Nix's `derived-path.cc`.
fn built_paths(results: &Value) -> Option<Vec<&str>> {
    let mut paths = Vec::new();
    for result in results.as_array()? {
        if let Some(path) = result.as_str().or(result["path"].as_str()) {
            paths.push(path);
            continue;
        }
        for output in result["outputs"].as_object()?.values() {
            paths.push(output.as_str()?);
        }
    }
    Some(paths)
}

/// `None` for an unknown shape. An input inside its parent's directory has no path of its own.
fn input_paths(flake: &Value) -> Option<Vec<&str>> {
    let mut paths = Vec::new();
    for input in flake["inputs"].as_object()?.values() {
        if let Some(path) = input.get("path") {
            paths.push(path.as_str()?);
        }
        paths.extend(input_paths(input)?);
    }
    Some(paths)
}

fn unknown_shape(command: &'static str) -> NixError {
    let message = "its JSON has a shape that this version does not know: upgrade attic-node, or name store paths";
    NixError::Command(command, message.to_owned())
}

fn run_json(name: &'static str, command: &mut Command) -> Result<Value, NixError> {
    serde_json::from_str(&run(name, command)?)
        .map_err(|error| NixError::Command(name, error.to_string()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_known_shape_gives_its_paths_and_another_gives_none() {
        let known = json!(["a", { "path": "b" }, { "drvPath": "x", "outputs": { "dev": "c", "out": "d" } }]);
        assert_eq!(built_paths(&known).unwrap(), ["a", "b", "c", "d"]);
        for unknown in [
            json!({}),
            json!([{ "results": [] }]),
            json!([{ "outputs": { "out": { "path": "a" } } }]),
        ] {
            assert_eq!(built_paths(&unknown), None, "{unknown}");
        }
        let nested =
            json!({ "inputs": { "sub": { "inputs": { "lib": { "path": "a", "inputs": {} } } } } });
        assert_eq!(input_paths(&nested).unwrap(), ["a"]);
        assert_eq!(input_paths(&json!({ "inputs": ["a"] })), None);
    }
}
