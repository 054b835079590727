//! Points to a line in the user's manifest files.

use std::fmt;

/// The file and line of an object or field in the manifests.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Location {
    /// The name of the file, or `None` for standard input and for other text without a name.
    pub file: Option<String>,
    /// The line number in the file. The first line has the number 1.
    pub line: usize,
    /// The path of the Helm template that the Kubernetes object was rendered from, if it is known.
    pub template: Option<String>,
    /// A short quote of the YAML field at this location, such as `name: csi-attacher`.
    ///
    /// The quote omits the rest of the line, which may contain secrets.
    pub snippet: String,
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.file {
            Some(file) => write!(f, "{file}:{}", self.line)?,
            None => write!(f, "line {} of the input", self.line)?,
        }
        if let Some(template) = &self.template {
            write!(f, ", rendered from {template}")?;
        }
        Ok(())
    }
}
