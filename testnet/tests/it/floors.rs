//! Tests of `floors.py`, which checks module layering and import cycles.

use std::fs;
use std::process::Command;

use testnet::program::{self, Outcome};
use testnet::sys::temp_dir;

/// Checks a workspace whose node crate has these files.
fn check(files: &[(&str, &str)]) -> Outcome {
    let workspace = temp_dir();
    for (name, code) in files {
        let file = workspace.path().join("node/src").join(name);
        fs::create_dir_all(file.parent().expect("a folder")).expect("make a directory");
        fs::write(file, code).expect("write a file");
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/floors.py");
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
        .prints("new is on no floor");
}

#[test]
fn only_a_parent_and_its_submodule_may_import_each_other() {
    check(&[("sys.rs", "use a::A;"), ("sys/a.rs", "use super::B;")]).succeeds();
    let siblings = [
        ("sys.rs", "pub use a::A;"),
        ("sys/a.rs", "use super::b::B;"),
        ("sys/b.rs", "use super::A;"),
    ];
    check(&siblings).fails().prints("circle");
}
