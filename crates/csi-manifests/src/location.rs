//! A place in the user's files.

use std::fmt;

/// A place in the manifests.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Location {
    /// `None` for the standard input, and for other text without a name.
    pub file: Option<String>,
    /// The line in that file, from 1.
    pub line: usize,
    /// The Helm template that the object was rendered from.
    pub template: Option<String>,
    /// The field in question, without the rest of its line, which may contain secrets.
    pub snippet: String,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.file {
            Some(file) => write!(f, "{file}:{}", self.line)?,
            None => write!(f, "line {} of the input", self.line)?,
        }
        self.template.iter().try_for_each(|template| write!(f, ", rendered from {template}"))
    }
}
