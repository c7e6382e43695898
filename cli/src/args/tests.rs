//! Tests of command-line parsing.

use std::any::TypeId;
use std::env;
use std::path::{Path, PathBuf};

use attic_node_core::api::command_hints::listed_subcommands;
use clap::{Arg, Command, CommandFactory, Parser};

use super::{CacheCommand, Cli, CliCommand, PinCommand};

mod paths;

fn parse(line: &str) -> Result<Cli, clap::Error> {
    Cli::try_parse_from(std::iter::once("attic-node").chain(line.split_whitespace()))
}

#[test]
fn the_definition_is_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn each_subcommand_that_hints_list_exists() {
    let program = Cli::command();
    for listed in listed_subcommands() {
        let found = listed
            .split(' ')
            .try_fold(&program, |command, word| command.find_subcommand(word));
        assert!(found.is_some(), "{listed}");
    }
}

#[test]
fn a_tilde_is_the_home_directory_in_every_argument_that_names_a_file() {
    // The configuration expands the first two, and nothing is created at the paths of a push.
    let others = ["config", "data_dir", "paths"];
    let expected = Path::new(&env::var_os("HOME").unwrap()).join("x");
    let mut commands = vec![Cli::command()];
    while let Some(command) = commands.pop() {
        commands.extend(command.get_subcommands().cloned());
        for argument in command.get_arguments() {
            let name = argument.get_id().as_str();
            let parser = argument.get_value_parser();
            if parser.type_id() == TypeId::of::<PathBuf>() && !others.contains(&name) {
                let alone = Command::new("test").arg(Arg::new("it").value_parser(parser.clone()));
                let parsed = alone.try_get_matches_from(["test", "~/x"]).unwrap();
                assert_eq!(parsed.get_one("it"), Some(&expected), "{name}");
            }
        }
    }
}

#[test]
fn valid_command_lines_are_accepted() {
    for line in [
        "up",
        "up --listen 127.0.0.1:0 --data-dir /x",
        "push main /nix/store/x",
        "push main --stdin",
        "push main a b --stdin --no-closure -j 3 --dry-run --json --compress-threads 1",
        "push main --ignore-upstream-cache-filter --store /root --no-logs a",
        "watch-store main",
        "watch-store main --metrics-file /run/watcher.prom",
        "watch-store main --no-closure -j 3 --ignore-upstream-cache-filter --store /root --json",
        "hook",
        "hook --queue /x --data-dir /y",
        "queue run main --queue /x -j 3 --json",
        "queue flush main --no-closure",
        "queue flush main --wait --wait-timeout 5m --json",
        "queue list --json",
        "import attic --database /x/server.db --storage /x/storage",
        "import attic --database sqlite:///x.db?mode=rwc --storage s3://x --cache a b --cache c -j 2",
        "import nix-cache /x --dry-run --json",
        "import nix-cache https://x psz32zc269jz40cx0spbf4rz4k0q39dj --to y",
        "token create --sub ci --validity 90d --pull * --push team-* --push x --json",
        "token exchange -",
        "token inspect abc --json",
        "token list",
        "token revoke 57b65341e01a99fc6c1b1b4c2ebd5bb1 --no-confirm",
        "token revoke --sub ci",
        "use main",
        "use main --print",
        "use main --nixos",
        "unuse main",
        "cache create x-1_+ --public --priority 30",
        "cache list --json",
        "cache create x --json",
        "cache configure x --priority 1 --json",
        "cache destroy x --no-confirm --json",
        "pin add main release psz32zc269jz40cx0spbf4rz4k0q39dj-x --json",
        "pin rm main release --json",
        "key show main --json",
        "key import main - --json",
        "key rotate main --no-confirm --json",
        "leave --no-confirm --delete-cluster-key",
        "cache info main",
        "cache configure main --private --cache-everything --skip-signed-by=",
        "cache configure main --cache-everything=false",
        "cache create x --quota 10GiB --keep-references=false",
        "cache configure x --quota none",
        "cache destroy main --no-confirm",
        "ls main",
        "ls main --long psz32zc269jz40cx0spbf4rz4k0q39dj --closure",
        "du",
        "du main --json",
        "rm main /nix/store/psz32zc269jz40cx0spbf4rz4k0q39dj-x/bin --closure --dry-run --force",
        "pin add main release psz32zc269jz40cx0spbf4rz4k0q39dj-x --keep 3",
        "pin list main",
        "pin rm main release",
        "gc --dry-run --full --json",
        "verify --repair --rebuild-index",
        "status --json",
        "cluster init --name office",
        "cluster info --json",
        "invite",
        "invite --role keeper --read a* --read b --write c --expires 12h --uses 5 --json",
        "invite --open",
        "join attic1x",
        "join -",
        "cache destroy main --yes",
        "cluster init --json",
        "join attic1x --json",
        "leave --no-confirm --json",
        "leave --yes",
        "peers --json",
        "revoke laptop --no-confirm --json",
        "revoke laptop --yes",
        "key show main",
        "key import main -",
        "key rotate main",
        "key rotate main --no-confirm",
        "config show --defaults",
        "config check --config /x",
        "completions fish",
        "--endpoint http://127.0.0.1:1 status",
    ] {
        parse(line).expect(line);
    }
}

