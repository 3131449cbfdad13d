//! Parsing and formatting of backup locations.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

/// A backup location: a directory, or a key prefix in an S3 bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Location {
    /// A directory, written as a path or as `file:///mnt/backup`.
    Directory(PathBuf),
    /// An S3 location, written as `s3://bucket/prefix`. The endpoint, region and credentials come
    /// from the standard environment variables: `AWS_ENDPOINT_URL`, `AWS_REGION`,
    /// `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY` and `AWS_SESSION_TOKEN`.
    S3 {
        /// The bucket name.
        bucket: String,
        /// The key prefix, without a trailing slash. May be empty.
        prefix: String,
    },
}

/// The error returned when a string is not a valid [`Location`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid backup location '{0}': expected a path, file:///PATH or s3://BUCKET/PREFIX")]
pub struct ParseLocationError(String);

impl FromStr for Location {
    type Err = ParseLocationError;

    fn from_str(text: &str) -> Result<Self, ParseLocationError> {
        let bad = || ParseLocationError(text.to_owned());
        match text.split_once("://") {
            None if text.is_empty() => Err(bad()),
            None => Ok(Self::Directory(text.into())),
            Some(("file", path)) if path.starts_with('/') => Ok(Self::Directory(path.into())),
            Some(("s3", rest)) => {
                let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
                if bucket.is_empty() {
                    return Err(bad());
                }
                let (bucket, prefix) = (bucket.to_owned(), prefix.trim_matches('/').to_owned());
                Ok(Self::S3 { bucket, prefix })
            }
            Some(_) => Err(bad()),
        }
    }
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => path.display().fmt(f),
            Self::S3 { bucket, prefix } if prefix.is_empty() => write!(f, "s3://{bucket}"),
            Self::S3 { bucket, prefix } => write!(f, "s3://{bucket}/{prefix}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_paths_and_urls() {
        let s3 = |bucket: &str, prefix: &str| Location::S3 {
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
        };
        let directory = |path: &str| Location::Directory(path.into());
        for (text, location, shown) in [
            ("copies", directory("copies"), "copies"),
            ("file:///mnt/a b", directory("/mnt/a b"), "/mnt/a b"),
            ("s3://heap", s3("heap", ""), "s3://heap"),
            ("s3://heap/run/1/", s3("heap", "run/1"), "s3://heap/run/1"),
        ] {
            assert_eq!(text.parse().as_ref(), Ok(&location));
            assert_eq!(location.to_string(), shown);
        }
        for text in ["", "s3://", "s3:///a", "file://host/a", "http://a/b"] {
            assert!(text.parse::<Location>().is_err(), "{text}");
        }
    }
}
