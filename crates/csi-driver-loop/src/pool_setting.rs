//! Parses the flag `--pool`.

use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::image_id::{DEFAULT_POOL, is_label};

/// The name and directory of a pool, as given with `--pool NAME=DIR`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PoolSetting {
    pub(crate) name: String,
    pub(crate) dir: PathBuf,
}

impl FromStr for PoolSetting {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let expected = match text.split_once('=') {
            Some((DEFAULT_POOL, _)) => "another name, because default is the pool in --data-dir",
            Some((name, _)) if !is_label(name) => "a name of lower-case letters, digits and dashes",
            Some((name, dir)) if dir.starts_with('/') => {
                return Ok(Self { name: name.to_owned(), dir: dir.into() });
            }
            _ => "NAME=DIR with an absolute path",
        };
        Err(format!("expected {expected}"))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn the_pool_flag_requires_a_valid_pool_name_and_an_absolute_path() {
        let PoolSetting { name, dir } = "fast-1=/mnt/a=b".parse().unwrap();
        assert_eq!((&*name, &*dir), ("fast-1", Path::new("/mnt/a=b")));
        for (text, expected) in [
            ("fast", "NAME=DIR with an absolute path"),
            ("fast=mnt", "NAME=DIR with an absolute path"),
            ("Fast=/mnt", "a name of lower-case letters, digits and dashes"),
            ("=/mnt", "a name of lower-case letters, digits and dashes"),
            ("default=/mnt", "another name, because default is the pool in --data-dir"),
        ] {
            assert_eq!(text.parse::<PoolSetting>().err().unwrap(), format!("expected {expected}"));
        }
    }
}
