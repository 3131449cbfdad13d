//! Quotes words for the shell, so that a user can paste the commands in messages.

use std::ffi::OsStr;

/// Quotes a word for the shell, if necessary.
pub(crate) fn quote(word: &OsStr) -> String {
    let word = word.to_string_lossy();
    let is_plain = |it: char| it.is_alphanumeric() || "%+,-./:=@_".contains(it);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.into();
    }
    let escaped = word.replace('\'', r"'\''").replace(char::is_control, " ");
    format!("'{escaped}'")
}
