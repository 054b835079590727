//! Writes the report of `verify` to stdout or to files, in each format that the user has requested.

use std::fs::File;
use std::io::{Seek, Write};
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use csi_testkit::Report;
use csi_testkit::verify::{Notes, Verdict, volumes};

use crate::output::{format_for_terminal, write_json};

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(super) enum ReportFormat {
    Text,
    Json,
    Junit,
    Markdown,
    Github,
}

/// One value of `--format`: the format of a report, and the destination of that report.
#[derive(Clone, Debug)]
pub(super) struct ReportOutput {
    pub(super) format: ReportFormat,
    /// The file for the report, or `None` for standard output.
    path: Option<PathBuf>,
}

/// The results of one run of `csi-identity verify`, from which each report format is rendered.
pub(super) enum VerifyResults {
    /// The results of a run of `csi-identity verify` that has created no test volumes.
    Basic(Report, Notes),
    /// The results of `csi-identity verify --volumes`, both of the tests that create volumes and of
    /// all other tests.
    WithVolumes(volumes::Report),
}

/// Writes the report of `csi-identity verify` to stdout and to files, as the user has requested
/// with `--format`.
pub(super) struct ReportWriter<'a> {
    outputs: Vec<OpenOutput<'a>>,
    stdout: &'a mut dyn Write,
}

/// One destination of the report, as requested with `--format`, together with its open file.
struct OpenOutput<'a> {
    output: &'a ReportOutput,
    /// The file for the report, or `None` if the report goes to standard output.
    file: Option<File>,
}

impl<'a> ReportWriter<'a> {
    /// Creates or truncates all report files. This happens before the driver is tested, so that a
    /// wrong path fails early and no report of an earlier run remains.
    pub(super) fn open(
        outputs: &'a [ReportOutput],
        stdout: &'a mut dyn Write,
    ) -> anyhow::Result<Self> {
        let mut opened: Vec<OpenOutput<'a>> = Vec::new();
        for output in outputs {
            let Some(path) = &output.path else {
                opened.push(OpenOutput { output, file: None });
                continue;
            };
            // Several formats may share a device or a pipe, but not a regular file.
            let is_taken = opened.iter().any(|other| other.output.path == output.path);
            ensure!(!(is_taken && path.is_file()), "two formats cannot share {}", path.display());
            let file =
                File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
            opened.push(OpenOutput { output, file: Some(file) });
        }
        Ok(Self { outputs: opened, stdout })
    }

    /// Writes the report to every output, even if one output fails, and returns the first error.
    pub(super) fn write(&mut self, render: impl Fn(ReportFormat) -> String) -> anyhow::Result<()> {
        let mut first_error = Ok(());
        for OpenOutput { output, file } in &mut self.outputs {
            let text = render(output.format);
            let result = match file {
                Some(file) => output.overwrite(file, &text),
                None if output.format == ReportFormat::Text => {
                    write!(self.stdout, "{}", format_for_terminal(&text)).map_err(Into::into)
                }
                None => write!(self.stdout, "{text}").map_err(Into::into),
            };
            first_error = first_error.and(result);
        }
        first_error
    }

    /// Writes the report to the outputs that are regular files, and skips stdout and pipes. This is
    /// safe for a preliminary report, because the final report can overwrite a regular file.
    pub(super) fn write_regular_files(&mut self, results: &VerifyResults) {
        for OpenOutput { output, file } in &mut self.outputs {
            if let Some(file) = file
                && is_regular_file(file)
            {
                // Writing the final report will hit the same error, and return it.
                let _ = output.overwrite(file, &results.render(output.format));
            }
        }
    }
}

impl VerifyResults {
    pub(super) fn verdict(&self) -> Verdict {
        match self {
            Self::Basic(report, notes) => report.with(notes).verdict(),
            Self::WithVolumes(report) => report.verdict(),
        }
    }

    pub(super) fn notes_mut(&mut self) -> &mut Notes {
        match self {
            Self::Basic(_, notes) => notes,
            Self::WithVolumes(report) => &mut report.notes,
        }
    }

    /// Returns the text of the report in the given format.
    pub(super) fn render(&self, format: ReportFormat) -> String {
        let json_text = |value| {
            let mut text = Vec::new();
            // Writing to memory does not fail.
            let _ = write_json(&mut text, &value);
            String::from_utf8_lossy(&text).into_owned()
        };
        match (self, format) {
            (Self::Basic(report, notes), ReportFormat::Text) => report.with(notes).to_string(),
            (Self::Basic(report, notes), ReportFormat::Json) => {
                json_text(report.with(notes).json())
            }
            (Self::Basic(report, notes), ReportFormat::Junit) => report.with(notes).junit(),
            (Self::Basic(report, notes), ReportFormat::Markdown) => report.with(notes).markdown(),
            (Self::Basic(report, notes), ReportFormat::Github) => report.with(notes).github(),
            (Self::WithVolumes(report), ReportFormat::Github) => report.github(),
            (Self::WithVolumes(report), ReportFormat::Text) => report.to_string(),
            (Self::WithVolumes(report), ReportFormat::Json) => json_text(report.json()),
            (Self::WithVolumes(report), ReportFormat::Junit) => report.junit(),
            (Self::WithVolumes(report), ReportFormat::Markdown) => report.markdown(),
        }
    }
}

impl ReportOutput {
    /// Replaces the content of the report file with `text`. A pipe or device is written without
    /// truncation.
    fn overwrite(&self, file: &mut File, text: &str) -> anyhow::Result<()> {
        let truncation = if is_regular_file(file) {
            file.set_len(0).and_then(|()| file.rewind())
        } else {
            Ok(())
        };
        let path = self.path.clone().unwrap_or_default();
        truncation
            .and_then(|()| file.write_all(text.as_bytes()))
            .with_context(|| format!("cannot write {}", path.display()))
    }
}

impl FromStr for ReportOutput {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (format, path) = match text.split_once('=') {
            Some((format, path)) => (format, Some(path.into())),
            None => (text, None),
        };
        let format = ReportFormat::from_str(format, false)
            .map_err(|_| "expected text, json, junit, markdown or github")?;
        Ok(Self { format, path })
    }
}

fn is_regular_file(file: &File) -> bool {
    file.metadata().is_ok_and(|metadata| metadata.is_file())
}
