//! Reads Kubernetes manifests from files, directories or stdin, for `switch` and `verify`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, ensure};
use csi_identity::decode_text;
use csi_manifests::yaml::{Limit, MAX_INPUT_MIB};

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// Passes the path and the text of each manifest file to `add`. An entry of `paths` may also be a
/// directory, or `-` for standard input, which has no path.
pub(crate) fn read_manifest_files(
    paths: &[PathBuf],
    mut add: impl FnMut(Option<&Path>, &str) -> io::Result<()>,
) -> anyhow::Result<()> {
    let cannot_use = |path: Option<&Path>| match path {
        Some(path) => format!("cannot use {}", path.display()),
        None => "cannot use the standard input".to_owned(),
    };
    let mut files = Vec::new();
    for path in paths {
        if path == Path::new("-") {
            files.push(None);
        } else {
            let listed = list_manifest_files(path).with_context(|| cannot_use(Some(path)))?;
            files.extend(listed.into_iter().map(Some));
        }
    }

    let mut read = |file: Option<&Path>| {
        let text = match file {
            Some(file) => read_text(fs::File::open(file)?)?,
            None => read_pipe(io::stdin())?,
        };
        anyhow::Ok(add(file, &text)?)
    };
    for file in files.iter().map(Option::as_deref) {
        read(file).with_context(|| cannot_use(file))?;
    }
    Ok(())
}

/// Reads and decodes one file. Reading stops at the limit, so that no input fills the memory.
fn read_text(input: impl io::Read) -> io::Result<String> {
    let max_bytes = u64::from(MAX_INPUT_MIB) << 20;
    let mut bytes = Vec::new();
    if io::copy(&mut input.take(max_bytes + 1), &mut bytes)? > max_bytes {
        return Err(Limit::Size.into());
    }
    decode_text(&bytes)
}

/// Reads all text from standard input, and fails if the input is empty or too large.
///
/// This function takes a reader, because opening /dev/stdin fails if standard input is a socket.
fn read_pipe(input: impl io::Read) -> anyhow::Result<String> {
    let text = read_text(input)?;
    // A failed `helm template` gives empty input. The command must then fail, instead of
    // succeeding with only the other files.
    ensure!(
        !text.trim_ascii().is_empty(),
        "expected a CSIDriver or other Kubernetes objects, got no input"
    );
    Ok(text)
}

/// Returns the manifest files in a directory, or the path itself if it is not a directory.
///
/// Like `kubectl apply -f`, the function skips subdirectories, which often hold other versions of
/// the same objects.
fn list_manifest_files(path: &Path) -> anyhow::Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    ensure!(
        !path.join("Chart.yaml").exists(),
        "expected Kubernetes objects, got a Helm chart; render it with `helm template`"
    );
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        let file = entry?.path();
        let has_extension = EXTENSIONS.iter().any(|known| file.extension() == Some(known.as_ref()));
        if file.is_file() && (has_extension || file.ends_with("Kustomization")) {
            files.push(file);
        }
    }
    ensure!(!files.is_empty(), "the directory has no .yaml, .yml or .json file");
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reading_manifests_from_empty_standard_input_is_an_error() {
        assert!(read_pipe(&b"\n"[..]).unwrap_err().to_string().ends_with("got no input"));
        assert_eq!(read_pipe(&b"kind: Role"[..]).unwrap(), "kind: Role");
    }
}
