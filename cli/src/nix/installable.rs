//! Builds flake outputs, and finds what somebody else needs to build them again.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use attic_store::StorePath;
use serde_json::Value;

use crate::nix::program::{nix, nix_command};
use crate::nix::{ARGUMENTS_MAX, LocalStore, NixError, parse_paths, printed_by};

/// A flake's URL or directory, with an attribute after `#` unless the default package is meant.
#[derive(Clone, Copy)]
pub(crate) struct FlakeOutput<'a> {
    text: &'a str,
    flake: &'a str,
    attribute: &'a str,
}

impl FlakeOutput<'_> {
    /// `None` for an argument that cannot be one.
    pub(crate) fn parse(argument: &Path) -> Option<FlakeOutput<'_>> {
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
            return self
                .evaluate(output.text.as_ref())
                .map_err(|error| match error {
                    NixError::Failed(message) if message.contains("is not valid") => {
                        NixError::Command(
                            "--dry-run",
                            "it is not built yet, so its closure is unknown; a real push builds it"
                                .to_owned(),
                        )
                    }
                    other => other,
                });
        }
        if output.attribute.starts_with("devShell") {
            return self.build_environment(output);
        }
        let built = run_json(
            "nix build",
            self.flake_command(&["build", "--no-link", "--json"], output.text)
                .stderr(Stdio::inherit()),
        )?;
        let results = built.as_array().into_iter().flatten();
        let outputs = results.flat_map(|it| {
            it["outputs"]
                .as_object()
                .into_iter()
                .flat_map(|it| it.values())
                .chain([&it["path"]])
        });
        parse_paths(outputs.filter_map(Value::as_str))
    }

    /// Builds the path that `nix develop` needs. It refers to all tools of the shell.
    fn build_environment(&self, shell: FlakeOutput<'_>) -> Result<Vec<StorePath>, NixError> {
        let dir = tempfile::tempdir().map_err(NixError::Run)?;
        let profile = dir.path().join("profile");
        let words = ["print-dev-env", "--profile", &profile.to_string_lossy()];
        run(
            "nix print-dev-env",
            self.flake_command(&words, shell.text)
                .stderr(Stdio::inherit()),
        )?;
        Ok(vec![self.resolve(&profile)?])
    }

    /// Fetches the locked inputs of the flake into the store, and returns them.
    pub(crate) fn flake_inputs(&self, output: FlakeOutput<'_>) -> Result<Vec<StorePath>, NixError> {
        let archived = run_json(
            "nix flake archive",
            &mut self.flake_command(&["flake", "archive", "--json"], output.flake),
        )?;
        let (mut flakes, mut paths) = (vec![&archived], Vec::new());
        while let Some(flake) = flakes.pop() {
            for input in flake["inputs"]
                .as_object()
                .into_iter()
                .flat_map(|it| it.values())
            {
                paths.extend(input["path"].as_str());
                flakes.push(input);
            }
        }
        parse_paths(paths)
    }

    pub(crate) fn derivations_of_output(
        &self,
        output: FlakeOutput<'_>,
    ) -> Result<Vec<StorePath>, NixError> {
        parse_paths(
            run(
                "nix path-info",
                &mut self.flake_command(&["path-info", "--derivation"], output.text),
            )?
            .lines(),
        )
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

    /// The derivations with their sources and the outputs of all their inputs that are in the store.
    /// Unless it is a `dry_run`, the direct inputs are fetched or built first.
    pub(crate) fn build_closure(
        &self,
        derivations: &[StorePath],
        dry_run: bool,
    ) -> Result<Vec<StorePath>, NixError> {
        if !dry_run {
            let mut inputs = self.nix_store(&["--query", "--references"], derivations)?;
            inputs.retain(is_derivation);
            self.nix_store(&["--realise"], &inputs)?;
        }
        self.nix_store(
            &["--query", "--requisites", "--include-outputs"],
            derivations,
        )
    }

    fn flake_command(&self, words: &[&str], flake: &str) -> Command {
        let mut command = nix("nix-command flakes");
        command.args(words).args(&self.options).args(["--", flake]);
        command
    }

    /// The paths that `nix-store` prints.
    fn nix_store(&self, words: &[&str], paths: &[StorePath]) -> Result<Vec<StorePath>, NixError> {
        let mut printed = String::new();
        for group in paths.chunks(ARGUMENTS_MAX) {
            let mut command = nix_command("nix-store");
            command
                .args(words)
                .args(&self.options)
                .args(group.iter().map(|path| path.full(&self.store_dir)));
            printed += &run("nix-store", &mut command)?;
        }
        parse_paths(printed.lines().filter(|line| *line != "unknown-deriver"))
    }
}

fn is_derivation(path: &StorePath) -> bool {
    path.name().ends_with(".drv")
}

fn run(name: &'static str, command: &mut Command) -> Result<String, NixError> {
    let printed = printed_by(command, |message| NixError::Command(name, message))?;
    Ok(String::from_utf8_lossy(&printed).into_owned())
}

fn run_json(name: &'static str, command: &mut Command) -> Result<Value, NixError> {
    serde_json::from_str(&run(name, command)?)
        .map_err(|error| NixError::Command(name, error.to_string()))
}
