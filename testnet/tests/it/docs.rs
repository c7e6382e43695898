//! Files of the repository that tests run as they are written.

use std::path::{Path, PathBuf};

pub(crate) fn repository(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

/// The first block of code after a heading of a page.
pub(crate) fn example(page: &str, heading: &str) -> String {
    let text = std::fs::read_to_string(repository("docs").join(page)).unwrap();
    let (_, section) = text.split_once(&format!("# {heading}\n")).expect(heading);
    let block = section.split("```").nth(1).unwrap();
    let (_language, code) = block.split_once('\n').unwrap();
    code.to_owned()
}
