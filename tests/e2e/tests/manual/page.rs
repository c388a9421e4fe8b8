//! The shell examples of one page of the manual.

use std::fs;
use std::path::Path;

/// The `sh` blocks of a page that no test has taken yet, each with the heading above it.
pub struct Page {
    path: &'static str,
    blocks: Vec<(String, String)>,
}

impl Page {
    /// Reads the page at `path`, relative to the repository's root.
    pub fn read(path: &'static str) -> Page {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        Page::parse(path, &fs::read_to_string(root.join(path)).expect("the page exists"))
    }

    fn parse(path: &'static str, text: &str) -> Page {
        let mut blocks = Vec::new();
        let mut heading = "";
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            if line.starts_with('#') {
                heading = line.trim_start_matches(['#', ' ']);
            } else if let Some((indent, language)) = line.split_once("```") {
                let code = lines.by_ref().take_while(|line| line.trim() != "```");
                let code: Vec<_> =
                    code.map(|line| line.strip_prefix(indent).unwrap_or(line)).collect();
                if ["sh", "bash", "shell", "console", ""].contains(&language) {
                    blocks.push((heading.to_owned(), code.join("\n")));
                }
            }
        }
        Page { path, blocks }
    }

    /// Returns the next block under `heading`, which the caller must run.
    #[track_caller]
    pub fn take(&mut self, heading: &str) -> String {
        let Some(position) = self.blocks.iter().position(|(own, _)| own == heading) else {
            panic!("{} has no further block under {heading:?}", self.path);
        };
        self.blocks.remove(position).1
    }

    /// All blocks under `heading`, for steps that a test repeats. There must be exactly `N`.
    #[track_caller]
    pub fn section<const N: usize>(&self, heading: &str) -> [String; N] {
        let blocks = self.blocks.iter().filter(|(own, _)| own == heading);
        let blocks = Vec::from_iter(blocks.map(|(_, code)| code.clone()));
        blocks.try_into().unwrap_or_else(|found| panic!("{}, {heading}: {found:#?}", self.path))
    }

    /// Passes over the next block under `heading`, which must be `code`. The caller's comment gives the reason.
    #[track_caller]
    pub fn skip(&mut self, heading: &str, code: &str) {
        assert_eq!(self.take(heading), code, "another block than expected would go untested");
    }

    #[track_caller]
    pub fn assert_all_taken(self) {
        assert!(self.blocks.is_empty(), "no test runs these of {}: {:#?}", self.path, self.blocks);
    }
}

#[test]
#[should_panic(expected = "echo untested")]
fn a_block_that_no_test_takes_fails_its_page() {
    let text =
        "# A\n```sh\n# comment\necho tested\n```\n1. Step\n\n   ```sh\n   echo untested\n   ```\n";
    let mut page = Page::parse("example.md", text);
    assert_eq!(page.take("A"), "# comment\necho tested");
    page.assert_all_taken();
}
