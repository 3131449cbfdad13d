//! Checks that the CLI uses the research crates only in its optional `research` folder.

use super::tokens::walk;
use crate::repository::Repository;
use crate::violation::Violation;

const SOURCES: &str = "crates/cluster/cli/src/";
const CRATES: [&str; 4] = ["apps", "compare", "estimate", "trace"];

pub(crate) fn check(repository: &Repository) -> Vec<Violation> {
    let (folder, mut violations) = (format!("{SOURCES}research/"), Vec::new());
    let files = repository.files_under(SOURCES, ".rs");
    for (path, text) in files.filter(|(path, _)| !path.starts_with(&folder)) {
        walk(text.parse().unwrap_or_default(), &mut |line, ident, _| {
            if CRATES.iter().any(|it| ident == format!("plurix_{it}")) {
                let message = format!("the product uses the research crate {ident}");
                let remedy = format!("move the code to {folder}");
                violations.push(Violation::new(path, line, message, remedy));
            }
        });
    }
    violations
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn research_crates_are_confined_to_one_folder() {
        for (path, count) in [("station.rs", 1), ("research/demo.rs", 0)] {
            let file = (&*format!("{SOURCES}{path}"), "use plurix_apps::App;");
            assert_eq!(check(&Repository::from_files([file])).len(), count);
        }
    }
}
