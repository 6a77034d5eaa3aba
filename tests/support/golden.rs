//! Data directories that an earlier version has written. `tests/golden/README.md` explains them.

use super::TempDir;
use std::fs;
use std::path::{Path, PathBuf};

/// Git keeps no empty directory, so each has this file in the repository.
const PLACEHOLDER: &str = ".keep";

fn path(name: &str) -> PathBuf {
    let own = || Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let golden = std::env::var_os("ANNALS_GOLDEN_IN").map_or_else(own, PathBuf::from);
    golden.join(name)
}

/// A copy of a golden directory, which the test may change.
///
/// With `ANNALS_GOLDEN=write`, `write` first rewrites the golden directory. `ANNALS_GOLDEN_IN=PATH`
/// keeps the golden directories there, so that one system can write them and another one read them.
pub fn copy_of(name: &str, write: impl FnOnce(&Path) -> annals::Result<()>) -> TempDir {
    if std::env::var("ANNALS_GOLDEN").is_ok_and(|value| value == "write") {
        let written = TempDir::new();
        write(&written).expect("the directory can be written");
        let _ = fs::remove_dir_all(path(name));
        copy(&written, &path(name), Some(PLACEHOLDER));
    }
    let directory = TempDir::new();
    copy(&path(name), &directory, None);
    directory
}

fn copy(from: &Path, to: &Path, placeholder: Option<&str>) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let name = entry.unwrap().file_name();
        if from.join(&name).is_dir() {
            copy(&from.join(&name), &to.join(&name), placeholder);
        } else if name != PLACEHOLDER && name != "~lock" {
            fs::write(to.join(&name), fs::read(from.join(&name)).unwrap()).unwrap();
        }
    }
    if let Some(placeholder) = placeholder
        && fs::read_dir(to).unwrap().next().is_none()
    {
        fs::write(to.join(placeholder), "").unwrap();
    }
}
