//! Extracts code blocks from the repository's Markdown files, so that tests can run them as they are written.

use std::path::{Path, PathBuf};

pub(crate) fn repository(file: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(file)
}

/// A Markdown file, divided into its blocks of code and the rest.
pub(crate) struct MarkdownPage {
    pub(crate) file: PathBuf,
    pub(crate) prose: String,
    /// Each with its language.
    blocks: Vec<(String, String)>,
}

impl MarkdownPage {
    pub(crate) fn read(file: &Path) -> MarkdownPage {
        let text = std::fs::read_to_string(file).unwrap();
        let mut prose = String::new();
        let mut blocks = Vec::new();
        for (number, part) in text.split("```").enumerate() {
            if number % 2 == 0 {
                prose += part;
            } else {
                let (language, code) = part.split_once('\n').unwrap();
                blocks.push((language.to_owned(), code.to_owned()));
            }
        }
        MarkdownPage {
            file: file.to_owned(),
            prose,
            blocks,
        }
    }

    pub(crate) fn blocks(&self, language: &str) -> impl Iterator<Item = &str> {
        let blocks = self.blocks.iter().filter(move |(of, _)| of == language);
        blocks.map(|(_, code)| code.as_str())
    }
}

/// The first block of code after a heading of a page, whose name is relative to `docs/`.
pub(crate) fn example(page: &str, heading: &str) -> String {
    let text = std::fs::read_to_string(repository("docs").join(page)).unwrap();
    let (_, section) = text.split_once(&format!("# {heading}\n")).expect(heading);
    let block = section.split("```").nth(1).unwrap();
    let (_language, code) = block.split_once('\n').unwrap();
    code.to_owned()
}

/// The first command after a heading of a page that contains `words`, from a block of code or from the text.
pub(crate) fn command(page: &str, heading: &str, words: &str) -> String {
    let text = std::fs::read_to_string(repository("docs").join(page)).unwrap();
    let (_, rest) = text.split_once(&format!("# {heading}\n")).expect(heading);
    let section = rest.split("\n## ").next().unwrap();
    // A block's fence is an odd number of backticks too.
    let code = section.split('`').skip(1).step_by(2);
    let is_command = |line: &&str| line.contains("sudo ") || line.starts_with("attic-node ");
    let mut commands = code.flat_map(str::lines).filter(is_command);
    let found = commands.find(|line| line.contains(words)).expect(words);
    found.split(" # ").next().unwrap().trim().to_owned()
}

/// The commands that set up an office.
pub(crate) fn recipe() -> String {
    example("tutorial.md", "2. Set the machines up")
}
