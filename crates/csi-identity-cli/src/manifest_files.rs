//! Reads Kubernetes manifests from files, directories or stdin, for `switch` and `verify`.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, ensure};
use csi_identity::{decode_text, read_text};
use csi_manifests::files::{FileError, InputFile};
use csi_manifests::yaml::{MAX_INPUT_MIB, YamlReader};

const EXTENSIONS: [&str; 3] = ["yaml", "yml", "json"];

/// Reads all manifest files, and passes them to `add`. An entry of `paths` may also be a directory,
/// or `-` for standard input, which has no name.
pub(crate) fn read_manifest_files(
    paths: &[PathBuf],
    add: impl FnOnce(Vec<InputFile<'_>>) -> Result<(), FileError>,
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

    // Reading stops at the limit, so that too large an input does not fill the memory.
    let mut size_check = YamlReader::default();
    let mut read = |file: Option<&Path>| {
        let text = match file {
            Some(file) => read_text(file, MAX_INPUT_MIB)?,
            None => read_pipe(io::stdin())?,
        };
        anyhow::Ok(size_check.start_file(text)?)
    };
    let mut input = Vec::new();
    for file in files.iter().map(Option::as_deref) {
        let text = read(file).with_context(|| cannot_use(file))?;
        input.push(InputFile { name: file.map(|file| file.display().to_string()), text });
    }
    add(input).map_err(|FileError { index, error }| {
        anyhow::Error::new(error).context(cannot_use(files[index].as_deref()))
    })
}

/// Reads all text from standard input, and fails if the input is empty or too large.
///
/// This function takes a reader, because opening /dev/stdin fails if standard input is a socket.
fn read_pipe(input: impl io::Read) -> anyhow::Result<String> {
    let max_bytes = u64::from(MAX_INPUT_MIB) << 20;
    let mut bytes = Vec::new();
    io::copy(&mut input.take(max_bytes + 1), &mut bytes)?;
    ensure!(bytes.len() as u64 <= max_bytes, "expected at most {MAX_INPUT_MIB} MiB");
    let text = decode_text(&bytes)?;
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
