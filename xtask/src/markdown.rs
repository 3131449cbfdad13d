//! Checks the links in Markdown files and extracts their runnable commands.

use std::collections::BTreeMap;

use markdown::ParseOptions;
use markdown::mdast::{Definition, Image, Link, Node};

use crate::repository::Repository;
use crate::tidy::Violation;

/// A command in a block tagged `sh run`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct DocumentedCommand {
    /// The 1-based line number at which the command starts.
    pub(crate) line: usize,
    /// The command, with continuation lines joined.
    pub(crate) text: String,
}

/// Checks that every relative link points to an existing file, and its fragment to a heading.
pub(crate) fn check_links(repository: &Repository) -> Vec<Violation> {
    let documents = || repository.files_under("", ".md");
    let headings = BTreeMap::from_iter(documents().map(|(path, text)| (path, anchors(text))));
    let mut violations = Vec::new();
    for (path, text) in documents() {
        for (line, link) in links(text) {
            if link.contains("://") || link.starts_with("mailto:") {
                continue;
            }
            let (file, fragment) = link.split_once('#').unwrap_or((link.as_str(), ""));
            let target = match file {
                "" => Some(path.to_owned()),
                _ => resolve(path, file),
            };
            let mut reject = |message| violations.push(Violation::new(path, line, message));
            let Some(target) = target.filter(|target| repository.exists(target)) else {
                reject(format!("broken link to {link}"));
                continue;
            };
            let lacks_fragment = |anchors: &Vec<String>| anchors.iter().all(|it| it != fragment);
            if !fragment.is_empty() && headings.get(target.as_str()).is_some_and(lacks_fragment) {
                reject(format!("{target} has no heading #{fragment}"));
            }
        }
    }
    violations
}

/// Returns the commands in the code blocks tagged `sh run`. A line that starts with `#` is a
/// comment, and a trailing `\` continues the command on the next line.
pub(crate) fn commands(text: &str) -> Vec<DocumentedCommand> {
    let mut commands: Vec<DocumentedCommand> = Vec::new();
    let mut continues = false;
    for (line, code) in runnable_lines(text) {
        let part = code.trim_end_matches('\\');
        match commands.last_mut() {
            Some(command) if continues => command.text.push_str(part),
            _ => commands.push(DocumentedCommand {
                line,
                text: part.to_owned(),
            }),
        }
        continues = part.len() < code.len();
    }
    commands
}

/// Returns the lines of the `sh run` blocks with their line numbers.
fn runnable_lines(text: &str) -> Vec<(usize, String)> {
    let mut lines = Vec::new();
    for node in nodes(text) {
        let Node::Code(block) = &node else { continue };
        if (block.lang.as_deref(), block.meta.as_deref()) != (Some("sh"), Some("run")) {
            continue;
        }
        // The code starts on the line after the opening fence.
        let numbered = (line_of(&node) + 1..).zip(block.value.lines());
        lines.extend(numbered.map(|(number, line)| (number, line.trim().to_owned())));
    }
    lines.retain(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    lines
}

/// Returns the nodes of the document's syntax tree in pre-order.
fn nodes(text: &str) -> impl Iterator<Item = Node> {
    let document = markdown::to_mdast(text, &ParseOptions::gfm());
    let mut stack = vec![document.expect("only MDX can have syntax errors")];
    std::iter::from_fn(move || {
        let node = stack.pop()?;
        stack.extend(node.children().into_iter().flatten().rev().cloned());
        Some(node)
    })
}

fn line_of(node: &Node) -> usize {
    node.position().map_or(1, |position| position.start.line)
}

/// Returns the targets of links, images and link definitions, with their line numbers.
fn links(text: &str) -> impl Iterator<Item = (usize, String)> {
    nodes(text).filter_map(|node| match &node {
        Node::Link(Link { url, .. })
        | Node::Image(Image { url, .. })
        | Node::Definition(Definition { url, .. }) => Some((line_of(&node), url.clone())),
        _ => None,
    })
}

/// Returns the anchors of a document's headings in GitHub style: lowercase, without punctuation,
/// with hyphens for spaces, and with duplicates numbered.
fn anchors(text: &str) -> Vec<String> {
    let mut anchors = Vec::new();
    for heading in nodes(text).filter(|node| matches!(node, Node::Heading(_))) {
        let mut slug = heading.to_string().to_lowercase().replace(' ', "-");
        slug.retain(|c| c.is_alphanumeric() || "-_".contains(c));
        let mut names = std::iter::once(slug.clone()).chain((1..).map(|n| format!("{slug}-{n}")));
        anchors.extend(names.find(|name| !anchors.contains(name)));
    }
    anchors
}

/// Resolves `link` relative to the document at `path`. Returns `None` if the target is outside the
/// repository.
fn resolve(path: &str, link: &str) -> Option<String> {
    let mut parts: Vec<&str> = path.split('/').collect();
    // Remove the document's file name.
    parts.pop();
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop()?,
            _ => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn broken(files: [(&str, &str); 2]) -> Vec<(String, usize)> {
        let found = check_links(&Repository::from_files(files));
        found.into_iter().map(|v| (v.path, v.line)).collect()
    }

    #[test]
    fn links_to_files_directories_and_headings_resolve() {
        let guide =
            "# A `b`, c\n\n[up](../README.md) [here](#a-b-c) [dir](../docs/) [w](https://a.b)";
        let readme = "[guide](docs/guide.md#a-b-c)\n![self][r]\n\n[r]: ./README.md\n";
        assert!(broken([("docs/guide.md", guide), ("README.md", readme)]).is_empty());
    }

    #[test]
    fn broken_link_is_reported_with_its_line_number() {
        for bad in [
            "[a](gone.md)",
            "![a](gone.png)",
            "[a](../x.md)",
            "[a](docs/guide.md#gone)",
            "[a](#gone)",
            "[r]: gone.md\n\n[a][r]",
        ] {
            let readme = format!("# Title\n\n{bad}\n");
            let files = [("docs/guide.md", "# There\n"), ("README.md", &readme)];
            assert_eq!(broken(files), [("README.md".to_owned(), 3)], "{bad}");
        }
    }

    #[test]
    fn links_in_code_are_not_links() {
        let readme = "`[a](gone.md)`\n\n```\n[a](gone.md)\n```\n";
        assert!(broken([("a.md", ""), ("README.md", readme)]).is_empty());
    }

    #[test]
    fn repeated_headings_are_numbered() {
        assert_eq!(anchors("# A\n## A\n# B_b!\n"), ["a", "a-1", "b_b"]);
    }

    #[test]
    fn only_sh_run_blocks_yield_commands() {
        let text = "```sh\nno\n```\n\n```sh run\n# why\nfirst --a\n\nsecond \\\n  --b\n```\n\
                    \n```text\nno\n```\n\n~~~sh run\nthird\n~~~\n";
        let found = commands(text);
        let found: Vec<_> = found.iter().map(|c| (c.line, c.text.as_str())).collect();
        assert_eq!(found, [(7, "first --a"), (9, "second --b"), (18, "third")]);
    }
}