#[test]
fn invalid_command_lines_are_refused() {
    for line in [
        "",
        "pus main x",
        "push",
        "push main",
        "push .hidden x",
        "push main x --jobs 0",
        "push main x --jobs many",
        "watch-store",
        "queue",
        "queue run",
        "queue flush main --wait-timeout 5m",
        "import",
        "import attic --database /x/server.db",
        "import attic --database postgres://db/attic --storage /x",
        "import nix-cache",
        "import nix-cache /x --signed-by nonsense",
        "token create --sub ci",
        "token create --sub ci --validity 90d --pull a/b",
        "token revoke",
        "token revoke 57b6",
        "token revoke 57b65341e01a99fc6c1b1b4c2ebd5bb1 --sub ci",
        "use main --print --nixos",
        "cache create",
        "cache create bad/name",
        "cache configure main --public --private",
        "cache configure main --skip-signed-by nonsense",
        "cache configure main --store-dir relative",
        "cache configure main --quota 0",
        "cache configure main --quota much",
        "ls main --closure",
        "ls main x",
        "rm main",
        "pin add main ../../x psz32zc269jz40cx0spbf4rz4k0q39dj-x",
        "pin add main . psz32zc269jz40cx0spbf4rz4k0q39dj-x",
        "pin add main x psz32zc269jz40cx0spbf4rz4k0q39dj-x --keep 0",
        "completions cmd",
        "cluster",
        "invite --role owner",
        "invite --expires soon",
        "invite --expires 0s",
        "invite --expires 10ms",
        "invite --uses 0",
        "invite --uses 1 --open",
        "join",
        "revoke",
    ] {
        assert_eq!(parse(line).expect_err(line).exit_code(), 2, "{line}");
    }
}

#[test]
fn a_number_of_jobs_is_explained() {
    for option in ["--jobs 0", "--jobs many", "--compress-threads 0"] {
        let error = parse(&format!("push main x {option}")).unwrap_err();
        let text = error.to_string();
        assert!(text.contains("wanted a whole number, 1 or more"), "{text}");
    }
}

#[test]
fn settings_that_are_not_given_are_absent() {
    let CliCommand::Cache(CacheCommand::Configure(args)) =
        parse("cache configure main --priority -5").unwrap().command
    else {
        panic!("another verb")
    };
    let settings = args.settings;
    assert_eq!(settings.priority, Some(-5));
    assert!(!settings.public && !settings.private && settings.store_dir.is_none());
    assert!(settings.skip_signed_by.is_empty() && settings.cache_everything.is_none());
}

#[test]
fn paths_are_named_in_full_by_base_name_or_by_hash() {
    let hash = "psz32zc269jz40cx0spbf4rz4k0q39dj";
    let base_name = format!("{hash}-libgcc");
    let check = |text: &str, has_path: bool| {
        let line = format!("pin add main x {text}");
        let CliCommand::Pin(PinCommand::Add { path, .. }) = parse(&line).unwrap().command else {
            panic!("another verb")
        };
        assert_eq!(path.hash.to_string(), hash);
        assert_eq!(path.path, has_path.then(|| base_name.parse().unwrap()));
    };
    check(hash, false);
    check(&base_name, true);
    check(&format!("/nix/store/{base_name}"), true);
    check(&format!("/nix/store/{base_name}/lib/a-b"), true);
    check(&format!("/gnu/store/{base_name}/"), true);
}
