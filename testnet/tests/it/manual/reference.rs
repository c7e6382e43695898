//! The pages that are generated from the code. `ATTIC_NODE_WRITE_DOCS=1` rewrites them.

use std::collections::BTreeMap;
use std::{env, fs};

use attic_node_core::api::route::{Access, ApiRoute, CacheRight};
use attic_node_core::api::{ErrorKind, routes};
use attic_node_core::config::defaults_text;
use clap::Command;
use testnet::node::TestNode;
use testnet::static_cache::StaticCache;

use crate::docs::repository;

#[track_caller]
fn check(page: &str, title: &str, body: &str) {
    check_text(page, &format!("{GENERATED}# {title}\n\n{body}"));
}

#[track_caller]
fn check_text(page: &str, text: &str) {
    let file = repository("docs/reference").join(page);
    if env::var_os("ATTIC_NODE_WRITE_DOCS").is_some() {
        fs::write(&file, text).unwrap();
    }
    assert!(
        fs::read_to_string(file).unwrap_or_default() == text,
        "{page} is out of date: ATTIC_NODE_WRITE_DOCS=1 testnet/scripts/test.sh reference"
    );
}

/// A terminal wraps long lines, and a block of code does not.
fn add_wrapped(line: &str, text: &mut String) {
    let mut rest = line.trim_start();
    let indent = &line[..line.len() - rest.len()];
    while rest.len() + indent.len() > LINE_LEN_MAX
        && let Some(space) = rest.as_bytes()[..LINE_LEN_MAX - indent.len()]
            .iter()
            .rposition(|byte| *byte == b' ')
    {
        *text += &format!("{indent}{}\n", rest[..space].trim_end());
        rest = &rest[space + 1..];
    }
    *text += &format!("{indent}{rest}\n");
}

/// Adds the long help of a command and of its subcommands. Only the first lists the global options.
fn add_help(command: &Command, words: &str, text: &mut String) {
    let help = command.clone().render_long_help().to_string();
    let help = help
        .replace(HELP_OPTION, "")
        .replace("Options:\n\n", "")
        .replace("\n\n\n", "\n\n");
    let mut is_global = false;
    *text += &format!("\n## {words}\n\n```text\n");
    for line in help.lines() {
        if line.starts_with(char::is_alphabetic) {
            is_global = line == "Global options:" && words.contains(' ');
        }
        if !is_global {
            add_wrapped(line.trim_end(), text);
        }
    }
    text.truncate(text.trim_end().len());
    *text += "\n```\n";
    for subcommand in command.get_subcommands() {
        if !subcommand.is_hide_set() && subcommand.get_name() != "help" {
            add_help(
                subcommand,
                &format!("{words} {}", subcommand.get_name()),
                text,
            );
        }
    }
}

#[test]
fn the_page_of_commands_is_their_help() {
    // The page must not depend on the terminal of the test.
    let mut command = attic_node_cli::command().term_width(0);
    command.build();
    let mut text =
        "This is what `--help` prints. The global options work with every verb.\n".to_owned();
    add_help(&command, "attic-node", &mut text);
    check("cli.md", "Commands", &text);
}

#[test]
fn the_page_of_keys_is_the_default_configuration() {
    let text = format!(
        "This is what `attic-node config show --defaults` prints. A key that is commented out has no value by default,\n\
         and shows an example. [Configuration](../guides/configuration.md) says where the file goes.\n\n\
         ```toml\n{}\n```\n",
        defaults_text().trim_end()
    );
    check("configuration.md", "Configuration keys", &text);
}

#[test]
fn the_page_of_metrics_has_those_of_a_node() {
    let upstream = StaticCache::serve("upstream-1");
    let config = format!(
        "[[upstream]]\nurl = \"http://{}\"\npublic-keys = [{:?}]",
        upstream.address(),
        upstream.key.public
    );
    let scraped = TestNode::with_config(&config).get("/metrics").text();
    let mut helps = BTreeMap::new();
    let mut rows = BTreeMap::new();
    for line in scraped.lines() {
        if let Some(help) = line.strip_prefix("# HELP ") {
            helps.extend(help.split_once(' '));
        } else if let Some(typed) = line.strip_prefix("# TYPE ") {
            let (name, kind) = typed.split_once(' ').unwrap();
            rows.insert(name, format!("| `{name}` | {kind} | {} |\n", helps[name]));
        }
    }
    let text = format!(
        "A node serves these at `/metrics`. [Monitoring](../operations/monitoring.md) shows how to scrape them.\n\n\
         | name | type | meaning |\n|---|---|---|\n{}",
        rows.into_values().collect::<String>()
    );
    check("metrics.md", "Metrics", &text);
}

#[test]
fn the_page_of_errors_has_all_kinds() {
    let mut text = "When the [HTTP API](api.md) refuses a request, the field `error` of its answer has one of these names.\n\n\
        | status | `error` | meaning |\n|---|---|---|\n"
        .to_owned();
    for kind in ErrorKind::ALL {
        text += &format!(
            "| {} | `{}` | {} |\n",
            kind.status(),
            kind.name(),
            kind.meaning()
        );
    }
    check("errors.md", "Errors", &text);
}

#[test]
fn the_page_of_the_api_ends_with_the_declared_routes() {
    let page = fs::read_to_string(repository("docs/reference/api.md")).unwrap();
    let (written, _) = page.split_once(GENERATED).unwrap();
    let mut text = format!("{written}{GENERATED}");
    for group in routes::ALL.chunk_by(|one, next| one.section == next.section) {
        let section = group[0].section;
        text += &format!("\n### {section}\n\n| route | needs | does |\n|---|---|---|\n");
        for route in group.iter().filter(|route| !route.summary.is_empty()) {
            let ApiRoute {
                method, summary, ..
            } = route;
            let parts = route
                .path
                .split('/')
                .map(|part| match part.strip_prefix('{') {
                    Some(parameter) => parameter.trim_end_matches('}').to_uppercase(),
                    None => part.to_owned(),
                });
            let path = parts.collect::<Vec<_>>().join("/");
            text += &format!("| `{method} {path}` | {} | {summary} |\n", needs(route));
        }
    }
    check_text("api.md", &text);
}

fn needs(route: &ApiRoute) -> String {
    let needs = match route.access {
        Access::Admin => "admin",
        Access::Right(CacheRight::Pull) => "pull",
        Access::Right(CacheRight::Delete) => "delete",
        Access::Right(CacheRight::Pin) => "pin",
        Access::Right(CacheRight::Configure) => "configure-cache, or configure-cache-retention",
        Access::Right(CacheRight::Destroy) => "destroy-cache",
        Access::Reader => "pull, unless public",
        Access::Writer => "push",
        Access::AnyToken => "any token",
        Access::Anyone if route.is_for_visitors => "nothing",
        Access::Anyone => "nothing; from outside, any token",
        Access::Attic(right) => right,
    };
    let guests = if route.is_for_guests {
        ", or guest"
    } else {
        ""
    };
    format!("{needs}{guests}")
}

const GENERATED: &str = "<!-- Generated from the code: see CONTRIBUTING.md. -->\n";
/// Every subcommand has it.
const HELP_OPTION: &str = "  -h, --help\n          Print help (see a summary with '-h')\n";
const LINE_LEN_MAX: usize = 110;
