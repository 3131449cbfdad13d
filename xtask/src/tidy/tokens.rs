//! Token-level scanning of Rust source. It ignores comments and strings, and works without
//! expanding macros or compiling the file.

use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// Calls `visit` for each identifier, with its line number and the remaining tokens of its group.
pub(super) fn walk(tokens: TokenStream, visit: &mut impl FnMut(usize, &str, &[TokenTree])) {
    let tokens: Vec<_> = tokens.into_iter().collect();
    for (index, token) in tokens.iter().enumerate() {
        match token {
            TokenTree::Ident(name) => {
                let line = name.span().start().line;
                visit(line, &name.to_string(), &tokens[index + 1..]);
            }
            TokenTree::Group(group) => walk(group.stream(), visit),
            TokenTree::Punct(_) | TokenTree::Literal(_) => {}
        }
    }
}

/// If `tokens` starts with `::`, returns the next path segment, or the first segment of each path
/// in a `use` group. Otherwise returns an empty vector.
pub(super) fn next_segments(tokens: &[TokenTree]) -> Vec<String> {
    if !starts_with(tokens, "::") {
        return Vec::new();
    }
    match tokens.get(2) {
        Some(TokenTree::Group(group)) if group.delimiter() == Delimiter::Brace => {
            let inner: Vec<_> = group.stream().into_iter().collect();
            inner
                .split(|token| matches!(token, TokenTree::Punct(p) if p.as_char() == ','))
                .filter_map(|path| path.first())
                .map(ToString::to_string)
                .collect()
        }
        next => next.map(ToString::to_string).into_iter().collect(),
    }
}

/// Returns whether `tokens` starts with the given punctuation characters.
pub(super) fn starts_with(tokens: &[TokenTree], punctuation: &str) -> bool {
    let mut tokens = tokens.iter();
    punctuation.chars().all(
        |expected| matches!(tokens.next(), Some(TokenTree::Punct(p)) if p.as_char() == expected),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_next_segments_of_a_path_are_found() {
        for (source, expected) in [
            ("::a::b", &["a"][..]),
            ("::{a::b, c as d, e::{f, g},}", &["a", "c", "e"]),
            ("::*", &["*"]),
            ("as a", &[]),
            ("", &[]),
        ] {
            let tokens: Vec<_> = source.parse::<TokenStream>().unwrap().into_iter().collect();
            assert_eq!(next_segments(&tokens), expected, "{source}");
        }
    }
}
