//! Tests of `layers.py`, which checks module layering and circles of imports.

use std::fs;
use std::process::Command;

use testnet::program::{self, ProgramOutcome};
use testnet::sys::temp_dir;

/// Checks a workspace whose node crate has these files.
fn check(files: &[(&str, &str)]) -> ProgramOutcome {
    check_crate("node/src", files)
}

fn check_crate(source: &str, files: &[(&str, &str)]) -> ProgramOutcome {
    let workspace = temp_dir();
    for (name, code) in files {
        let file = workspace.path().join(source).join(name);
        fs::create_dir_all(file.parent().expect("a folder")).expect("make a directory");
        fs::write(file, code).expect("write a file");
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/layers.py");
    program::run(Command::new(script).arg(workspace.path()))
}

#[test]
fn imports_point_down() {
    check(&[("http.rs", "use crate::sys::A;"), ("sys.rs", "")]).succeeds();
    for code in ["use crate::{http::{A, B}};", "fn f() { crate::http::f() }"] {
        let checked = check(&[("sys.rs", code), ("http.rs", "")]);
        checked.fails().prints("sys.rs imports http.rs from above");
    }
    check(&[("new.rs", "")])
        .fails()
        .prints("new is in no layer");
}

#[test]
fn files_may_not_import_each_other() {
    let siblings = [
        ("sys.rs", "pub use a::A;"),
        ("sys/a.rs", "use super::b::B;"),
        ("sys/b.rs", "use super::A;"),
    ];
    check(&siblings)
        .fails()
        .prints("circle: sys/a.rs -> sys/b.rs -> sys/a.rs");
}

#[test]
fn a_parent_and_its_child_may_not_import_each_other() {
    let down = ("sys.rs", "use a::A;");
    let up = ("sys/a.rs", "use super::B;");
    check(&[down, ("sys/a.rs", "")]).succeeds();
    check(&[("sys.rs", "mod a;"), up]).succeeds();
    check(&[down, up])
        .fails()
        .prints("circle: sys.rs -> sys/a.rs -> sys.rs");
}

#[test]
fn folders_may_not_import_each_other() {
    let one_way = [
        ("sys/a/x.rs", "use crate::sys::b::x::X;"),
        ("sys/a/y.rs", ""),
        ("sys/b/x.rs", ""),
    ];
    check(&one_way).succeeds();
    let back = ("sys/b/y.rs", "use crate::sys::a::y::Y;");
    check(&[&one_way[..], &[back]].concat())
        .fails()
        .prints("circle of folders: sys/a -> sys/b -> sys/a");
}

#[test]
fn every_circle_is_reported() {
    let two = [
        ("sys.rs", "use a::A; use b::B;"),
        ("sys/a.rs", "use super::C;"),
        ("sys/b.rs", "use super::C;"),
    ];
    check(&two).fails().prints("sys/a.rs").prints("sys/b.rs");
}

#[test]
fn a_command_may_import_its_own_parts_and_no_other_command() {
    let check = |code| {
        check_crate(
            "cli/src",
            &[
                ("commands/a.rs", code),
                ("commands/a/part.rs", ""),
                ("commands/b.rs", ""),
            ],
        )
    };
    check("use crate::commands::a::part::A;").succeeds();
    check("use crate::commands::b::B;")
        .fails()
        .prints("commands/a.rs imports the command commands/b.rs");
}
