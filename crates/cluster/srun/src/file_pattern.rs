//! Expands the patterns in the names of a step's output files, such as `out-%j-%3t`.

/// The values that a pattern can contain.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fields<'a> {
    pub(crate) job_id: &'a str,
    pub(crate) job_name: &'a str,
    pub(crate) user: &'a str,
    pub(crate) node: &'a str,
    /// The ids of the job array and of its task, if the job belongs to one.
    pub(crate) array: Option<(&'a str, &'a str)>,
    pub(crate) step_id: u32,
    pub(crate) rank: usize,
}

/// Returns the file name for `pattern`, or `None` if the pattern uses anything that is not
/// implemented.
pub(crate) fn expand(pattern: &str, fields: Fields<'_>) -> Option<String> {
    // A backslash turns off the expansion, and a number selects the output of one task.
    if pattern.contains('\\') || pattern.parse::<u32>().is_ok() {
        return None;
    }
    let mut name = String::new();
    let mut rest = pattern;
    while let Some((literal, specifier)) = rest.split_once('%') {
        name += literal;
        let after_width = specifier.trim_start_matches(|it: char| it.is_ascii_digit());
        let digits = &specifier[..specifier.len() - after_width.len()];
        let width = digits.parse().unwrap_or(0).min(10);
        let padded = |number: &str| format!("{number:0>width$}");

        let mut characters = after_width.chars();
        name += &match characters.next()? {
            '%' => "%".to_owned(),
            'j' => padded(fields.job_id),
            'A' => padded(fields.array.map_or(fields.job_id, |(id, _)| id)),
            'a' => padded(fields.array?.1),
            'J' => format!("{}.{}", padded(fields.job_id), fields.step_id),
            's' => padded(&fields.step_id.to_string()),
            't' => padded(&fields.rank.to_string()),
            'n' => padded("0"),
            'N' => fields.node.to_owned(),
            'u' => fields.user.to_owned(),
            'x' => fields.job_name.to_owned(),
            _ => return None,
        };
        rest = characters.as_str();
    }
    Some(name + rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_expanded() {
        let fields = Fields {
            job_id: "42",
            job_name: "melt",
            user: "ada",
            node: "node7",
            array: None,
            step_id: 5,
            rank: 3,
        };
        for (pattern, expected) in [
            ("out", Some("out")),
            ("%x-%j.%3t.log", Some("melt-42.003.log")),
            ("%u/%N/%J/100%%", Some("ada/node7/42.5/100%")),
            ("%a", None),
            ("%b", None),
            ("50%", None),
            ("0", None),
        ] {
            assert_eq!(expand(pattern, fields).as_deref(), expected, "{pattern}");
        }
    }
}
